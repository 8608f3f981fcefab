//! Finding and starting the other processes of a job.

use std::{os::unix::process::CommandExt, path::PathBuf, process::Command};

use nix::sys::signal::Signal;

/// This program, even if its file is replaced while the job runs.
pub const THIS_PROGRAM: &str = "/proc/self/exe";

/// File name of the worker program.
pub const WORKER: &str = "elastic-worker";

/// The default path of the worker program: in the folder of this executable. Fails if the path of
/// this program is unknown, which needs a broken `/proc`.
pub fn beside() -> std::io::Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name(WORKER))
}

/// Makes the kernel kill the child when the spawning thread exits, so spawn it on the main thread.
/// The child gets its own process group, so that Ctrl-C reaches only the launcher.
pub fn die_with_launcher(command: &mut Command) {
    let parent = nix::unistd::getpid();
    // SAFETY: only async-signal-safe system calls on plain values.
    unsafe {
        command.pre_exec(move || {
            nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
            nix::unistd::setpgid(nix::unistd::Pid::from_raw(0), nix::unistd::Pid::from_raw(0))?;
            if nix::unistd::getppid() != parent {
                return Err(std::io::Error::from_raw_os_error(nix::libc::ESRCH));
            }
            Ok(())
        });
    }
}
