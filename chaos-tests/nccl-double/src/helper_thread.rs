//! A helper thread of NCCL's TCP transport, whose peer went silent in the middle of a message.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    thread::JoinHandle,
    time::Duration,
};

use rustix::io::{FdFlags, fcntl_setfd};

const HANDSHAKE: [u8; 13] = [0; 13];

/// Starts a thread that ignores aborts, and ends only when its socket fails.
pub fn stall() -> io::Result<JoinHandle<()>> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let connect = || {
        let mut peer = TcpStream::connect(listener.local_addr()?)?;
        peer.write_all(&HANDSHAKE)?;
        let own = listener.accept()?.0;
        own.set_nonblocking(true)?;
        own.set_nodelay(true)?;
        fcntl_setfd(&own, FdFlags::empty())?;
        io::Result::Ok((own, peer))
    };
    let mut control = connect()?;
    let mut data = connect()?;
    control.1.write_all(&u32::MAX.to_le_bytes())?;
    Ok(std::thread::spawn(move || {
        loop {
            match data.0.read(&mut [0; 64]) {
                Ok(1..) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                Ok(0) | Err(_) => break,
            }
        }
        drop((control, data));
    }))
}
