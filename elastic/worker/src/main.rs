//! The `elastic-worker` program. The wheel's build compiles this file again, with no other crate
//! than `worker`.

use std::{
    ffi::{c_int, c_void},
    process::ExitCode,
    ptr::null_mut,
};

unsafe extern "C" {
    fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
    fn fflush(stream: *mut c_void) -> c_int;
    fn _exit(status: c_int) -> !;
}

/// Runs before libtorch's destructors, which would take 0.2 s to unregister its operators.
extern "C" fn skip_destructors(status: c_int, _: *mut c_void) {
    // SAFETY: a null stream means all streams, and `_exit` has no preconditions.
    unsafe {
        fflush(null_mut());
        _exit(status)
    }
}

fn main() -> ExitCode {
    // SAFETY: the handler ignores its argument.
    unsafe { on_exit(skip_destructors, null_mut()) };
    worker::main([])
}
