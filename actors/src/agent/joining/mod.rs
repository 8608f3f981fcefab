//! How a node gets into a job. [`enter`] shows the whole sequence.
//!
//! It calls these modules, in this order, and none of them calls back:
//!
//! - `checkpoint_folder` opens the folder that the nodes share
//! - `home` opens this node's Raft store
//! - `endpoint` opens its ports
//! - `route` decides between its store, joining (`join`) and beginning an era (`found`)
//! - `member` starts its member of the control group, which then admits others
//!
//! After a lost quorum, a running agent first makes its store in the next era with `reforming`,
//! and then enters again.

mod admission;
mod checkpoint_folder;
pub(crate) mod endpoint;
mod found;
pub(crate) mod founder_lock;
pub(crate) mod home;
mod join;
mod knocking;
pub(crate) mod member;
pub(crate) mod policy;
pub(crate) mod reforming;
mod route;

use std::{fs, net::SocketAddr, ops::ControlFlow, sync::Arc};

use tokio::sync::mpsc;

use super::{
    core::notice::Notice,
    ending::{Error, Outcome},
    options::Options,
};
use endpoint::Endpoint;
use home::Home;
use member::Member;
use policy::Policy;
use route::{Arrival, Route};

/// Why a node enters.
pub(crate) enum Occasion {
    /// The agent's process has started.
    Start,
    /// The node has made a Raft store in a newer era. Its workers hold state, so it keeps this open
    /// checkpoint folder, even if the storage is failing now.
    NewEra(Arc<dcp::Folder>),
    /// The job has failed and restarts by itself.
    Retry,
}

impl Occasion {
    pub(crate) fn is_new_era(&self) -> bool {
        matches!(self, Self::NewEra(_))
    }
}

/// A node that is a member of a control group.
pub(crate) struct Entered {
    pub(crate) member: Member,
    pub(crate) endpoint: Endpoint,
    pub(crate) checkpoints: Arc<dcp::Folder>,
    /// The hosts to dial until the members' addresses are known.
    pub(crate) seeds: Vec<String>,
    /// Where the voters listen, according to the node that admitted this one.
    pub(crate) voters: Vec<SocketAddr>,
    /// See [`Policy::may_resume`].
    pub(crate) may_resume: bool,
    /// See [`Policy::validation_work`].
    pub(crate) validation_work: f64,
}

/// Makes this node a member of its job's control group, or breaks with the agent's outcome.
pub(crate) async fn enter(
    options: &Options,
    policy: &dyn Policy,
    occasion: &Occasion,
    notices: &mpsc::Sender<Notice>,
) -> Result<ControlFlow<Outcome, Entered>, Error> {
    let node_folder = options.node_folder();
    fs::create_dir_all(&node_folder).map_err(Error::file("cannot create", &node_folder))?;
    let checkpoints = match occasion {
        Occasion::NewEra(checkpoints) => Arc::clone(checkpoints),
        _ => match checkpoint_folder::open(&options.checkpoint_folder, notices)? {
            Some(checkpoints) => Arc::new(checkpoints),
            None => return Ok(ControlFlow::Break(Outcome::Left)), // The storage has an outage.
        },
    };
    // Checkpoints that were verified earlier may be damaged by now, so forget those results.
    checkpoints.forget();

    let mut home = Home::open(&node_folder, &options.node)?;
    let was_member = home.is_member();
    // A founder takes the founder lock and copies the initial checkpoint before the ports open,
    // because that may take longer than joining nodes wait.
    let prepared =
        if was_member { None } else { found::prepare(options, &checkpoints, notices).await? };
    let is_reopening = !matches!(occasion, Occasion::Start);
    let endpoint = Endpoint::open(options, is_reopening).await?;

    let stored = if occasion.is_new_era() { None } else { home.stored_job()? };
    let arrival = Arrival {
        options,
        policy,
        notices,
        endpoint: &endpoint,
        folder: &checkpoints,
        stored: stored.as_ref(),
    };
    let route = match &stored {
        Some(stored) => arrival.of_member(stored, &node_folder, &mut home.store).await?,
        None if was_member => Route::Stored,
        None => arrival.of_newcomer(home.store.id(), prepared).await?,
    };
    let is_founder = matches!(route, Route::Founded(_)) || was_member && options.join.is_empty();
    let voters = match route {
        Route::Ended(outcome) => return Ok(ControlFlow::Break(outcome)),
        Route::Stored => Vec::new(),
        Route::Joined(admission) | Route::Founded(admission) => {
            let job = admission.job()?;
            policy.check_entry().map_err(Error::Refused)?;
            policy::check_configuration(options, policy, &job)?;
            home.accept(admission.identity, admission.founding)?;
            admission.voters
        }
    };

    let seeds = options.join.iter().cloned().chain(home.founder()).collect();
    let started = member::start(home, &endpoint.control, &options.timeouts)?;
    let state = started.job();
    policy::check_configuration(options, policy, &state)?; // This also covers `Route::Stored`.
    endpoint.record_address(&options.node, &checkpoints, notices, occasion.is_new_era());
    let (member, token) = started.open_gate(&endpoint.control, &state, node_folder)?;

    let validation_work = policy.validation_work(&state.spec.config);
    let _ = notices.try_send(match is_founder {
        true => Notice::Founded { address: endpoint.address, token, state },
        false => Notice::Joined { state },
    });
    let may_resume = policy.may_resume();
    Ok(ControlFlow::Continue(Entered {
        member,
        endpoint,
        checkpoints,
        seeds,
        voters,
        may_resume,
        validation_work,
    }))
}
