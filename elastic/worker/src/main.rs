//! The `elastic-worker` program.

use std::{
    ffi::{c_int, c_void},
    process::ExitCode,
    ptr::null_mut,
};

use nix::libc;

unsafe extern "C" {
    fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
}

/// Runs before libtorch's destructors, which would take 0.2 s to unregister its operators.
extern "C" fn skip_destructors(status: c_int, _: *mut c_void) {
    // SAFETY: a null stream means all streams, and `_exit` has no preconditions.
    unsafe {
        libc::fflush(null_mut());
        libc::_exit(status)
    }
}

fn main() -> ExitCode {
    // SAFETY: the handler ignores its argument.
    unsafe { on_exit(skip_destructors, null_mut()) };
    worker::main([])
}
