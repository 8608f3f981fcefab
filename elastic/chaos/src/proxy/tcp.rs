//! Streams: accepted at a face, carried to the node behind it. A direction that
//! is closed stalls; a connection made while either is, waits.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use rustix::net::sockopt::{Timeout, set_socket_timeout};

use super::{Condition, Plane, Shared};

/// How often a thread looks whether the network is gone.
const LOOK: Duration = Duration::from_millis(200);
/// How long a listening thread rests between two looks.
const REST: Duration = Duration::from_millis(2);
/// The longest that the node behind a face may take to accept.
const CONNECT: Duration = Duration::from_secs(2);
/// How long the end of a vanished node's stream is withheld. TCP keepalive would end it by then.
const SILENCE: Duration = Duration::from_secs(30);
const CHUNK: usize = 64 << 10;

/// Starts the threads of all faces.
pub(super) fn serve(shared: &Arc<Shared>) -> io::Result<()> {
    for to in 0..shared.nodes {
        for port in 0..=shared.workers {
            let listener = TcpListener::bind(shared.face(to, port))?;
            // On Linux this also limits `accept`.
            set_socket_timeout(&listener, Timeout::Recv, Some(LOOK))?;
            let shared = Arc::clone(shared);
            std::thread::Builder::new()
                .name(format!("port {port} of {to}"))
                .spawn(move || accept(&shared, &listener, port, to))?;
        }
    }
    Ok(())
}

fn accept(shared: &Arc<Shared>, listener: &TcpListener, port: u16, to: usize) {
    while !shared.rules.is_closed() {
        if shared.is_gone(to) {
            _ = ignore_connections(shared, listener, to);
        }
        let Ok((stream, _)) = listener.accept() else {
            std::thread::sleep(REST);
            continue;
        };
        shared.streams.fetch_add(1, Relaxed);
        let shared = Arc::clone(shared);
        // Out of threads: the stream is dropped, as by an overloaded router.
        let _ = std::thread::Builder::new()
            .name("stream".into())
            .spawn(move || carry(&shared, &stream, port, to));
    }
}

/// Answers no handshake while a node is gone. Linux drops them when the accept queue is full.
fn ignore_connections(shared: &Shared, listener: &TcpListener, node: usize) -> io::Result<()> {
    let face = listener.local_addr()?;
    rustix::net::listen(listener, 0)?;
    let _queued = TcpStream::connect_timeout(&face, LOOK);
    while shared.is_gone(node) && !shared.rules.is_closed() {
        std::thread::sleep(10 * REST);
    }
    Ok(rustix::net::listen(listener, i32::MAX)?)
}

fn carry(shared: &Arc<Shared>, near: &TcpStream, port: u16, to: usize) -> Option<()> {
    let plane = if port == 0 { Plane::Control } else { Plane::Tensors };
    // A joining node probes a control port without sending, and takes a late close for a member's
    // refusal of its token. Finding the owner can take that long, and a probe carries no data.
    near.set_read_timeout(Some(10 * REST)).ok()?;
    let is_probe = plane == Plane::Control && near.peek(&mut [0]).is_err();
    let from = if is_probe { None } else { shared.owners.of(&shared.folder, near) };
    let epochs = Epochs::of(shared, from, to);
    let open = |condition: &Condition| condition.open;
    // A handshake needs both directions.
    shared.rules.wait(plane, from, Some(to), open)?;
    shared.rules.wait(plane, Some(to), from, open)?;
    let far = TcpStream::connect_timeout(&shared.real(to, port), CONNECT).ok()?;
    for stream in [near, &far] {
        stream.set_nodelay(true).ok()?;
        stream.set_read_timeout(Some(LOOK)).ok()?;
    }
    let back = (far.try_clone().ok()?, near.try_clone().ok()?);
    let other = Arc::clone(shared);
    let answers = std::thread::Builder::new()
        .name("answers".into())
        .spawn(move || pump(&other, &back.0, &back.1, plane, (Some(to), from), epochs))
        .ok()?;
    pump(shared, near, &far, plane, (from, Some(to)), epochs);
    answers.join().ok()
}

/// Carries one direction to its end.
fn pump(
    shared: &Shared,
    source: &TcpStream,
    target: &TcpStream,
    plane: Plane,
    (from, to): (Option<usize>, Option<usize>),
    epochs: Epochs,
) {
    let mut buffer = vec![0; CHUNK];
    let (mut source_end, mut target_end) = (source, target);
    let reset = loop {
        if shared.rules.is_closed() {
            break true;
        }
        let length = match source_end.read(&mut buffer) {
            Ok(0) => break false,
            Ok(length) => length,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                continue;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(_) => break true,
        };
        let Some(condition) = shared.rules.wait(plane, from, to, |condition| condition.open) else {
            break true;
        };
        std::thread::sleep(condition.duration(length));
        if target_end.write_all(&buffer[..length]).is_err() {
            break true;
        }
    };
    epochs.withhold_end(shared);
    // The end is news as well: it passes when news does.
    let _ = shared.rules.wait(plane, from, to, |condition| condition.open && !condition.half_open);
    let _ = target.shutdown(if reset { Shutdown::Both } else { Shutdown::Write });
    if reset {
        let _ = source.shutdown(Shutdown::Both);
    }
}

/// The nodes at the ends of a stream, with their [`Shared::epochs`] when it began.
#[derive(Clone, Copy)]
struct Epochs([Option<(usize, u64)>; 2]);

impl Epochs {
    fn of(shared: &Shared, from: Option<usize>, to: usize) -> Self {
        Self([from, Some(to)].map(|node| Some((node?, shared.epochs.get(node?)?.load(Relaxed)))))
    }

    /// Waits for [`SILENCE`] if one of the nodes has vanished.
    fn withhold_end(self, shared: &Shared) {
        let mut ends = self.0.into_iter().flatten();
        let has_vanished =
            ends.any(|(node, then)| then % 2 == 1 || shared.epochs[node].load(Relaxed) != then);
        let began = Instant::now();
        while has_vanished && began.elapsed() < SILENCE && !shared.rules.is_closed() {
            std::thread::sleep(LOOK);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::Network;

    #[test]
    fn only_the_streams_of_a_vanished_node_end_silently() {
        let network = Network::start(1, "no-run".as_ref()).unwrap();
        let node = TcpListener::bind(network.0.real(0, 0)).unwrap();
        let mut old = TcpStream::connect(network.0.face(0, 0)).unwrap();
        let accepted = node.accept().unwrap();
        network.vanish(0);
        drop(accepted);
        network.reappear(0);
        drop(node);
        let mut new = TcpStream::connect(network.0.face(0, 0)).unwrap();
        assert_eq!(new.read(&mut [0]).unwrap(), 0);
        old.set_read_timeout(Some(LOOK)).unwrap();
        assert_eq!(old.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);

        network.vanish(0);
        let answers = || {
            std::thread::sleep(LOOK);
            TcpStream::connect_timeout(&network.0.face(0, 0), LOOK)
                .map(drop)
                .map_err(|it| it.kind())
        };
        assert!((0..100).any(|_| answers() == Err(ErrorKind::TimedOut)));
        network.reappear(0);
        assert!((0..100).any(|_| answers().is_ok()));
    }
}
