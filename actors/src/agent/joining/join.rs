//! Asks the members of a job to admit this node.

use std::{
    collections::{BTreeSet, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use dcp::Folder;
use job::vocabulary::Welcome;
use job_types::{StoreId, codec};
use tokio::task::JoinSet;
use transport::control::{Control, Fingerprint, JoinError, JoinToken};

use super::{admission::Admission, knocking::Knocking, member::ONLY_IF_STRANDED};
use crate::{
    agent::{
        ending::Error,
        folder::{ledger, pulse, storage::SharedFolder, survivors},
        options::{
            Options,
            discovery::{self, resolve},
        },
    },
    clock,
    control_group::Founding,
};

/// The time between two requests. Requests overlap, so a dead node delays the next only this long.
pub(super) const STAGGER: Duration = Duration::from_millis(100);

pub(super) struct Joiner<'a> {
    pub(super) options: &'a Options,
    pub(super) endpoint: &'a Control,
    pub(super) folder: &'a Folder,
    /// Keeps the latest reason why this node is not admitted yet, to tell the user.
    pub(super) knocking: &'a Knocking,
    pub(super) store: StoreId,
    pub(super) tokens: &'a [JoinToken],
    /// Join only the survivors of a lost quorum, and no job that is training.
    pub(super) only_survivors: bool,
}

impl Joiner<'_> {
    /// Asks until a member admits this node, or a node that the user listed refuses it.
    pub(super) async fn join(&self) -> Result<Admission, Error> {
        let Self { options, knocking, store, .. } = *self;
        let mut discover_at = clock::now() + discovery::PAUSE;
        let mut listed = options.join.clone();
        let (mut queue, mut pending) = (VecDeque::new(), BTreeSet::new());
        let mut requests = JoinSet::new();
        let mut refused_since = None;
        // The folder may be a copy, whose addresses belong to the original's job. A changing
        // heartbeat proves that it is not. Until then, requests there carry `ONLY_IF_STRANDED`.
        // Heartbeats are `pulse`, from the leader, and `survivors`, from nodes without a quorum.
        let mut is_original = false;
        let first_heartbeat = pulse::read(self.folder);
        let first_survivors = survivors::read(self.folder);
        let (mut next_round, mut known_pins) = (Duration::ZERO, Vec::new());
        let mut ticks = tokio::time::interval(STAGGER);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let answer = tokio::select! {
                Some(answer) = requests.join_next() => Some(answer.map_err(Error::control)?),
                _ = ticks.tick() => None,
            };
            let Some((request, is_listed, sent, answer)) = answer else {
                if clock::now() >= discover_at {
                    self.discover(&mut listed).await;
                    discover_at = clock::now() + discovery::PAUSE;
                }
                if queue.is_empty() && clock::now() >= next_round {
                    is_original = self.folder.is_bucket()
                        || survivors::read(self.folder) != first_survivors
                        || (!self.only_survivors && pulse::read(self.folder) != first_heartbeat);
                    queue = self.targets(&listed).await;
                    known_pins = ledger::pins(self.folder);
                    next_round = clock::now() + pulse::paced(self.folder, Duration::ZERO);
                }
                let mut next = std::iter::from_fn(|| queue.pop_front());
                if let Some((request, is_listed)) = next.find(|(next, _)| pending.insert(*next)) {
                    let (address, token_index) = request;
                    let token = self.token(token_index, is_listed, &known_pins);
                    let (endpoint, node) = (self.endpoint.clone(), options.node.clone());
                    let (limit, sent) = (options.timeouts.join, clock::now());
                    let payload = if is_listed || is_original { &[] } else { ONLY_IF_STRANDED };
                    requests.spawn(async move {
                        let answer =
                            endpoint.join(address, &token, node, store, payload.to_vec(), limit);
                        (request, is_listed, sent, answer.await)
                    });
                }
                continue;
            };
            pending.remove(&request);
            let error = match answer {
                Ok(joined) => {
                    let Welcome { founding, voters } =
                        codec::decode(&joined.welcome).map_err(Error::control)?;
                    let founding: Founding = codec::decode(&founding).map_err(Error::control)?;
                    return Ok(Admission { identity: joined.identity, founding, voters });
                }
                Err(_) if !is_listed && !is_original => continue,
                Err(error) => error,
            };
            let is_unavailable = matches!(
                error,
                JoinError::Unreachable { .. } | JoinError::Busy { .. } | JoinError::Timeout { .. }
            );
            // A refusal may be temporary: this node's previous process still holds its name, or a
            // member that has just started knows no token yet.
            if is_listed
                && !is_unavailable
                && clock::now() >= *refused_since.get_or_insert(sent) + options.timeouts.reform
            {
                return Err(Error::Refused(error.to_string()));
            }
            if is_listed || !is_unavailable || listed.is_empty() && !knocking.has_answer() {
                knocking.not_yet(error.to_string());
            }
        }
    }

    async fn discover(&self, listed: &mut Vec<String>) {
        let Some(script) = self.options.discovery.clone() else { return };
        match tokio::task::spawn_blocking(move || script.addresses()).await {
            Ok(Ok(hosts)) => *listed = [self.options.join.clone(), hosts].concat(),
            Ok(Err(why)) => self.knocking.not_yet(why),
            Err(error) => self.knocking.not_yet(error.to_string()),
        }
    }

    /// Each pair of an address and a token index, and whether the user listed the address. The
    /// checkpoint folder supplies further addresses, because the listed nodes may have left.
    async fn targets(&self, listed: &[String]) -> VecDeque<((SocketAddr, usize), bool)> {
        let mut addresses = Vec::new();
        for name in listed {
            let found = resolve(name).await;
            if found.is_empty() {
                self.knocking.not_yet(format!("{name} does not resolve to an address"));
            }
            addresses.extend(found.into_iter().map(|address| (address, true)));
        }
        let latest = self.folder.peers_of(&self.options.node).into_iter().take(LATEST);
        addresses.extend(latest.map(|address| (address, false)));
        let mut seen = BTreeSet::from_iter(self.endpoint.local_addr());
        seen.extend(self.options.advertise);
        addresses.retain(|(address, _)| seen.insert(*address));
        let with = |token| addresses.iter().map(move |&(to, listed)| ((to, token), listed));
        (0..self.tokens.len()).flat_map(with).collect()
    }

    /// Pins a token to the latest of `pins`, the fingerprints of the eras' certificate authorities,
    /// if it pins an earlier one, or if the address is from the folder and may be another job's.
    fn token(&self, index: usize, is_listed: bool, pins: &[Fingerprint]) -> JoinToken {
        let token = &self.tokens[index];
        let latest = pins.iter().skip_while(|pin| is_listed && Some(**pin) != token.pin()).last();
        latest.map_or_else(|| token.clone(), |pin| token.pinned(*pin))
    }
}

/// How many of the most recently started nodes are asked.
pub(super) const LATEST: usize = 32;
