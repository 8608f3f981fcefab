//! A network that takes packets and delivers none, and peers that only look like it.

use std::os::fd::AsRawFd;

use super::*;

/// From now on no packet of this connection arrives here.
fn deafen(socket: &std::net::TcpStream) {
    let mut nothing = libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: 0 };
    let program = libc::sock_fprog { len: 1, filter: &raw mut nothing };
    // SAFETY: the kernel copies a program of one instruction, which returns 0.
    let attached = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const program).cast(),
            size_of::<libc::sock_fprog>() as libc::socklen_t,
        )
    };
    assert_eq!(attached, 0, "{}", std::io::Error::last_os_error());
}

/// Rank 0 waits for rank 1, which is `late`, for so many bytes to be taken or, with none, to
/// be sent; what came of it, and after how long.
fn wait(deaf: bool, late: Duration, bytes: usize) -> (Result<(), Error>, Duration) {
    let ends = Way::Tcp.with_ranks(2, |mut mesh| {
        let mut data = vec![1_u8; bytes];
        // Before the barrier, which the other rank may leave first.
        let start = Instant::now();
        mesh.barrier(soon()).unwrap();
        if mesh.rank() == 1 {
            std::thread::sleep(late);
            let done = match bytes {
                0 => mesh.send(0, View::of(&data), soon()),
                _ => mesh.broadcast(0, ViewMut::of(&mut data), soon()),
            };
            return (done, late);
        }
        if deaf {
            deafen(&mesh.streams()[0]);
        }
        let done = match bytes {
            0 => mesh.receive(1, ViewMut::of(&mut data), soon()),
            _ => mesh
                .broadcast(0, ViewMut::of(&mut data), soon())
                .and_then(|()| mesh.barrier(soon())),
        };
        (done, start.elapsed())
    });
    ends.into_iter().next().unwrap()
}

#[test]
fn a_path_that_is_cut_is_noticed_and_a_late_peer_is_none() {
    let seconds = Duration::from_secs;
    std::thread::scope(|scope| {
        for bytes in [0, 1, 64 << 20] {
            scope.spawn(move || {
                let (ended, took) = wait(true, seconds(8), bytes);
                let error = ended.unwrap_err();
                println!("{bytes} bytes: {error} after {took:?}");
                assert_eq!(error.peer(), Some(1));
                assert!(error.to_string().contains("answers no packet"), "{error}");
            });
            scope.spawn(move || {
                let (ended, took) = wait(false, seconds(8), bytes);
                println!("{bytes} bytes, late: {ended:?} after {took:?}");
                assert!(took >= seconds(8), "{took:?}");
            });
        }
    });
}
