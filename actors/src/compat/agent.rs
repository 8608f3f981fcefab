//! The API of published releases for running and querying an agent. It converts between their
//! frozen (*released*) types and the current internal (*live*) ones.

use std::{net::SocketAddr, path::Path, pin::pin, sync::Arc};

use dcp::folder::Commit;
use job::{
    Era, NodeId,
    command::Event,
    failure::FailureKind,
    map_variants,
    plan::Timestamp,
    report::Progress,
    state::{JobState, hex},
    unstable::JobState as LiveState,
};
use serde::{Deserialize, Serialize};

use crate::{
    agent::{
        AdminError, Error, Options, Outcome, Response, TokenRequest, Wish, WorkerStatus,
        ledger::next_era,
        remote::Client,
        restart::{Policy, Previous, Revision},
    },
    unstable::{self, EntryPolicy, Notice as LiveNotice, admin::Request as LiveRequest},
};

/// An admin request to an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub enum Request {
    /// Asks for the agent's [`Status`].
    Status,
    /// A node is to leave without losing a step.
    Drain {
        /// Its name.
        node: NodeId,
    },
    /// Save and stop the whole job.
    Stop,
    /// Manages join tokens.
    Token(TokenRequest),
}

impl From<Request> for LiveRequest {
    fn from(request: Request) -> Self {
        map_variants!(request, Request => LiveRequest, [Status, Drain { node }, Stop, Token(token)])
    }
}

/// Asks the agent of the node whose folder this is.
pub async fn request(folder: &Path, request: &Request) -> Result<Response, AdminError> {
    unstable::admin::request(folder, &request.clone().into()).await
}

/// The job as one node sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The answering node.
    pub node: NodeId,
    /// The agent's process ID.
    pub pid: u32,
    /// The node that leads, if one is known.
    pub leader: Option<NodeId>,
    /// Voters of the control group by node, as far as known.
    pub voters: Vec<String>,
    /// Microseconds until this node's lease ends; negative when it has.
    pub lease_micros: i64,
    /// What the leading node waits for.
    pub waiting: Option<String>,
    /// The newest step of each worker of this node: slot, process, rank, step.
    pub workers: Vec<WorkerStatus>,
    /// The replicated state, without its secrets.
    pub job: JobState,
    /// What this node's workers know about redundancy and slow ranks.
    #[serde(default)]
    pub health: job::health::NodeHealth,
}

/// A message for the user's console.
#[derive(Clone, Debug)]
pub enum Notice {
    /// This node has created the job, and accepts joining nodes.
    Founded {
        /// Where this node listens.
        address: SocketAddr,
        /// The join token, with the authority's fingerprint.
        token: String,
        /// The job.
        state: Arc<JobState>,
    },
    /// This node is a member of a running job.
    Joined {
        /// The job.
        state: Arc<JobState>,
    },
    /// A step of rank 0 on this node.
    Stepped {
        /// The step.
        progress: Progress,
        /// The job.
        state: Arc<JobState>,
    },
    /// A validation of rank 0 on this node.
    Validated {
        /// After this step.
        step: job::Step,
        /// Mean loss.
        loss: f64,
    },
    /// An event that Raft has committed.
    Event {
        /// The event.
        event: Event,
        /// The job after it.
        state: Arc<JobState>,
        /// Whether this node speaks for the group now: it leads, and is not replaying its log.
        leads: bool,
    },
    /// What a leading node waits for, when that changes.
    Waiting(String),
    /// A problem on this node that is not fatal.
    Warning(String),
}

/// How an agent ended.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Why.
    pub outcome: Outcome,
    /// The last known state of the job, if it was ever known.
    pub state: Option<Arc<JobState>>,
    /// Whether this node prints the job's summary: it was the leader, or had rank 0.
    pub speaks: bool,
}

/// [`Ended`], with the fields that later releases have added.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ending {
    /// How the agent ended.
    pub ended: Ended,
    /// The kind of the cause of an [`Outcome::Fenced`], [`Outcome::Refused`] or [`Outcome::Failed`].
    pub kind: FailureKind,
}

impl From<unstable::Ended> for Ended {
    fn from(unstable::Ended { outcome, state, speaks }: unstable::Ended) -> Self {
        Self { outcome, state: state.as_deref().map(released_state), speaks }
    }
}

pub(super) fn live_state(state: &JobState) -> Arc<LiveState> {
    Arc::new(state.into())
}

pub(super) fn released_state(state: &LiveState) -> Arc<JobState> {
    Arc::new(state.to_released())
}

/// The first state of a new era, which inherits what the nodes had agreed on in `old`.
#[must_use]
pub fn succeed(
    old: &JobState,
    era: Era,
    authority: String,
    checkpoints: Vec<Commit>,
    at: Timestamp,
) -> JobState {
    next_era(&old.into(), era, authority, checkpoints, at).to_released()
}

pub(super) fn released(notice: LiveNotice) -> Option<Notice> {
    Some(job::map_variants!(notice, LiveNotice => Notice,
        [Validated { step, loss }, Waiting(line), Warning(line)]
        LiveNotice::Unsaved(line) => Notice::Warning(line),
        LiveNotice::Founded { address, token, state } =>
            Notice::Founded { address, token, state: released_state(&state) },
        LiveNotice::Joined { state } => Notice::Joined { state: released_state(&state) },
        LiveNotice::Stepped { progress, state, .. } =>
            Notice::Stepped { progress, state: released_state(&state) },
        LiveNotice::Event { event, state, leads } =>
            Notice::Event { event: event.try_into().ok()?, state: released_state(&state), leads },
        _ => return None,
    ))
}

impl Client {
    /// Like [`request`]. Fails if the agent does not answer.
    pub async fn request(&self, request: &Request) -> Result<Response, String> {
        self.ask(&request.clone().into()).await
    }
}

/// The policy of [`run`]: it compares digests only.
struct SameDigest(Options);

impl Policy for SameDigest {
    fn dataset(&self, _: &str) -> Option<String> {
        None
    }

    fn differs(&self, _: &Previous) -> bool {
        false
    }

    fn revise(&self, job: &Previous) -> Result<Revision, String> {
        let proposal = self.0.proposal.clone();
        if job.config_digest != hex(&proposal.config_digest) {
            return Err((self.0.difference)(&proposal.config, &job.config));
        }
        if !job.is_member && !self.0.reforms {
            return Err("this node is not a member, and `Options::reforms` is not set".into());
        }
        Ok(Revision { proposal, changes: Vec::new() })
    }

    fn retries(&self, _: &JobState) -> bool {
        false
    }
}

/// Adapts a [`Policy`] to [`EntryPolicy`], with that trait's default methods.
struct Released<'a>(&'a dyn Policy);

impl EntryPolicy for Released<'_> {}

impl Policy for Released<'_> {
    fn dataset(&self, config: &str) -> Option<String> {
        self.0.dataset(config)
    }

    fn differs(&self, job: &Previous) -> bool {
        self.0.differs(job)
    }

    fn revise(&self, job: &Previous) -> Result<Revision, String> {
        self.0.revise(job)
    }

    fn retries(&self, job: &JobState) -> bool {
        self.0.retries(job)
    }

    fn stopped_early(&self, job: &Previous) -> bool {
        self.0.stopped_early(job)
    }

    fn ignored(&self, job: &Previous) -> Option<String> {
        self.0.ignored(job)
    }
}

/// Runs an agent to its end. `wishes` carries stop requests, such as signals. `notices` carries
/// messages for the user, which are dropped if the receiver does not keep up.
/// Fails if the agent cannot start, with one line that says what to do.
pub async fn run(
    options: Options,
    wishes: tokio::sync::mpsc::Receiver<Wish>,
    notices: tokio::sync::mpsc::Sender<Notice>,
) -> Result<Ended, Error> {
    let policy = SameDigest(options.clone());
    run_with(options, &policy, wishes, notices).await
}

/// [`run`], with a policy for the settings of a job that is restarted.
pub async fn run_with(
    options: Options,
    policy: &dyn Policy,
    wishes: tokio::sync::mpsc::Receiver<Wish>,
    notices: tokio::sync::mpsc::Sender<Notice>,
) -> Result<Ended, Error> {
    serve(options, policy, wishes, notices).await.map(|ending| ending.ended)
}

/// [`run_with`], which also returns the kind of a failure.
pub async fn serve(
    options: Options,
    policy: &dyn Policy,
    wishes: tokio::sync::mpsc::Receiver<Wish>,
    notices: tokio::sync::mpsc::Sender<Notice>,
) -> Result<Ending, Error> {
    let (sender, mut live) = tokio::sync::mpsc::channel(notices.max_capacity());
    let forward = |notice| {
        if let Some(notice) = released(notice) {
            let _ = notices.try_send(notice);
        }
    };
    let policy = Released(policy);
    let mut agent = pin!(unstable::serve(options, &policy, wishes, sender, None));
    let ending = loop {
        tokio::select! {
            ending = &mut agent => break ending,
            Some(notice) = live.recv() => forward(notice),
        }
    };
    std::iter::from_fn(|| live.try_recv().ok()).for_each(forward);
    ending.map(|ending| Ending { ended: ending.ended.into(), kind: ending.kind })
}
