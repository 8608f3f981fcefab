//! What every part of the agent core reads, and where it puts its effects.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use job::{
    NodeId, StoreId, WorkerId,
    leader::Moment,
    plan::WorkerRef,
    timeouts::Timeouts,
    unstable::{
        AgentMessage, Command, JobSettings, JobState, Node, ToWorker,
        quorum::{Host, Prober},
    },
};

use super::{
    io::{Effect, RaftCall},
    notice::Notice,
    storage_errors::StorageErrors,
    writes::Writes,
};
use crate::{
    agent::folder::storage::{Task, Write, WriteError, WriteKind},
    control_group::Status,
};

const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const MAX_WARNED: usize = 32;

/// One process start of a node.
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
    pub(super) timeouts: Timeouts,
    pub(super) patience: super::patience::Patience,
    pub(super) declared: super::declared::Declared,
    pub(super) job: Arc<JobState>,
    pub(super) raft: Status,
    pub(super) links: BTreeMap<StoreId, NodeId>,
    /// Its `clock` is the job's.
    pub(super) at: Moment,
    pub(super) time: super::timekeeper::Timekeeper,
    pub(super) effects: Vec<Effect>,
    /// Messages to this agent itself, handled before the current input's effects are returned.
    pub(super) loopback: VecDeque<AgentMessage>,
    pub(super) writes: Writes,
    pub(super) write_ahead: super::write_ahead::WriteAhead,
    pub(super) prober: Prober,
    pub(super) settings: JobSettings,
    /// Set if this node has a `checkpoint.command`.
    pub(super) backlog: Option<super::backlog::Backlog>,
    pub(super) errors: StorageErrors,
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
        dcp::storage::is_url(self.settings.checkpoint_folder.as_ref())
    }

    /// Whether the job has found that this node cannot write checkpoints (STORE-2).
    pub(super) fn is_non_writer(&self) -> bool {
        self.job.non_writers().contains_key(&self.me.node)
    }

    /// The timeouts for accusing others (GRAY-2).
    pub(super) fn stretched(&self) -> Timeouts {
        self.patience.stretch(&self.timeouts)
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

    /// A timeout has been wrong, or would have been.
    pub(super) fn doubt(&mut self) {
        self.patience.doubt(&self.timeouts, self.at.now);
    }

    /// This process start, once the job has admitted it.
    pub(super) fn myself(&self) -> Option<&Node> {
        self.job.nodes.get(&self.me.node).filter(|node| node.boot == self.me.boot)
    }

    pub(super) fn worker_ref(&self, worker: WorkerId) -> Option<WorkerRef> {
        Some(WorkerRef {
            node: self.me.node.clone(),
            incarnation: self.myself()?.incarnation,
            worker,
        })
    }

    pub(super) fn emit(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(super) fn warn(&mut self, line: impl Into<String>) {
        self.emit(Effect::Notice(Notice::Warning(line.into())));
    }

    pub(super) fn warn_unsaved(&mut self, line: String) {
        self.emit(Effect::Notice(Notice::Unsaved(line)));
    }

    /// For what is retried: the same line comes at most once a minute.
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

    pub(super) fn write(&mut self, write: Write) {
        if let Some(write) = self.writes.push(write) {
            self.emit(Effect::Storage(Task::Write(write)));
        }
    }

    /// Records in the ledger whatever the job has committed.
    pub(super) fn publish(&mut self) {
        self.write(Write::Publish(Arc::clone(&self.job)));
    }

    pub(super) fn on_written(&mut self, kind: WriteKind, result: Result<(), WriteError>) {
        self.writes.unrecorded.take_if(|_| kind == WriteKind::Publish);
        match result {
            Ok(()) => {}
            Err(WriteError::Other(why)) => self.warn_rarely(why),
            Err(WriteError::Unrecorded(why)) => {
                let newest = self.job.checkpoints.keys().next_back().copied().unwrap_or_default();
                self.on_save_error(newest, format!("{why}; retrying"));
                self.writes.unrecorded = Some(why);
            }
        }
        if let Some(next) = self.writes.finish(kind) {
            self.write(next);
        }
    }
}
