//! Verifies a checkpoint before it is restored, and before older ones are deleted (CKPT-1).
//!
//! Each node reads the files of its own ranks. The leader examines the whole checkpoint only
//! after a node has found a problem, to name the damage and quarantine it.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use dcp::FileDigest;
use job::{
    Generation, Step, StoreId, codec,
    state::CheckpointRecord,
    unstable::{AgentMessage, Leader},
};

use super::{Context, io::Effect};
use crate::agent::folder::{checkpoints::Doubt, storage::Task};

/// Checkpoints that are verified at a time, and requests that a node queues or remembers.
const MAX_PENDING: usize = 4;

/// The leader's side.
#[derive(Debug)]
pub(super) struct Verifications {
    rounds: BTreeMap<Step, Round>,
    last_id: u64,
}

#[derive(Debug)]
struct Round {
    generation: Generation,
    record: CheckpointRecord,
    /// Other nodes find the job's folder, so it cannot have been deleted as a whole.
    folder_exists: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    Publishing,
    /// The unanswered requests by id, when they were first sent, and when to repeat them.
    Reading {
        parts: BTreeMap<u64, (StoreId, CheckpointRecord)>,
        since: Duration,
        due: Duration,
    },
    Examining,
    /// It seemed damaged at this time. A later probe shows whether that was in the job's folder.
    Confirming(Duration, String),
    /// The folder could not be read. The planner may ask again at this time.
    Unreadable(Duration),
}

impl Verifications {
    /// Request ids contain the Raft term, so no two leaders use the same.
    pub(super) fn new(term: u64) -> Self {
        Self { rounds: BTreeMap::new(), last_id: term << 40 }
    }

    /// A checkpoint with a `taint` is quarantined without being read (SDC-1).
    pub(super) fn start(
        &mut self,
        cx: &mut Context,
        step: Step,
        taint: Option<String>,
        folder_exists: bool,
    ) {
        let Some(record) = cx.job.checkpoints.get(&step).cloned() else { return };
        let job = Arc::clone(&cx.job);
        let (task, state) = match taint {
            Some(why) => (Task::Quarantine(job, step, record.clone(), why), State::Examining),
            None => (Task::EnsurePublished(job, step, record.clone()), State::Publishing),
        };
        cx.emit(Effect::Storage(task));
        self.rounds
            .insert(step, Round { generation: cx.job.generation(), record, folder_exists, state });
    }

    /// After a new plan the readers may be gone, and what they read may be damaged by now.
    pub(super) fn discard_stale(&mut self, cx: &Context, planner: &mut Leader) {
        let oldest = self.rounds.keys().nth_back(MAX_PENDING).copied();
        self.rounds.retain(|step, round| {
            let keep = match round.state {
                State::Publishing | State::Examining | State::Confirming(..) => true,
                State::Reading { .. } => {
                    round.generation == cx.job.generation()
                        && Some(*step) > oldest
                        && cx.job.checkpoints.contains_key(step)
                }
                State::Unreadable(retry) => cx.now() < retry,
            };
            if !keep {
                planner.unread(*step);
            }
            keep
        });
    }

    pub(super) fn tick(&mut self, cx: &mut Context, planner: &mut Leader) {
        self.discard_stale(cx, planner);
        self.rounds.iter_mut().for_each(|(step, round)| round.request(cx, *step));
        self.rounds.retain(|step, round| {
            let State::Confirming(since, why) = &round.state else { return true };
            if !cx.prober.has_probed_since(*since) {
                return true;
            }
            if cx.prober.works() {
                report_damage(cx, planner, *step, why.clone());
            } else {
                planner.unread(*step);
            }
            false
        });
    }

    pub(super) fn on_published(&mut self, cx: &mut Context, step: Step, files: Option<Vec<u8>>) {
        let Some(round) = self.rounds.get_mut(&step) else { return };
        let files = files.as_ref().unwrap_or(&round.record.files);
        let files: Vec<FileDigest> = codec::decode(files).unwrap_or_default();
        if files.is_empty() {
            return round.examine(cx, step);
        }
        // The files are listed in rank order.
        let members = cx.job.plan.iter().flat_map(|plan| &plan.members);
        let mut readers =
            members.filter_map(|member| cx.job.nodes.get(&member.worker.node)).cycle();
        let mut by_node: BTreeMap<StoreId, Vec<FileDigest>> = BTreeMap::new();
        for file in files {
            by_node
                .entry(readers.next().map_or(cx.me.store, |node| node.store))
                .or_default()
                .push(file);
        }
        let header = CheckpointRecord { files: Vec::new(), ..round.record.clone() };
        let parts = by_node.into_iter().map(|(node, files)| {
            self.last_id += 1;
            (
                self.last_id,
                (node, CheckpointRecord { files: codec::encode(&files), ..header.clone() }),
            )
        });
        round.generation = cx.job.generation();
        round.state = State::Reading { parts: parts.collect(), since: cx.now(), due: cx.now() };
        round.request(cx, step);
    }

    /// Returns whether a checkpoint is verified now.
    pub(super) fn on_answer(
        &mut self,
        cx: &mut Context,
        planner: &mut Leader,
        id: u64,
        intact: bool,
    ) -> bool {
        self.discard_stale(cx, planner);
        for (&step, round) in &mut self.rounds {
            let State::Reading { parts, .. } = &mut round.state else { continue };
            if parts.remove(&id).is_some() && !intact {
                round.examine(cx, step);
            } else if parts.is_empty() {
                self.rounds.remove(&step);
                planner.verified(step, Ok(()));
                return true;
            }
        }
        false
    }

    pub(super) fn on_examined(
        &mut self,
        cx: &mut Context,
        planner: &mut Leader,
        step: Step,
        result: Result<(), Doubt>,
    ) {
        let Some(round) = self.rounds.remove(&step) else { return };
        match result {
            Ok(()) => planner.verified(step, Ok(())),
            Err(Doubt::Damaged(why)) if round.folder_exists && !cx.is_bucket() => {
                cx.prober.request();
                self.rounds
                    .insert(step, Round { state: State::Confirming(cx.now(), why), ..round });
            }
            Err(Doubt::Damaged(why)) => report_damage(cx, planner, step, why),
            Err(Doubt::Unread(why)) => {
                cx.warn_rarely(format!("checkpoint of step {step} will be read again: {why}"));
                let state = State::Unreadable(cx.now() + cx.timeouts.suspect);
                self.rounds.insert(step, Round { state, ..round });
            }
        }
    }
}

fn report_damage(cx: &mut Context, planner: &mut Leader, step: Step, why: String) {
    cx.warn(format!("checkpoint of step {step} is damaged: {why}"));
    planner.verified(step, Err(why));
}

impl Round {
    fn request(&mut self, cx: &mut Context, step: Step) {
        let State::Reading { parts, since, due } = &mut self.state else { return };
        if cx.now() < *due {
            return;
        }
        *due = cx.now() + cx.timeouts.lease;
        // A node's mount may hang, so after a long wait the leader reads along, part by part.
        let mut helper = Some(cx.me.store).filter(|_| cx.since(*since) > cx.timeouts.long_phase());
        for (id, (node, record)) in parts {
            for reader in [*node].into_iter().chain(helper.take()) {
                cx.send(reader, AgentMessage::Verify { id: *id, step, record: record.clone() });
            }
        }
    }

    fn examine(&mut self, cx: &mut Context, step: Step) {
        self.state = State::Examining;
        cx.emit(Effect::Storage(Task::Examine(step, self.record.clone())));
    }
}

/// Every node's side. It reads for one request at a time.
#[derive(Debug, Default)]
pub(super) struct Verifier {
    running: Option<(StoreId, u64)>,
    queue: VecDeque<(StoreId, u64, Step, CheckpointRecord)>,
    answered: VecDeque<(u64, bool)>,
}

impl Verifier {
    pub(super) fn on_request(
        &mut self,
        cx: &mut Context,
        leader: StoreId,
        id: u64,
        step: Step,
        record: CheckpointRecord,
    ) {
        if let Some(&(id, intact)) = self.answered.iter().find(|(known, _)| *known == id) {
            return cx.send(leader, AgentMessage::Verified { id, intact });
        }
        if self.running != Some((leader, id)) {
            // Requests that are no longer repeated sink to the back.
            self.queue.retain(|(_, queued, ..)| *queued != id);
            self.queue.push_front((leader, id, step, record));
            self.queue.truncate(MAX_PENDING);
            self.run_next(cx);
        }
    }

    pub(super) fn on_checked(&mut self, cx: &mut Context, intact: bool) {
        let Some((leader, id)) = self.running.take() else { return };
        cx.send(leader, AgentMessage::Verified { id, intact });
        self.answered.push_front((id, intact));
        self.answered.truncate(MAX_PENDING);
        self.run_next(cx);
    }

    fn run_next(&mut self, cx: &mut Context) {
        if self.running.is_none()
            && let Some((leader, id, step, record)) = self.queue.pop_front()
        {
            self.running = Some((leader, id));
            cx.emit(Effect::Storage(Task::CheckFiles(step, record)));
        }
    }
}
