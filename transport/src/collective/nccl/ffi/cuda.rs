//! The little of the CUDA driver that ordering and ordered sums need.

use std::{
    ffi::{CStr, CString, c_void},
    ptr::null_mut,
    sync::Arc,
};

use cudarc::driver::sys::{self as cuda, CUcontext, CUevent, CUfunction, CUstream};
use parking_lot::Mutex;

use super::library::{Library, call};
use crate::collective::{Cuda, DeviceBlock, Error, GpuProperties, nccl::GpuFault};

const SUCCESS: u32 = cuda::CUresult::CUDA_SUCCESS as u32;
const NOT_READY: u32 = cuda::CUresult::CUDA_ERROR_NOT_READY as u32;
const ASSERT: u32 = cuda::CUresult::CUDA_ERROR_ASSERT as u32;

/// Threads of a block; one thread an element.
const BLOCK: usize = 256;

/// A loaded kernel.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Function(CUfunction);

// SAFETY: a handle that any thread may use; its module is never unloaded.
unsafe impl Send for Function {}
// SAFETY: as above.
unsafe impl Sync for Function {}

/// A GPU, in the context that frameworks share.
#[derive(Debug)]
pub(in super::super) struct Device {
    library: Library,
    ordinal: u32,
    context: CUcontext,
    /// Destroying an event can block behind a hung collective, so they are reused.
    spare_events: Mutex<Vec<CUevent>>,
}

// SAFETY: the driver's functions may be called from any thread; the pointers are
// its names for things that live as long as the process.
unsafe impl Send for Device {}
// SAFETY: as above.
unsafe impl Sync for Device {}

/// Calls the driver and makes an error of what is none of its successes.
macro_rules! driver {
    ($library:expr, $name:ident($($argument:expr),* $(,)?)) => {{
        let code = call!($library, cuda::$name($($argument),*));
        check($library, stringify!($name), code)
    }};
}

fn check(library: &Library, call: &'static str, code: u32) -> Result<(), Error> {
    if code == SUCCESS {
        return Ok(());
    }
    Err(Error::system(call, describe(library, code).unwrap_or_else(|| format!("code {code}"))))
}

fn describe(library: &Library, code: u32) -> Option<String> {
    type Describe = unsafe fn(u32, *mut *const std::ffi::c_char) -> cuda::CUresult;
    // The code as a number: cudarc's enum may lack it.
    let binding: Describe = |_, _| cuda::CUresult::CUDA_SUCCESS;
    let describe = library.function(binding, "cuGetErrorString\0").ok()?;
    let mut text = std::ptr::null();
    // SAFETY: it writes one pointer to a constant text, or none.
    let text = unsafe {
        (describe(code, &mut text) == SUCCESS && !text.is_null()).then(|| CStr::from_ptr(text))
    }?;
    Some(text.to_string_lossy().into_owned())
}

impl Device {
    /// How many there are.
    pub(in super::super) fn count(library: &Library) -> Result<u32, Error> {
        let mut count = 0_i32;
        // SAFETY: it writes the number.
        unsafe {
            driver!(library, cuInit(0))?;
            driver!(library, cuDeviceGetCount(&mut count))?;
        }
        Ok(count.unsigned_abs())
    }

    /// The code and the text of `cuInit`'s error.
    pub(in super::super) fn init_error(library: &Library) -> Result<Option<(u32, String)>, Error> {
        // SAFETY: it takes only flags.
        let code = unsafe { call!(library, cuda::cuInit(0)) };
        Ok((code != SUCCESS).then(|| (code, describe(library, code).unwrap_or_default())))
    }

    pub(in super::super) fn driver_version(library: &Library) -> Result<u32, Error> {
        let mut version = 0_i32;
        // SAFETY: it writes the number.
        unsafe { driver!(library, cuDriverGetVersion(&mut version))? };
        Ok(version.unsigned_abs())
    }

    /// A GPU by its number.
    pub(in super::super) fn open(library: Library, ordinal: u32) -> Result<Self, Error> {
        let count = Self::count(&library)?;
        if ordinal >= count {
            return Err(Error::refused(format!("GPU {ordinal} of a machine that has {count}")));
        }
        let (mut handle, mut context) = (0, null_mut());
        // SAFETY: each call writes the one value that it is given room for.
        unsafe {
            driver!(&library, cuDeviceGet(&mut handle, ordinal as i32))?;
            driver!(&library, cuDevicePrimaryCtxRetain(&mut context, handle))?;
        }
        Ok(Self { library, ordinal, context, spare_events: Mutex::default() })
    }

    /// NVIDIA's driver lacks this function.
    pub(in super::super) fn is_double_of_zeros(&self) -> bool {
        let binding: unsafe fn() -> cuda::CUresult = || cuda::CUresult::CUDA_SUCCESS;
        let ask = self.library.function(binding, "elasticDoubleGivesZeros\0");
        // SAFETY: the test doubles define it with this signature.
        ask.is_ok_and(|ask| unsafe { ask() } == SUCCESS)
    }

    /// Queries a GPU without creating a context on it.
    pub(in super::super) fn query(library: &Library, ordinal: u32) -> Result<GpuProperties, Error> {
        use cuda::CUdevice_attribute::{
            CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR as MAJOR,
            CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR as MINOR,
            CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT as MULTIPROCESSORS,
        };
        let (mut handle, mut name, mut memory) = (0, [0_u8; 256], 0_usize);
        // SAFETY: each call writes the one value that it is given room for.
        unsafe {
            driver!(library, cuDeviceGet(&mut handle, ordinal as i32))?;
            driver!(library, cuDeviceGetName(name.as_mut_ptr().cast(), name.len() as i32, handle))?;
            driver!(library, cuDeviceTotalMem_v2(&mut memory, handle))?;
        }
        let attribute = |attribute| {
            let mut value = 0_i32;
            // SAFETY: it writes the number.
            unsafe { driver!(library, cuDeviceGetAttribute(&mut value, attribute, handle))? };
            Ok::<_, Error>(value.unsigned_abs())
        };
        Ok(GpuProperties {
            name: CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy().into(),
            multiprocessors: attribute(MULTIPROCESSORS)?,
            capability: (attribute(MAJOR)?, attribute(MINOR)?),
            memory: memory as u64,
        })
    }

    pub(in super::super) fn properties(&self) -> Result<GpuProperties, Error> {
        Self::query(&self.library, self.ordinal)
    }

    pub(in super::super) fn free_memory(&self) -> Result<u64, Error> {
        let (mut free, mut total) = (0_usize, 0_usize);
        self.enter()?;
        // SAFETY: it writes the two numbers.
        unsafe { driver!(&self.library, cuMemGetInfo_v2(&mut free, &mut total))? };
        Ok(free as u64)
    }

    /// The context's sticky error. A query of the default stream has no other reason to fail.
    pub(in super::super) fn fault(&self) -> Result<Option<GpuFault>, Error> {
        // SAFETY: the context lives as long as the process, and so does its default stream.
        let code = unsafe {
            match call!(self.library, cuda::cuCtxSetCurrent(self.context)) {
                SUCCESS => call!(self.library, cuda::cuStreamQuery(null_mut())),
                code => code,
            }
        };
        if matches!(code, SUCCESS | NOT_READY) {
            return Ok(None);
        }
        let description = describe(&self.library, code).unwrap_or_else(|| format!("code {code}"));
        Ok(Some(GpuFault { device: self.ordinal, description, is_assertion: code == ASSERT }))
    }

    /// Compiles PTX and looks up kernels, which loads them even under lazy loading.
    pub(in super::super) fn load(
        &self,
        ptx: &str,
        kernels: &[&str],
    ) -> Result<Vec<Function>, Error> {
        let terminated = |text: &str| {
            CString::new(text).map_err(|_| Error::refused("a NUL byte in PTX or a kernel name"))
        };
        let (ptx, mut module) = (terminated(ptx)?, null_mut());
        self.enter()?;
        // SAFETY: it reads a C string and writes the handle.
        unsafe { driver!(&self.library, cuModuleLoadData(&mut module, ptx.as_ptr().cast()))? };
        let find = |kernel: &&str| {
            let (name, mut function) = (terminated(kernel)?, null_mut());
            // SAFETY: as above.
            unsafe {
                driver!(&self.library, cuModuleGetFunction(&mut function, module, name.as_ptr()))
            }
            .map_err(|error| Error::refused(format!("cannot load kernel {kernel}: {error}")))?;
            Ok(Function(function))
        };
        kernels.iter().map(find).collect()
    }

    /// Page-locks host memory.
    ///
    /// # Safety
    /// The memory stays mapped until [`Self::unpin`].
    pub(in super::super) unsafe fn pin(&self, memory: &mut [u8]) -> Result<(), Error> {
        self.enter()?;
        let start = memory.as_mut_ptr().cast();
        // SAFETY: guaranteed by the caller.
        unsafe { driver!(&self.library, cuMemHostRegister_v2(start, memory.len(), 0)) }
    }

    pub(in super::super) fn unpin(&self, address: usize) -> Result<(), Error> {
        self.enter()?;
        // SAFETY: the driver only looks the address up.
        unsafe { driver!(&self.library, cuMemHostUnregister(address as *mut c_void)) }
    }

    /// Its number.
    pub(in super::super) fn ordinal(&self) -> u32 {
        self.ordinal
    }

    /// What the calling thread does next with CUDA or NCCL is meant for this GPU.
    pub(in super::super) fn enter(&self) -> Result<(), Error> {
        // SAFETY: the context lives as long as the process.
        unsafe { driver!(&self.library, cuCtxSetCurrent(self.context)) }
    }
}

/// A queue of work on a GPU.
#[derive(Debug)]
pub(in super::super) struct Stream {
    device: Arc<Device>,
    raw: CUstream,
}

// SAFETY: as for the device; work is queued in the order of the calls.
unsafe impl Send for Stream {}
// SAFETY: as above.
unsafe impl Sync for Stream {}

impl Stream {
    /// A queue of its own, which waits for no other unasked.
    pub(in super::super) fn new(device: &Arc<Device>) -> Result<Arc<Self>, Error> {
        const NON_BLOCKING: u32 = cuda::CUstream_flags::CU_STREAM_NON_BLOCKING as u32;
        let mut raw = null_mut();
        device.enter()?;
        // SAFETY: it writes the stream's name.
        unsafe { driver!(&device.library, cuStreamCreate(&mut raw, NON_BLOCKING))? };
        Ok(Arc::new(Self { device: Arc::clone(device), raw }))
    }

    /// The one on which libtorch computes, unless told otherwise: CUDA's default.
    pub(in super::super) fn framework(device: &Arc<Device>) -> Arc<Self> {
        Arc::new(Self { device: Arc::clone(device), raw: null_mut() })
    }

    pub(in super::super) fn device(&self) -> &Arc<Device> {
        &self.device
    }

    pub(super) fn raw(&self) -> CUstream {
        self.raw
    }

    fn library(&self) -> &Library {
        &self.device.library
    }

    /// A mark behind all that was queued so far.
    pub(in super::super) fn mark(&self) -> Result<Event, Error> {
        const NO_TIMING: u32 = cuda::CUevent_flags::CU_EVENT_DISABLE_TIMING as u32;
        let mut raw = self.device.spare_events.lock().pop().unwrap_or(null_mut());
        if raw.is_null() {
            // SAFETY: it writes the event's name, which is then one of this device.
            unsafe { driver!(self.library(), cuEventCreate(&mut raw, NO_TIMING))? };
        }
        let event = Event { device: Arc::clone(&self.device), raw };
        // SAFETY: both live. Streams that wait for an earlier recording go on doing so.
        unsafe { driver!(self.library(), cuEventRecord(event.raw, self.raw))? };
        Ok(event)
    }

    /// What is queued from now on begins after the mark.
    pub(in super::super) fn wait_for(&self, event: &Event) -> Result<(), Error> {
        // SAFETY: both live, and are of one device.
        unsafe { driver!(self.library(), cuStreamWaitEvent(self.raw, event.raw, 0)) }
    }

    /// Blocks until all that was queued is done.
    pub(in super::super) fn drain(&self) -> Result<(), Error> {
        // SAFETY: the stream lives.
        unsafe { driver!(self.library(), cuStreamSynchronize(self.raw)) }
    }

    /// Memory that belongs to this queue: it is there for what is queued from now
    /// on, and given back behind what was queued until it is dropped.
    pub(in super::super) fn allocate(self: &Arc<Self>, bytes: usize) -> Result<DeviceBlock, Error> {
        let mut address = 0;
        // SAFETY: it writes the address.
        unsafe { driver!(self.library(), cuMemAllocAsync(&mut address, bytes, self.raw))? };
        Ok(DeviceBlock { address, owner: Box::new(Pooled { stream: Arc::clone(self), address }) })
    }

    /// Queues zeros.
    pub(in super::super) fn clear(&self, memory: Cuda) -> Result<(), Error> {
        // SAFETY: who made it vouched for its memory.
        unsafe {
            driver!(self.library(), cuMemsetD8Async(memory.address, 0, memory.bytes, self.raw))
        }
    }

    /// Queues a copy within the device, of equal lengths.
    pub(in super::super) fn copy(&self, to: Cuda, from: Cuda) -> Result<(), Error> {
        assert_eq!(to.bytes, from.bytes, "a copy has one length");
        if to.bytes == 0 {
            return Ok(());
        }
        // SAFETY: who made the two vouched for their memory.
        unsafe {
            driver!(
                self.library(),
                cuMemcpyDtoDAsync_v2(to.address, from.address, to.bytes, self.raw)
            )
        }
    }

    /// Copies from the host, behind what was queued; returns when it is done.
    pub(in super::super) fn write(&self, to: Cuda, from: &[u8]) -> Result<(), Error> {
        assert_eq!(to.bytes, from.len(), "a copy has one length");
        if to.bytes == 0 {
            return Ok(());
        }
        let source = from.as_ptr().cast();
        // SAFETY: as for `copy`; the source is borrowed until the queue is empty.
        unsafe {
            driver!(self.library(), cuMemcpyHtoDAsync_v2(to.address, source, to.bytes, self.raw))?;
        }
        self.drain()
    }

    /// Copies to the host, behind what was queued; returns when it is done.
    pub(in super::super) fn read(&self, from: Cuda, to: &mut [u8]) -> Result<(), Error> {
        // SAFETY: the target is borrowed until the queue is empty.
        unsafe { self.download(from, to)? };
        if from.bytes == 0 { Ok(()) } else { self.drain() }
    }

    /// Queues a copy to the host.
    ///
    /// # Safety
    /// Nothing else uses or frees `to` until the copy is done.
    pub(in super::super) unsafe fn download(&self, from: Cuda, to: &mut [u8]) -> Result<(), Error> {
        assert_eq!(from.bytes, to.len(), "a copy has one length");
        if from.bytes == 0 {
            return Ok(());
        }
        let target = to.as_mut_ptr().cast();
        // SAFETY: as for `copy`, and guaranteed by the caller.
        unsafe {
            driver!(
                self.library(),
                cuMemcpyDtoHAsync_v2(target, from.address, from.bytes, self.raw)
            )
        }
    }

    /// Queues a kernel on a 1-D grid of at least `threads` threads.
    ///
    /// # Safety
    /// The kernel takes exactly these 64-bit arguments, and accesses only valid memory.
    pub(in super::super) unsafe fn launch(
        &self,
        Function(kernel): Function,
        threads: usize,
        arguments: &[u64],
    ) -> Result<(), Error> {
        if threads == 0 {
            return Ok(());
        }
        let Ok(blocks) = u32::try_from(threads.div_ceil(BLOCK)) else {
            return Err(Error::refused(format!("{threads} threads are too many for one launch")));
        };
        let mut values = arguments.to_vec();
        let mut parameters: Vec<*mut c_void> =
            values.iter_mut().map(|value| std::ptr::from_mut(value).cast()).collect();
        let parameters = parameters.as_mut_ptr();
        // SAFETY: guaranteed by the caller; the call copies the arguments.
        unsafe {
            driver!(
                self.library(),
                cuLaunchKernel(
                    kernel,
                    blocks,
                    1,
                    1,
                    BLOCK as u32,
                    1,
                    1,
                    0,
                    self.raw,
                    parameters,
                    null_mut(),
                )
            )
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if self.raw.is_null() {
            return;
        }
        // What is queued is still done. Nobody could do anything about an error.
        // SAFETY: made by `new`, and not used any more.
        let _ = (|| unsafe { driver!(self.library(), cuStreamDestroy_v2(self.raw)) })();
    }
}

/// A place in a queue.
#[derive(Debug)]
pub(in super::super) struct Event {
    device: Arc<Device>,
    raw: CUevent,
}

// SAFETY: as for the device.
unsafe impl Send for Event {}
// SAFETY: as above.
unsafe impl Sync for Event {}

impl Event {
    /// Whether all before it is done.
    pub(in super::super) fn is_past(&self) -> Result<bool, Error> {
        let library = &self.device.library;
        // SAFETY: the event lives.
        let code = unsafe { call!(library, cuda::cuEventQuery(self.raw)) };
        match code {
            NOT_READY => Ok(false),
            code => check(library, "cuEventQuery", code).map(|()| true),
        }
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        self.device.spare_events.lock().push(self.raw);
    }
}

/// An allocation from the driver's pool.
struct Pooled {
    stream: Arc<Stream>,
    address: u64,
}

impl Drop for Pooled {
    fn drop(&mut self) {
        let _ = self.stream.device.enter();
        // SAFETY: allocated on this queue, and given back once.
        let _ = (|| unsafe {
            driver!(self.stream.library(), cuMemFreeAsync(self.address, self.stream.raw))
        })();
    }
}
