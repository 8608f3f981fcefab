//! What an encrypted connection lets through.

use std::{
    io::{IoSlice, IoSliceMut, Read, Write},
    net::{TcpListener, TcpStream},
};

use rustix::io::Errno;

use super::*;
use crate::collective::host::{
    bootstrap::{
        handshake::{ANSWER, CONFIRM, HELLO, Hello, Key, nonce},
        tls::{self, Seeds},
    },
    wire::stream::Stream,
};

const SEEDS: Seeds = [[1; 32], [2; 32]];

/// Both ends, non-blocking.
pub(super) fn connection() -> [TcpStream; 2] {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let dialled = TcpStream::connect(server.local_addr().unwrap()).unwrap();
    let ends = [dialled, server.accept().unwrap().0];
    ends.iter().for_each(|end| end.set_nonblocking(true).unwrap());
    ends
}

/// Client and server after their handshake, or the index of the end that refused.
fn handshake(client: Seeds, server: Seeds) -> Result<[Stream; 2], usize> {
    let [dialled, accepted] = connection();
    let mut ends = [(dialled, tls::client(client)), (accepted, tls::server(server))]
        .map(|(socket, tls)| Stream::new(socket, Some(tls.unwrap())));
    while ends.iter().any(|end| end.handshake_interest().is_some()) {
        let refuses = |end: &mut Stream| end.handshake() == Err(Errno::BADMSG);
        ends.iter_mut().position(refuses).map_or(Ok(()), Err)?;
    }
    Ok(ends)
}

pub(super) fn encrypted() -> [Stream; 2] {
    handshake(SEEDS, SEEDS).unwrap()
}

/// What the server reads if `change` is applied to the client's two records in transit.
fn received(change: impl FnOnce(&[u8], &[u8]) -> Vec<u8>) -> Result<Vec<u8>, Errno> {
    let [mut sender, mut receiver] = encrypted();
    receiver.socket().set_nonblocking(false).unwrap();
    let [one, two] = [&b"the first record"[..], b"the second"].map(|message| {
        assert_eq!(sender.write(&[IoSlice::new(message)]), Ok(message.len()));
        let mut record = vec![0; message.len() + OVERHEAD];
        receiver.socket().read_exact(&mut record).unwrap();
        assert!(!record.windows(8).any(|window| window == &message[..8]), "it is readable");
        record
    });
    sender.socket().write_all(&change(&one, &two)).unwrap();
    drop(sender);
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

/// A TLS 1.3 record's header, content type and tag.
const OVERHEAD: usize = 5 + 1 + 16;

#[test]
fn each_end_must_prove_its_key() {
    let ([client, server], wrong) = (SEEDS, [3; 32]);
    assert_eq!(handshake(SEEDS, [client, wrong]).err(), Some(0), "another server");
    assert_eq!(handshake([wrong, server], SEEDS).err(), Some(1), "another client");
    assert_eq!(handshake(SEEDS, [server, client]).err(), Some(0), "swapped roles");
}

#[test]
fn what_was_changed_on_the_way_is_noticed() {
    let mut recorded = Vec::new();
    let whole = received(|one, two| {
        recorded = [one, two].concat();
        recorded.clone()
    });
    assert_eq!(whole.unwrap(), b"the first recordthe second");
    // Cut off, as when a rank dies.
    assert_eq!(
        received(|one, two| [one, &two[..two.len() - 1]].concat()).unwrap(),
        b"the first record"
    );

    assert_eq!(received(|_, _| recorded.clone()), Err(Errno::BADMSG), "another connection's");
    assert_eq!(received(|one, _| [one, one].concat()), Err(Errno::BADMSG), "repeated");
    assert_eq!(received(|_, two| two.to_vec()), Err(Errno::BADMSG), "one left out");
    for at in 0..recorded.len() {
        let seen = received(|one, two| {
            let mut changed = [one, two].concat();
            changed[at] ^= 1;
            changed
        });
        // Parts of a header are ignored, and a length may ask for bytes that never come.
        let in_header = at % (b"the first record".len() + OVERHEAD) < 5;
        let harmless =
            |seen: Vec<u8>| in_header && b"the first recordthe second".starts_with(&seen);
        assert!(seen.map_or(true, harmless), "byte {at}");
    }
}

/// Plays rank 1 up to the TLS handshake, and returns once rank 0 has begun that.
fn accept_until_tls(server: &TcpListener) -> TcpStream {
    let (mut stream, mut hello) = (server.accept().unwrap().0, [0; HELLO]);
    stream.read_exact(&mut hello).unwrap();
    stream.write_all(&Key([1; 32]).answer(&hello, nonce().unwrap())).unwrap();
    stream.read_exact(&mut [0; CONFIRM + 1]).unwrap();
    stream
}

#[test]
fn a_failed_tls_handshake_is_retried_and_a_stalled_one_can_be_aborted() {
    let (own, server) = (Way::Encrypted.listener(), TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = vec![own.local_addr(), server.local_addr().unwrap()];
    let spec = MeshSpec { token: token(1), key: [1; 32], rank: 0, addresses };
    let abort = AbortHandle::new().unwrap();
    std::thread::scope(|scope| {
        let forming = scope.spawn(|| own.connect(spec, soon(), &abort).unwrap_err());
        drop(accept_until_tls(&server));
        let _stalled = accept_until_tls(&server);
        abort.abort("a newer plan");
        assert_eq!(Err(forming.join().unwrap()), abort.check());
    });
}

#[test]
fn a_peer_that_stalls_in_the_tls_handshake_is_named_at_the_deadline() {
    let listeners = [Way::Encrypted.listener(), Way::Encrypted.listener()];
    let hello = Hello { token: token(1), from: 0, to: 1, size: 2, encrypted: true };
    let (key, mut answer) = (Key([1; 32]), [0; ANSWER]);
    let hello = hello.encode(nonce().unwrap(), &key);
    let mut stream = TcpStream::connect(listeners[1].local_addr()).unwrap();
    stream.write_all(&hello).unwrap();
    let error = std::thread::scope(|scope| {
        scope.spawn(|| {
            stream.read_exact(&mut answer).unwrap();
            stream.write_all(&key.confirm(&hello, &answer)).unwrap();
        });
        let deadline = Instant::now() + Duration::from_secs(2);
        listeners[1].connect(spec(1, 1, &listeners), deadline, &AbortHandle::new().unwrap())
    });
    assert_eq!(error.unwrap_err(), Error::Deadline { op: "connect", waiting_for: vec![0] });
    assert_eq!(listeners[1].stats().welcomed, 1);
}

#[test]
fn a_full_connection_takes_the_rest_later_also_across_a_key_update() {
    let [mut sender, mut receiver] = encrypted();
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
                // As rustls does by itself after 2^24 records.
                if let (1, Stream::Tls(tls)) = (full, &mut sender) {
                    tls.connection.refresh_traffic_keys().unwrap();
                }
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
    // The receiver's key update precedes its next record.
    assert_eq!(receiver.write(&[IoSlice::new(b"back")]), Ok(4));
    sender.socket().set_nonblocking(false).unwrap();
    assert_eq!(sender.read(&mut [IoSliceMut::new(&mut seen[..4])]), Ok(4));
    assert_eq!(&seen[..4], b"back");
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
