//! The state that all parts of the agent core share, as `cx`, and the queue of their effects.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use job::{
    leader::Moment,
    plan::WorkerRef,
    quorum::{Host, prober::Prober},
    state::{JobState, Node},
    vocabulary::{AgentMessage, Command, ToWorker},
};
use job_types::{NodeId, Step, StoreId, WorkerId};
use settings::{Config, timeouts::Timeouts};

use super::{
    io::{Effect, RaftCall},
    notice::Notice,
    storage_errors::StorageErrors,
    writes::Writes,
};
use crate::control_group::Status;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const MAX_WARNED: usize = 32;

/// Identifies one run of an agent. A restart keeps `node` and `store`, and changes `boot`.
#[derive(Clone, Debug)]
pub struct Identity {
    pub node: NodeId,
    pub store: StoreId,
    pub boot: u64,
    pub address: SocketAddr,
    pub slots: u32,
    pub pid: u32,
}

pub(super) struct Context {
    pub(super) me: Identity,
    /// The configured timeouts, most of which derive from the failure `budget`. `reform` is the
    /// silence after which quorum recovery may begin, and `long_phase()` is ten step timeouts.
    pub(super) timeouts: Timeouts,
    pub(super) timeout_scale: super::timeout_scale::TimeoutScale,
    pub(super) declared_dead: super::declared_dead::DeclaredDead,
    /// The newest committed state.
    pub(super) job: Arc<JobState>,
    pub(super) raft: Status,
    /// The peers to which this agent has a control connection.
    pub(super) links: BTreeMap<StoreId, NodeId>,
    /// The time of the current input: `now` is monotonic, and `clock` is the job's wall time.
    pub(super) at: Moment,
    pub(super) time: super::timekeeper::Timekeeper,
    pub(super) effects: Vec<Effect>,
    /// Messages to this agent itself, handled before the current input's effects are returned.
    pub(super) loopback: VecDeque<AgentMessage>,
    pub(super) writes: Writes,
    pub(super) write_ahead: super::write_ahead::WriteAhead,
    pub(super) prober: Prober,
    pub(super) settings: Config,
    /// Set if this node has a `checkpoint.command`.
    pub(super) backlog: Option<super::backlog::Backlog>,
    pub(super) errors: StorageErrors,
    /// Why a node of another release was last refused, and the job's `incarnations` at that time.
    pub(super) other_release: Option<(u64, String)>,
    /// Recent lines of [`Self::warn_rarely`], and when they were printed.
    pub(super) warned: VecDeque<(String, Duration)>,
}

impl Context {
    pub(super) fn now(&self) -> Duration {
        self.at.now
    }

    pub(super) fn since(&self, earlier: Duration) -> Duration {
        self.at.now.saturating_sub(earlier)
    }

    pub(super) fn is_bucket(&self) -> bool {
        dcp::storage::is_url(self.settings.checkpoint.folder.as_ref())
    }

    /// Whether the job has found that this node cannot write checkpoints (STORE-2).
    pub(super) fn is_non_writer(&self) -> bool {
        self.job.non_writers().contains_key(&self.me.node)
    }

    /// The timeouts for suspecting others, which are longer after false alarms (GRAY-2).
    pub(super) fn stretched(&self) -> Timeouts {
        self.timeout_scale.stretch(&self.timeouts)
    }

    /// What the quorum's state machine reads.
    pub(super) fn host(&self) -> Host<'_> {
        Host {
            now: self.now(),
            name: &self.me.node,
            boot: self.me.boot,
            job: &self.job,
            stretched: self.stretched(),
            prober: &self.prober,
            is_bucket: self.is_bucket(),
        }
    }

    /// Stretches the timeouts, because one has blamed a live process, or would have.
    pub(super) fn on_false_alarm(&mut self) {
        self.timeout_scale.on_false_alarm(&self.timeouts, self.at.now);
    }

    /// The job's entry for this node, once the job has admitted this process.
    pub(super) fn myself(&self) -> Option<&Node> {
        self.job.nodes.get(&self.me.node).filter(|node| node.boot == self.me.boot)
    }

    pub(super) fn newest_checkpoint(&self) -> Step {
        self.job.checkpoints.keys().next_back().copied().unwrap_or_default()
    }

    pub(super) fn worker_ref(&self, worker: WorkerId) -> Option<WorkerRef> {
        let incarnation = self.myself()?.incarnation;
        Some(WorkerRef { node: self.me.node.clone(), incarnation, worker })
    }

    pub(super) fn emit(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(super) fn warn(&mut self, line: impl Into<String>) {
        self.emit(Effect::Notice(Notice::Warning(line.into())));
    }

    /// Records something in this node's events that is not in the replicated log.
    pub(super) fn observe(&mut self, kind: &'static str, what: &impl serde::Serialize) {
        self.emit(Effect::Record(super::io::Record::Observed(kind, serde_json::json!(what))));
    }

    /// Warns of a failure that is retried. The same line is printed at most once a minute.
    pub(super) fn warn_rarely(&mut self, line: String) {
        let now = self.now();
        self.warned.retain(|(_, at)| now < *at + WARNING_INTERVAL);
        if self.warned.iter().all(|(warned, _)| *warned != line) {
            self.warned.push_front((line.clone(), now));
            self.warned.truncate(MAX_WARNED);
            self.warn(line);
        }
    }

    pub(super) fn send(&mut self, to: StoreId, message: impl Into<AgentMessage>) {
        let message = message.into();
        match to == self.me.store {
            true => self.loopback.push_back(message),
            false => self.emit(Effect::Send(to, message)),
        }
    }

    pub(super) fn tell(&mut self, worker: WorkerId, message: ToWorker) {
        self.emit(Effect::Tell(worker, message));
    }

    /// The leader, if it is this agent or linked to it.
    pub(super) fn leader(&self) -> Option<StoreId> {
        let mut stores = [&self.me.store].into_iter().chain(self.links.keys());
        stores.find(|store| Some(store.raft_id()) == self.raft.leader).copied()
    }

    pub(super) fn send_to_leader(&mut self, message: impl Into<AgentMessage>) {
        if let Some(leader) = self.leader() {
            self.send(leader, message);
        }
    }

    pub(super) fn broadcast(&mut self, message: impl Into<AgentMessage>) {
        let message = message.into();
        let sends = self.links.keys().map(|peer| Effect::Send(*peer, message.clone()));
        self.effects.extend(sends);
    }

    pub(super) fn propose(&mut self, command: Command) {
        self.emit(Effect::Raft(RaftCall::Propose(self.job.pack(vec![command]))));
    }
}
