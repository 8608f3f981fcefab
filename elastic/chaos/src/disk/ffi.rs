//! seccomp user notifications (seccomp_unotify(2)): one process answers the system calls of others.

use std::{
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
};

use nix::libc::{self, BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, c_long};
use rustix::io::Errno;

/// `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`.
const SYNC_WAKE_UP: u64 = 1;

/// Receives the intercepted calls. Each one blocks until it is answered.
pub(super) struct Listener(pub(super) OwnedFd);

impl Listener {
    /// Intercepts `calls` in this thread, and in all threads and processes that it starts.
    pub(super) fn install(calls: &[c_long]) -> io::Result<Self> {
        let op = |code: u32, jt, k| libc::sock_filter { code: code as u16, jt, jf: 0, k };
        // The number of the call is the first word of `seccomp_data`.
        let mut filter = vec![op(BPF_LD | BPF_W | BPF_ABS, 0, 0)];
        for (index, call) in calls.iter().enumerate() {
            let jump_to_notify = (calls.len() - index) as u8;
            filter.push(op(BPF_JMP | BPF_JEQ | BPF_K, jump_to_notify, *call as u32));
        }
        filter.push(op(BPF_RET | BPF_K, 0, libc::SECCOMP_RET_ALLOW));
        filter.push(op(BPF_RET | BPF_K, 0, libc::SECCOMP_RET_USER_NOTIF));
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        rustix::thread::set_no_new_privs(true)?;
        let (mode, flags) = (libc::SECCOMP_SET_MODE_FILTER, libc::SECCOMP_FILTER_FLAG_NEW_LISTENER);
        // SAFETY: `program` and its filter outlive the call, which copies them.
        let fd = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call returned a new descriptor. The ioctl takes a plain value; it only
        // saves time, and kernels before 6.6 refuse it.
        unsafe {
            libc::ioctl(fd as i32, libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, SYNC_WAKE_UP);
            Ok(Self(OwnedFd::from_raw_fd(fd as i32)))
        }
    }

    /// Takes one call, unless its thread was interrupted or killed meanwhile.
    pub(super) fn receive(&self) -> Option<libc::seccomp_notif> {
        // SAFETY: the type consists of integers, and the kernel requires zeros.
        let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        let fd = self.0.as_raw_fd();
        // SAFETY: the request writes one `seccomp_notif`.
        let result = unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) };
        (result == 0).then_some(call)
    }

    /// Fails a call with `error`, or else lets the kernel run it.
    pub(super) fn answer(&self, call: &libc::seccomp_notif, error: Option<Errno>) {
        let fd = self.0.as_raw_fd();
        let (error, flags) = match error {
            Some(error) => (-error.raw_os_error(), 0),
            None => (0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
        };
        let response = libc::seccomp_notif_resp { id: call.id, val: 0, error, flags };
        // SAFETY: the request reads one `seccomp_notif_resp`.
        while unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response) } != 0
            && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
        {}
    }
}
