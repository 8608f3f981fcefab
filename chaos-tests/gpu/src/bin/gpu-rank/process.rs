//! Forks the ranks, so that libtorch is loaded once for all of them.

use std::{ffi::c_int, io, os::unix::process::ExitStatusExt, process::ExitStatus};

unsafe extern "C" {
    fn fork() -> c_int;
    safe fn wait(status: &mut c_int) -> c_int;
    safe fn _exit(status: c_int) -> !;
}

/// Returns in one child for each item, with that item and its index. The parent exits after them.
///
/// # Safety
/// The process must have one thread, and must not have initialized CUDA.
pub(crate) unsafe fn fork_each<T>(items: Vec<T>) -> io::Result<(usize, T)> {
    for item in items.into_iter().enumerate() {
        // SAFETY: guaranteed by the caller.
        match unsafe { fork() } {
            0 => return Ok(item),
            -1 => return Err(io::Error::last_os_error()),
            _ => {}
        }
    }
    let mut status = 0;
    while wait(&mut status) > 0 {
        if status != 0 {
            eprintln!("a rank ended with {}", ExitStatus::from_raw(status));
        }
    }
    exit()
}

/// Exits without libtorch's destructors, which are slow and race with other threads.
pub(crate) fn exit() -> ! {
    _exit(0)
}
