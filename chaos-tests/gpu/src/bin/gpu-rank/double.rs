//! The switches of the double that this process has loaded as its CUDA driver.

use std::ffi::{CString, c_char};

use crate::Result;

/// # Safety
/// `F` must be the type of the function.
unsafe fn function<F: Copy>(name: &str) -> Result<F> {
    // SAFETY: the stand-in links to the library, so it is loaded already and stays loaded.
    Ok(unsafe { *libloading::Library::new("libcuda.so.1")?.get::<F>(name)? })
}

pub(crate) fn inject(fault: &str) -> Result<()> {
    let fault = CString::new(fault)?;
    // SAFETY: the function takes a C string.
    unsafe { function::<extern "C" fn(*const c_char)>("ncclDoubleInject")?(fault.as_ptr()) };
    Ok(())
}

pub(crate) fn ignore_wait(nth: u64) -> Result<()> {
    // SAFETY: the function takes a 64-bit integer.
    unsafe { function::<extern "C" fn(u64)>("ncclDoubleIgnoreWait")?(nth) };
    Ok(())
}

pub(crate) fn reset_peak() -> Result<()> {
    // SAFETY: the function takes no arguments.
    unsafe { function::<extern "C" fn()>("ncclDoubleResetPeak")?() };
    Ok(())
}
