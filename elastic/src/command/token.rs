//! `elastic token create|list|revoke`: who may join, from now on.

use actors::agent::{Request, Response, TokenLine, TokenRequest};
use common::exit::Exit;

use super::{
    job::{ask_any, print_answer},
    print_line,
};
use crate::cli::TokenCommand;

pub(super) fn run(command: &TokenCommand) -> Exit {
    let (target, request) = match command {
        TokenCommand::Create { ttl, target } => (target, TokenRequest::Create { ttl_s: *ttl }),
        TokenCommand::List { target } => (target, TokenRequest::List),
        TokenCommand::Revoke { id, target } => (target, TokenRequest::Revoke { id: id.clone() }),
    };
    match ask_any(&target.dump_folder, &Request::Token(request)) {
        Ok(Response::Tokens(tokens)) => {
            tokens.iter().for_each(|token| print_line(&line(token)));
            Exit::Finished
        }
        answer => print_answer(answer),
    }
}

fn line(token: &TokenLine) -> String {
    let expires = match (token.expires, token.valid) {
        (None, _) => "never expires".to_owned(),
        (Some(at), true) => format!("expires {} s after its creation", life(token, at.0)),
        (Some(at), false) => format!("expired {} s after its creation", life(token, at.0)),
    };
    format!("{:<10}  {expires}", token.id)
}

fn life(token: &TokenLine, expires: u64) -> u64 {
    expires.saturating_sub(token.made.0) / 1_000_000
}
