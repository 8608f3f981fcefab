//! The double's test hooks, and a framework's tensors and allocator on top of it.

use std::{
    ffi::{CString, c_char},
    process::Command,
    sync::{
        Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use libloading::Library;
use transport::collective::{Buffer, DeviceAllocator, DeviceBlock, Dtype, Error, Gpu};

/// A function of the double, which stays loaded.
///
/// # Safety
/// `F` is its signature.
unsafe fn function<F: Copy>(name: &str) -> F {
    // SAFETY: the double has no initializers.
    static DOUBLE: LazyLock<Library> =
        LazyLock::new(|| unsafe { Library::new(super::double()) }.unwrap());
    // SAFETY: guaranteed by the caller.
    *unsafe { DOUBLE.get(name) }.unwrap()
}

pub(crate) fn counter(name: &str) -> u64 {
    // SAFETY: its signature.
    let read: extern "C" fn(*const c_char) -> u64 = unsafe { function("ncclDoubleCounter") };
    read(CString::new(name).unwrap().as_ptr())
}

/// How much counters grow during `run`, over all ranks.
pub(crate) fn counted<T, const N: usize>(names: [&str; N], run: impl FnOnce() -> T) -> [u64; N] {
    let before = names.map(counter);
    run();
    std::array::from_fn(|index| counter(names[index]) - before[index])
}

pub(crate) fn inject(faults: &str) {
    // SAFETY: its signature.
    let inject: extern "C" fn(*const c_char) = unsafe { function("ncclDoubleInject") };
    inject(CString::new(faults).unwrap().as_ptr());
}

/// Hides the Nth stream wait from now from the race checker.
pub(crate) fn ignore_wait(nth: u64) {
    // SAFETY: its signature.
    let ignore: extern "C" fn(u64) = unsafe { function("ncclDoubleIgnoreWait") };
    ignore(nth);
}

/// Sole use of the double, whose GPUs, faults and counters belong to the process.
pub(crate) fn exclusive() -> MutexGuard<'static, ()> {
    static DOUBLE: Mutex<()> = Mutex::new(());
    let guard = DOUBLE.lock().unwrap_or_else(PoisonError::into_inner);
    inject("");
    guard
}

/// Sole use of the double, by a test that must end without a race, a misuse or a leak.
pub(crate) struct Strict {
    before: [(&'static str, u64); 5],
    _exclusive: MutexGuard<'static, ()>,
}

pub(crate) fn strict() -> Strict {
    let _exclusive = exclusive();
    let names = ["races", "nccl_misuses", "communicators", "allocated", "pinned"];
    Strict { before: names.map(|name| (name, counter(name))), _exclusive }
}

impl Drop for Strict {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.before.map(|(name, _)| (name, counter(name))), self.before);
        }
    }
}

/// Runs the body of a test in a child process that has this variable.
pub(crate) fn with_variable(name: &str, value: &str, body: impl FnOnce()) {
    if std::env::var(name).is_ok_and(|set| set == value) {
        return body();
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]).env(name, value);
    let output = child.output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("ok. 1 passed"), "{said}{}", String::from_utf8_lossy(&output.stderr));
}

/// Zeros on the GPU that this thread used last, from the driver's pool.
pub(crate) fn zeros(dtype: Dtype, elements: usize) -> Result<Buffer, Error> {
    static GPUS: [OnceLock<Gpu>; 32] = [const { OnceLock::new() }; 32];
    // SAFETY: its signature.
    let current: extern "C" fn(&mut usize) -> u32 = unsafe { function("cuCtxGetCurrent") };
    let mut context = 0;
    assert_eq!(current(&mut context), 0);
    // The double numbers contexts from 1.
    let device = context.checked_sub(1).expect("this thread has used a GPU");
    GPUS[device].get_or_init(|| super::gpu(device as u32)).zeros(dtype, elements)
}

/// An allocator with a capacity, which tracks its peak.
#[derive(Default)]
pub(crate) struct Allocator {
    pub(crate) capacity: usize,
    pub(crate) used: Arc<AtomicUsize>,
    pub(crate) peak: AtomicUsize,
}

struct Owner(u64, usize, Arc<AtomicUsize>);

impl DeviceAllocator for Allocator {
    fn allocate(&self, bytes: usize) -> Result<DeviceBlock, String> {
        if self.used.load(SeqCst) + bytes > self.capacity {
            return Err(format!("out of memory for {bytes} bytes"));
        }
        self.peak.fetch_max(self.used.fetch_add(bytes, SeqCst) + bytes, SeqCst);
        // SAFETY: its signature.
        let allocate: extern "C" fn(&mut u64, usize, usize) -> u32 =
            unsafe { function("cuMemAllocAsync") };
        let mut address = 0;
        assert_eq!(allocate(&mut address, bytes, 0), 0);
        Ok(DeviceBlock { address, owner: Box::new(Owner(address, bytes, Arc::clone(&self.used))) })
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // SAFETY: its signature.
        let free: extern "C" fn(u64, usize) -> u32 = unsafe { function("cuMemFreeAsync") };
        assert_eq!(free(self.0, 0), 0);
        self.2.fetch_sub(self.1, SeqCst);
    }
}
