//! What an encrypted connection lets through.

use std::{
    io::{IoSlice, IoSliceMut, Read, Write},
    net::{TcpListener, TcpStream},
};

use rustix::io::Errno;

use super::*;
use crate::collective::host::wire::stream::Stream;

const KEYS: [[u8; 32]; 2] = [[1; 32], [2; 32]];

fn connection() -> [TcpStream; 2] {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let dialled = TcpStream::connect(server.local_addr().unwrap()).unwrap();
    [dialled, server.accept().unwrap().0]
}

fn encrypted(socket: TcpStream, keys: [[u8; 32]; 2]) -> Stream {
    Stream::new(socket, Some(keys)).unwrap()
}

/// What is on the wire for these messages, one record each.
fn records(messages: &[&[u8]]) -> Vec<Vec<u8>> {
    let [sender, mut wire] = connection();
    let mut sender = encrypted(sender, KEYS);
    let record = |message: &&[u8]| {
        assert_eq!(sender.write(&[IoSlice::new(message)]), Ok(message.len()));
        let mut record = vec![0; 4 + message.len() + 16];
        wire.read_exact(&mut record).unwrap();
        record
    };
    messages.iter().map(record).collect()
}

/// What a receiver makes of these bytes, until they end.
fn received(bytes: &[u8], keys: [[u8; 32]; 2]) -> Result<Vec<u8>, Errno> {
    let [mut wire, receiver] = connection();
    wire.write_all(bytes).unwrap();
    drop(wire);
    let mut receiver = encrypted(receiver, keys);
    let mut all = Vec::new();
    loop {
        let (mut one, mut two) = ([0; 3], [0; 50]);
        let mut into = [IoSliceMut::new(&mut one), IoSliceMut::new(&mut two)];
        match receiver.read(&mut into)? {
            0 => return Ok(all),
            got => all.extend([&one[..], &two].concat().iter().take(got)),
        }
    }
}

#[test]
fn what_was_changed_on_the_way_is_noticed() {
    let other = [KEYS[1], KEYS[0]];
    let [one, two] = <[_; 2]>::try_from(records(&[b"the first record", b"the second"])).unwrap();
    let whole = [&one[..], &two].concat();
    assert!(!whole.windows(5).any(|window| window == b"first"), "it can be read on the wire");
    assert_eq!(received(&whole, other).unwrap(), b"the first recordthe second");
    // Cut off, as when a rank dies.
    assert_eq!(received(&whole[..whole.len() - 1], other).unwrap(), b"the first record");

    assert_eq!(received(&whole, KEYS), Err(Errno::BADMSG), "the other direction's key");
    assert_eq!(received(&[&one[..], &one].concat(), other), Err(Errno::BADMSG), "repeated");
    assert_eq!(received(&two, other), Err(Errno::BADMSG), "one left out");
    for at in 0..whole.len() {
        let mut changed = whole.clone();
        changed[at] ^= 1;
        // A length may also ask for bytes that never come.
        let seen = received(&changed, other);
        assert!(seen.is_err() || seen.as_ref().is_ok_and(|seen| seen.len() < 26), "byte {at}");
    }
}

#[test]
fn a_full_connection_takes_the_rest_later() {
    let [sender, receiver] = connection();
    sender.set_nonblocking(true).unwrap();
    receiver.set_nonblocking(true).unwrap();
    let mut sender = encrypted(sender, KEYS);
    let mut receiver = encrypted(receiver, [KEYS[1], KEYS[0]]);
    let sent: Vec<u8> = (0..20_000_000_u32).map(|at| (at % 251) as u8).collect();
    let (mut gone, mut seen) = (0, vec![0; sent.len()]);
    let (mut got, mut full) = (0, 0);
    while got < sent.len() {
        // Parts that do not end where records do.
        let parts: Vec<_> = sent[gone..].chunks(70_001).take(5).map(IoSlice::new).collect();
        match sender.write(&parts) {
            Ok(bytes) => gone += bytes,
            Err(errno) => {
                assert_eq!(errno, Errno::AGAIN);
                full += usize::from(sender.is_halfway());
            }
        }
        let end = (got + 100_003).min(seen.len());
        match receiver.read(&mut [IoSliceMut::new(&mut seen[got..end])]) {
            Ok(bytes) => got += bytes,
            Err(errno) => assert_eq!(errno, Errno::AGAIN),
        }
    }
    assert!(full > 0, "the connection was never full");
    assert!(seen == sent && !receiver.has_unread() && !sender.is_halfway());
}

#[test]
fn who_does_not_encrypt_is_a_stranger_to_those_who_do() {
    let listeners = [Way::Encrypted.listener(), Way::Tcp.listener()];
    let deadline = Instant::now() + Duration::from_millis(200);
    std::thread::scope(|scope| {
        for (rank, own) in listeners.iter().enumerate() {
            let spec = spec(1, rank, &listeners);
            scope.spawn(move || {
                let error = own.connect(spec, deadline, &AbortHandle::new().unwrap()).unwrap_err();
                assert_eq!(error, Error::Deadline { op: "connect", waiting_for: vec![1 - rank] });
            });
        }
    });
    assert!(listeners[1].stats().strangers > 0);
}
