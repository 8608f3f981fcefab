//! What this process has done with its GPUs, for tests to assert on.

mod names;

use std::{
    ffi::{CStr, c_char},
    fs::File,
    path::Path,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use rustix::mm::{MapFlags, ProtFlags, mmap};

pub use self::names::{Counter, NAMES};

type Values = [AtomicU64; NAMES.len()];

static VALUES: LazyLock<&Values> = LazyLock::new(|| {
    static PRIVATE: Values = [const { AtomicU64::new(0) }; NAMES.len()];
    let Some(folder) = std::env::var_os("NCCL_DOUBLE_COUNTERS") else { return &PRIVATE };
    let path = Path::new(&folder).join(format!("{}.counters", std::process::id()));
    map(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
});

/// Keeps the counters in a file, so that they survive SIGKILL.
fn map(path: &Path) -> std::io::Result<&'static Values> {
    let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    let (bytes, access) = (size_of::<Values>(), ProtFlags::READ | ProtFlags::WRITE);
    file.set_len(bytes as u64)?;
    // SAFETY: a new, zeroed, page-aligned mapping of this size that is never unmapped.
    Ok(unsafe { &*mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, file, 0)?.cast() })
}

impl Counter {
    pub fn get(self) -> u64 {
        VALUES[self as usize].load(SeqCst)
    }

    pub fn add(self, amount: u64) {
        VALUES[self as usize].fetch_add(amount, SeqCst);
    }

    pub fn sub(self, amount: u64) {
        VALUES[self as usize].fetch_sub(amount, SeqCst);
    }

    pub fn raise_to(self, value: u64) {
        VALUES[self as usize].fetch_max(value, SeqCst);
    }
}

fn named(name: &CStr) -> &'static AtomicU64 {
    let index = NAMES.iter().position(|known| known.as_bytes() == name.to_bytes());
    &VALUES[index.unwrap_or_else(|| panic!("no counter is named {name:?}"))]
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclDoubleCounter(name: *const c_char) -> u64 {
    // SAFETY: the caller passes a C string.
    named(unsafe { CStr::from_ptr(name) }).load(SeqCst)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclDoubleIncrement(name: *const c_char) {
    // SAFETY: the caller passes a C string.
    named(unsafe { CStr::from_ptr(name) }).fetch_add(1, SeqCst);
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleResetPeak() {
    VALUES[Counter::PeakAllocated as usize].store(Counter::Allocated.get(), SeqCst);
}
