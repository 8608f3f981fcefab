//! Who may come in: the gate follows the replicated tokens (CG), and people change
//! them through any node.

use std::sync::Arc;

use job::{
    admission::{MOST_TOKENS, TokenChange, TokenRecord},
    plan::Timestamp,
    state::JobState,
};
use tokio::sync::mpsc;
use transport::control::{Authority, Control, JoinAsk, JoinGate, JoinToken};

use super::{Response, TokenLine, TokenRequest};
use crate::clock;

/// Keeps an endpoint's gate to the tokens that are valid now.
pub(crate) struct Gatekeeper {
    authority: Arc<Authority>,
    asks: mpsc::Sender<JoinAsk>,
    open: Vec<String>,
}

impl Gatekeeper {
    pub(crate) fn new(authority: Authority, asks: mpsc::Sender<JoinAsk>) -> Self {
        Self { authority: Arc::new(authority), asks, open: Vec::new() }
    }

    /// Opens the gate to what is valid, and to nothing else.
    pub(crate) fn keep(&mut self, control: &Control, state: &JobState, now: Timestamp) {
        let valid = state.tokens.values().filter(|token| token.is_valid(now));
        let open: Vec<String> = valid.map(|token| token.secret.clone()).collect();
        if open == self.open {
            return;
        }
        // A token that is none was refused when it was made.
        let tokens: Vec<JoinToken> = open.iter().filter_map(|text| text.parse().ok()).collect();
        let (authority, asks) = (Arc::clone(&self.authority), self.asks.clone());
        control.set_gate((!tokens.is_empty()).then_some(JoinGate { tokens, authority, asks }));
        self.open = open;
    }

    /// The change that a request asks for and the answer once it is committed, or the response.
    pub(super) fn token_asked(
        &self,
        job: &JobState,
        request: TokenRequest,
    ) -> Result<(TokenChange, String), Response> {
        match request {
            TokenRequest::List => Err(Response::Tokens(Self::token_lines(job))),
            TokenRequest::Create { ttl_s } => self.new_token(job, ttl_s),
            TokenRequest::Revoke { id } if job.tokens.contains_key(&id) => {
                let answer =
                    format!("token {id} is revoked; nodes that joined with it stay in the job");
                Ok((TokenChange::Revoke { id }, answer))
            }
            TokenRequest::Revoke { id } => {
                let known: Vec<&str> = job.tokens.keys().map(String::as_str).collect();
                let known = known.join(", ");
                Err(Response::Refused(format!(
                    "there is no token {id}; the existing tokens are: {known}"
                )))
            }
        }
    }

    fn new_token(
        &self,
        job: &JobState,
        ttl_s: Option<u64>,
    ) -> Result<(TokenChange, String), Response> {
        if job.tokens.len() >= MOST_TOKENS {
            let why = format!("there are {MOST_TOKENS} tokens already: revoke one");
            return Err(Response::Refused(why));
        }
        let made = JoinToken::generate(None);
        let token = made.map_err(|error| Response::Refused(error.to_string()))?;
        let pinned = token.pinned(self.authority.fingerprint()).to_string();
        let now = clock::timestamp();
        let expires =
            ttl_s.map(|ttl| Timestamp(now.0.saturating_add(ttl.saturating_mul(1_000_000))));
        let id = uuid::Uuid::new_v4().simple().to_string()[..8].to_owned();
        let token = TokenRecord { secret: token.to_string(), made: now, expires };
        Ok((TokenChange::Add { id, token }, pinned))
    }

    fn token_lines(job: &JobState) -> Vec<TokenLine> {
        let now = clock::timestamp();
        let line = |(id, token): (&String, &TokenRecord)| TokenLine {
            id: id.clone(),
            made: token.made,
            expires: token.expires,
            valid: token.is_valid(now),
        };
        job.tokens.iter().map(line).collect()
    }
}
