//! The first packet of whoever dials shows that it knows a secret (SEC-1): single-packet
//! authorization. By QUIC's rules a client makes up the 20 bytes that name the receiver
//! of this packet. Here 8 are random and 12 a keyed hash of them. Whoever shows no secret
//! that counts hears nothing and is not remembered; who does is asked by a retry, which
//! keeps nothing either, to show that its address is real. Only then a handshake begins.
//!
//! Members know the authority's certificate: this port shows it to nobody who did not
//! knock, and TLS 1.3 encrypts it. Newcomers know their token. Neither lets anybody in:
//! that takes a certificate, or a proof of the token on the channel.
//!
//! What is recorded on its way can be shown once more, from an address of the recorder's
//! own, to each node that has not taken it yet: that costs one handshake.

use std::collections::VecDeque;

use hmac::{Hmac, Mac};
use parking_lot::Mutex;
use quinn::ConnectionId;
use sha2::Sha256;

/// Bytes of a knock, the most that QUIC allows.
pub const KNOCK: usize = 20;
const NONCE: usize = 8;

/// Rounds that make a key of a token's secret: its hash travels in the clear, and this
/// (some milliseconds) is what each guess at a secret that a person made up costs.
const ROUNDS: u32 = 1 << 14;

/// Knocks that are remembered, so that none opens twice.
const TAKEN: usize = 4096;

/// What whoever knocks has to know.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Key([u8; 32]);

impl Key {
    /// That of a job's members.
    pub(super) fn of_members(authority: &[u8]) -> Self {
        Self(mac(authority, b"elastic members knock").finalize().into_bytes().into())
    }

    /// That of whoever has a token.
    pub(super) fn of_token(secret: &str) -> Self {
        let mut key = [0; 32];
        let salt = b"elastic newcomers knock";
        pbkdf2::pbkdf2::<Hmac<Sha256>>(secret.as_bytes(), salt, ROUNDS, &mut key);
        Self(key)
    }

    /// Another one for each connection.
    pub(super) fn knock(&self) -> [u8; KNOCK] {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        let nonce = (high ^ low).to_le_bytes();
        let proof = mac(&self.0, &nonce).finalize().into_bytes();
        let mut knock = [0; KNOCK];
        knock[..NONCE].copy_from_slice(&nonce);
        knock[NONCE..].copy_from_slice(&proof[..KNOCK - NONCE]);
        knock
    }

    fn made(&self, (nonce, proof): (&[u8], &[u8])) -> bool {
        mac(&self.0, nonce).verify_truncated_left(proof).is_ok()
    }
}

fn mac(key: &[u8], message: &[u8]) -> Hmac<Sha256> {
    // PANIC: HMAC takes keys of any length.
    let mut mac = <Hmac<Sha256> as Mac>::new_from_slice(key).expect("any key length fits");
    mac.update(message);
    mac
}

/// To whom a port answers.
#[derive(Default)]
pub(super) struct Door(Mutex<Known>);

#[derive(Default)]
struct Known {
    members: Option<Key>,
    newcomers: Vec<Key>,
    /// Oldest first.
    taken: VecDeque<[u8; NONCE]>,
}

impl Door {
    /// Answers the members of a job.
    pub(super) fn know_members(&self, key: Key) {
        self.0.lock().members = Some(key);
    }

    /// Answers these newcomers and no others.
    pub(super) fn know_newcomers(&self, keys: Vec<Key>) {
        self.0.lock().newcomers = keys;
    }

    /// Whether somebody who knows a secret made this knock.
    pub(super) fn knows(&self, knock: &ConnectionId) -> bool {
        let known = self.0.lock();
        let parts = knock.split_at_checked(NONCE).filter(|_| knock.len() == KNOCK);
        parts.is_some_and(|parts| {
            known.members.iter().chain(&known.newcomers).any(|key| key.made(parts))
        })
    }

    /// Takes a knock that is known. False when it was taken before.
    pub(super) fn take(&self, knock: &ConnectionId) -> bool {
        let Some(nonce) = knock.first_chunk::<NONCE>() else { return false };
        let taken = &mut self.0.lock().taken;
        if taken.contains(nonce) {
            return false;
        }
        if taken.len() == TAKEN {
            taken.pop_front();
        }
        taken.push_back(*nonce);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sec_1_a_knock_opens_once_and_only_where_its_secret_is_known() {
        let (members, token) = (Key::of_members(b"one"), Key::of_token("a secret of the user"));
        let door = Door::default();
        let at = |key: &Key| ConnectionId::new(&key.knock());
        assert!(!door.knows(&at(&members)), "nobody is known yet");
        door.know_members(members.clone());
        door.know_newcomers(vec![Key::of_token("another secret"), token.clone()]);
        for key in [&members, &token] {
            let knock = at(key);
            assert!(door.knows(&knock) && door.take(&knock));
            assert!(door.knows(&knock) && !door.take(&knock), "it was taken");
            for bit in 0..8 * KNOCK {
                let mut forged = key.knock();
                forged[bit / 8] ^= 1 << (bit % 8);
                assert!(!door.knows(&ConnectionId::new(&forged)), "bit {bit}");
            }
            assert!(!door.knows(&ConnectionId::new(&knock[..KNOCK - 1])), "a byte is missing");
        }
        door.know_newcomers(Vec::new());
        assert!(!door.knows(&at(&token)), "the token was revoked");
        assert!(!door.knows(&at(&Key::of_members(b"two"))), "another job");
        assert!(!door.knows(&ConnectionId::new(&[])));
    }

    #[test]
    fn few_knocks_are_remembered() {
        let (door, key) = (Door::default(), Key::of_members(b"one"));
        let first = ConnectionId::new(&key.knock());
        assert!(door.take(&first));
        (0..TAKEN).for_each(|_| assert!(door.take(&ConnectionId::new(&key.knock()))));
        assert_eq!(door.0.lock().taken.len(), TAKEN);
        assert!(door.take(&first), "it was forgotten");
    }
}
