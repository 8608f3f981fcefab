//! The functions through which the stand-in for `libtorch_cuda.so` shares this library's memory
//! and default streams. `chaos-tests/gpu/standin/double.h` declares and documents them.

use std::ffi::{CStr, c_char};

use crate::{
    memory::{self, Range},
    stream::{self, Stream},
    transfer,
};

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleIsDry() -> bool {
    memory::is_dry()
}

/// Succeeds in a dry run, where the checks of kernels then expect zeros.
#[unsafe(no_mangle)]
pub extern "C" fn elasticDoubleGivesZeros() -> u32 {
    u32::from(!memory::is_dry())
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleAllocate(device: u32, bytes: usize) -> u64 {
    memory::allocate_cached(device, bytes).unwrap_or(0)
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleFree(device: u32, address: u64) {
    memory::free_cached(device, address);
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleEmptyCache() {
    memory::empty_cache();
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleHostPointer(address: u64) -> *mut u8 {
    memory::host_pointer(address)
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoublePin(address: u64, bytes: usize) -> bool {
    transfer::pin(Range { address, bytes })
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleUnpin(address: u64) -> bool {
    transfer::unpin(address)
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleIsPinned(address: u64) -> bool {
    transfer::is_pinned(Range { address, bytes: 1 })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclDoubleAccess(
    device: u32,
    what: *const c_char,
    address: u64,
    bytes: usize,
    writes: bool,
) -> bool {
    let Some(range) = memory::range(address, bytes) else { return false };
    // SAFETY: the caller passes a C string that lives as long as the process.
    let what = unsafe { CStr::from_ptr(what) }.to_str().unwrap_or("an operator");
    let stream = Stream::of_device(device);
    if writes {
        stream.declare(what, &[], &[range]);
    } else {
        stream.declare(what, &[range], &[]);
    }
    stream.mark().wait();
    true
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleCopy(
    device: u32,
    to: u64,
    from: u64,
    bytes: usize,
    blocking: bool,
) -> bool {
    let (stream, host) = (Stream::of_device(device), |address| Range { address, bytes });
    match (memory::range(to, bytes), memory::range(from, bytes)) {
        (Some(to), None) => transfer::upload(&stream, to, host(from), blocking),
        (None, Some(from)) => transfer::download(&stream, host(to), from, blocking),
        _ => return false,
    }
    true
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleSynchronizeStream(device: u32) {
    stream::synchronize([Stream::of_device(device).record()]);
}

#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleSynchronizeDevice(device: u32) {
    stream::synchronize_device(device);
}
