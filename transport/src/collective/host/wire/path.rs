//! Whether packets still reach the machine of a peer.
//!
//! TCP itself waits for minutes. But the kernel of a machine that can be reached answers
//! at once, also while the process there is busy, stopped, or takes nothing: whoever was
//! asked twice and is silent is cut off.

use std::{mem::size_of, net::TcpStream, os::fd::AsRawFd, time::Duration};

/// After this much silence a kernel asks its peer whether it still knows the connection,
/// and again after as much.
pub(crate) const QUESTION: Duration = Duration::from_secs(1);

/// Longer than a path takes to be found anew, or a few packets to be lost in a row.
const SILENCE: Duration = Duration::from_secs(3);

/// Packets without an answer, sent again or for the question alone.
const UNANSWERED: u8 = 2;

/// Whether the other machine has been silent for too long.
pub(crate) fn is_cut(socket: &TcpStream) -> bool {
    // SAFETY: it consists of integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the kernel writes at most `length` bytes.
    let asked = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    let unanswered = info.tcpi_retransmits.max(info.tcpi_probes);
    let silence = Duration::from_millis(info.tcpi_last_ack_recv.into());
    asked == 0 && unanswered >= UNANSWERED && silence >= SILENCE
}
