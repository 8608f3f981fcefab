//! The join token: a secret that the user hands to new machines, optionally with
//! the fingerprint of the job's authority. Rotatable at any time; it opens the
//! gate and nothing else (CG).

use std::{fmt, str::FromStr, sync::OnceLock};

use hmac::{Hmac, Mac};
use rustls::crypto::ring;
use sha2::{Digest, Sha256};

use super::{
    certs::{CertError, Fingerprint, crypto},
    knock::{KNOCK, Key},
};

/// A shorter secret could be guessed from one recorded join.
pub const MIN_SECRET: usize = 16;
const MAX_TOKEN: usize = 512;
const PREFIX: &str = "E1.";

/// `E1.secret`, `E1.secret.fingerprint`, or any other text of at least
/// [`MIN_SECRET`] characters, which then is the secret itself.
///
/// Whoever sees a newcomer's packets gets to see a value that a weak secret could be
/// guessed from: let the machine make it.
#[derive(Clone)]
pub struct JoinToken {
    secret: String,
    pin: Option<Fingerprint>,
    /// Made when it is needed first: that takes milliseconds.
    key: OnceLock<Key>,
}

impl PartialEq for JoinToken {
    fn eq(&self, other: &Self) -> bool {
        (&self.secret, self.pin) == (&other.secret, other.pin)
    }
}

impl Eq for JoinToken {}

/// A text that is no token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// Too short or too long.
    #[error(
        "the join token's secret has {0} characters; it needs {MIN_SECRET} to {MAX_TOKEN}: copy \
         the whole token, or let the first node generate one"
    )]
    Length(usize),
    /// Starts like a machine-made token, but is not one.
    #[error("the join token starts with {PREFIX} but is not {PREFIX}secret[.fingerprint]: {0}")]
    Form(&'static str),
}

impl JoinToken {
    /// A new secret of 160 bits, with the authority's fingerprint where given.
    ///
    /// # Errors
    /// [`CertError::Crypto`] when the system has no randomness.
    pub fn generate(pin: Option<Fingerprint>) -> Result<Self, CertError> {
        let mut bytes = [0; 20];
        ring::default_provider()
            .secure_random
            .fill(&mut bytes)
            .map_err(|error| crypto("make a token")(format!("{error:?}")))?;
        Ok(Self { secret: hex::encode(bytes), pin, key: OnceLock::new() })
    }

    /// What all members of a job know and nobody else, from its authority's key: it lets
    /// them into the next era, whatever became of the tokens (LG-3).
    #[must_use]
    pub fn of_members(authority: &str) -> Self {
        let secret = Sha256::new().chain_update("elastic members").chain_update(authority);
        Self { secret: hex::encode(secret.finalize()), pin: None, key: OnceLock::new() }
    }

    /// The same secret with the authority's fingerprint, as handed to joiners.
    #[must_use]
    pub fn pinned(&self, pin: Fingerprint) -> Self {
        Self { pin: Some(pin), ..self.clone() }
    }

    /// The authority's fingerprint, where the token has one.
    #[must_use]
    pub fn pin(&self) -> Option<Fingerprint> {
        self.pin
    }

    /// What the first packet of somebody who has the token shows (SEC-1).
    #[must_use]
    pub fn knock(&self) -> [u8; KNOCK] {
        self.key().knock()
    }

    pub(super) fn key(&self) -> &Key {
        self.key.get_or_init(|| Key::of_token(&self.secret))
    }

    /// Proves knowledge of the secret on one channel: HMAC-SHA256 over the role,
    /// the channel's exporter and the message.
    pub(super) fn proof(&self, role: &str, exporter: &[u8; 32], message: &[u8]) -> [u8; 32] {
        self.mac(role, exporter, message).finalize().into_bytes().into()
    }

    /// Checks a proof in constant time.
    pub(super) fn proves(
        &self,
        proof: &[u8],
        role: &str,
        exporter: &[u8; 32],
        message: &[u8],
    ) -> bool {
        self.mac(role, exporter, message).verify_slice(proof).is_ok()
    }

    fn mac(&self, role: &str, exporter: &[u8; 32], message: &[u8]) -> Hmac<Sha256> {
        // PANIC: HMAC takes keys of any length.
        let mut mac = <Hmac<Sha256> as Mac>::new_from_slice(self.secret.as_bytes())
            .expect("any key length fits");
        mac.update(role.as_bytes());
        mac.update(exporter);
        mac.update(message);
        mac
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let (secret, pin) = match text.strip_prefix(PREFIX) {
            None => (text, None),
            // The secret may hold dots of its own: the fingerprint is the last part.
            Some(rest) => match rest.rsplit_once('.') {
                None => (rest, None),
                Some((secret, pin)) => {
                    let pin = pin
                        .parse()
                        .map_err(|_| TokenError::Form("a fingerprint is 64 hex digits"))?;
                    (secret, Some(pin))
                }
            },
        };
        let length = secret.chars().count();
        if !(MIN_SECRET..=MAX_TOKEN).contains(&length) {
            return Err(TokenError::Length(length));
        }
        Ok(Self { secret: secret.to_owned(), pin, key: OnceLock::new() })
    }
}

/// Shows the secret: this is the text to hand to joiners.
impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pin {
            Some(pin) => write!(f, "{PREFIX}{}.{pin}", self.secret),
            None => f.write_str(&self.secret),
        }
    }
}

/// Hides the secret.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("pin", &self.pin).finish_non_exhaustive()
    }
}
