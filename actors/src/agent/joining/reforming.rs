//! Creates this node's store in a newer era, as its founder or by joining it (LG-3).

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, time::Duration};

use job::{
    reforming::{Begun, LOST_QUORUM},
    replicated::StateMachine,
    state::JobState,
    vocabulary::Welcome,
};
use job_types::{NodeId, codec};
use settings::timeouts::Timeouts;
use tokio::task::JoinSet;
use transport::control::{Authority, Control, Identity, JoinError, JoinToken};

use super::{home, join};
use crate::{
    agent::{
        core::{self, io::Input},
        folder::{history, ledger, new_era::NewEra},
        options::{Options, discovery},
    },
    clock,
    control_group::{Founding, Store},
};

/// Claims an era and makes this node's store in it. Blocking.
pub(crate) fn begin(
    new: &NewEra,
    folder: &dcp::Folder,
    options: &Options,
    address: SocketAddr,
) -> Result<Begun, String> {
    let authority =
        Authority::generate(new.previous.spec.job).map_err(|error| error.to_string())?;
    let ca_pin = authority.fingerprint().to_string();
    let trust = (authority.to_pem(), ca_pin.clone());
    // STORE-1: an era whose founder cannot write its store would cost the state in memory.
    let node = options.node.clone();
    let home = home::of_era(&options.node_folder(), new.era);
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let mut store = Store::open(&home).map_err(|error| text(&error))?;
    // This node's view may be behind what the last leader wrote.
    let (claimed, shared) = std::thread::scope(|scope| {
        let reader =
            std::thread::Builder::new().spawn_scoped(scope, || history::Shared::read(folder));
        let claimed = new.claim(folder, address, trust, clock::timestamp());
        (claimed, reader.ok().and_then(|reader| reader.join().ok()).unwrap_or_default())
    });
    let mut state = claimed?;
    let (known, at) = (Some(&*new.previous), new.previous.incidents.until());
    history::inherit(&mut state, known, (shared, &options.node_folder()), LOST_QUORUM, at);
    let identity = Identity::found(&authority, node, store.id()).map_err(|error| text(&error))?;
    let (founder, snapshot) = (store.id().raft_id(), StateMachine::snapshot(&state));
    store
        .found(Founding { job: state.spec.job, founder, state: snapshot })
        .map_err(|error| text(&error))?;
    identity.save(&home.join(home::IDENTITY)).map_err(|error| text(&error))?;
    Ok(Begun { era: new.era, address: address.to_string(), ca_pin })
}

/// The era of the node at `address`, if it continues `job`. Only such an era accepts the members' token.
pub(crate) async fn find(
    control: &Control,
    address: SocketAddr,
    me: &core::Identity,
    job: &JobState,
    limit: Duration,
) -> Option<Begun> {
    let token = JoinToken::of_members(&job.spec.authority);
    let joined = control.join(address, &token, me.node.clone(), me.store, Vec::new(), limit);
    let welcome: Welcome = codec::decode(&joined.await.ok()?.welcome).ok()?;
    let founding: Founding = codec::decode(&welcome.founding).ok()?;
    let next = JobState::restore(&founding.state).ok()?;
    let ca_pin = Authority::from_pem(&next.spec.authority).ok()?.fingerprint().to_string();
    let is_same =
        next.spec.job == job.spec.job && next.spec.config_digest == job.spec.config_digest;
    // An era without a history is a restart, which may have been on a copy of the folder.
    (is_same && !next.chain.is_empty()).then(|| Begun {
        era: next.era,
        address: address.to_string(),
        ca_pin,
    })
}

/// One round of asking to be let into a newer era.
pub(crate) struct Ask {
    begun: Begun,
    met: Vec<SocketAddr>,
    home: PathBuf,
    tokens: Vec<String>,
    node: NodeId,
    job: job_types::JobId,
    digest: [u8; 32],
    timeouts: Timeouts,
}

impl Ask {
    /// Asks the era's founder, which may be gone by now, and then the nodes at `met`.
    pub(crate) fn new(
        begun: Begun,
        met: Vec<SocketAddr>,
        options: &Options,
        job: &JobState,
    ) -> Self {
        Self {
            home: home::of_era(&options.node_folder(), begun.era),
            begun,
            met,
            tokens: ledger::secrets(job).into_iter().chain(options.token.clone()).collect(),
            node: options.node.clone(),
            job: job.spec.job,
            digest: options.proposal.config_digest,
            timeouts: options.timeouts,
        }
    }

    pub(crate) async fn enter(&self, control: &Control) -> Input {
        let mut refusal = None;
        match (self.ask(control, &mut refusal).await, refusal) {
            (Err(_), Some(why)) => Input::EraRefused(why),
            (result, _) => Input::EraChanged(result),
        }
    }

    /// Sets `refusal` if a member of that era does not want this node.
    async fn ask(&self, control: &Control, refusal: &mut Option<String>) -> Result<(), String> {
        fn text(error: impl std::fmt::Display) -> String {
            error.to_string()
        }
        let Begun { address, ca_pin, era } = &self.begun;
        let mut addresses = discovery::resolve(address).await;
        addresses.extend(&self.met);
        let mut store = Store::open(&self.home).map_err(text)?;
        let mut last =
            format!("the bootstrap node of era {era} has the invalid address {address:?}");
        // The requests overlap: on a spot fleet, most addresses may be silent.
        let (mut requests, mut seen) = (JoinSet::new(), BTreeSet::new());
        addresses.retain(|address| seen.insert(*address));
        for (place, address) in (0..).zip(addresses.into_iter().take(join::LATEST)) {
            for (turn, token) in (place..).zip(&self.tokens) {
                let token: JoinToken = token.parse().map_err(text)?;
                let token = ca_pin.parse().map_or_else(|_| token.clone(), |pin| token.pinned(pin));
                let control = control.clone();
                let node = self.node.clone();
                let id = store.id();
                let limit = self.timeouts.join;
                // The founder tells its peers of the era before it listens in it.
                let retry = if place == 0 { self.timeouts.connect } else { Default::default() };
                let retry_until = clock::now() + retry;
                requests.spawn(async move {
                    tokio::time::sleep(join::STAGGER * turn).await;
                    loop {
                        let answer = control
                            .join(address, &token, node.clone(), id, Vec::new(), limit)
                            .await;
                        if answer.is_ok() || clock::now() >= retry_until {
                            return (address, answer);
                        }
                        tokio::time::sleep(join::STAGGER).await;
                    }
                });
            }
        }
        let mut unanswered = Vec::new();
        while let Some(answer) = requests.join_next().await {
            let (address, joined) = answer.map_err(text)?;
            let joined = match joined {
                Ok(joined) => joined,
                Err(error) => {
                    last = error.to_string();
                    if matches!(error, JoinError::Unanswered(_)) {
                        unanswered.push(address);
                    }
                    let ignored_tokens =
                        unanswered.iter().filter(|other| **other == address).count();
                    if matches!(error, JoinError::Refused { .. })
                        || (ignored_tokens == self.tokens.len() && refusal.is_none())
                    {
                        *refusal = Some(last.clone());
                    }
                    continue;
                }
            };
            let welcome: Welcome = codec::decode(&joined.welcome).map_err(text)?;
            let founding: Founding = codec::decode(&welcome.founding).map_err(text)?;
            let state = JobState::restore(&founding.state)?;
            if (state.spec.job, state.spec.config_digest, state.era)
                != (self.job, self.digest, *era)
            {
                return Err(format!("the node at {address} belongs to another job or era"));
            }
            store.found(founding).map_err(text)?;
            home::note_founder(&self.home, &self.begun.address).map_err(text)?;
            return joined.identity.save(&self.home.join(home::IDENTITY)).map_err(text);
        }
        Err(last)
    }
}
