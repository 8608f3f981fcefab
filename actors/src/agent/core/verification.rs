//! Verifies a checkpoint before it is restored, and before older ones are deleted (CKPT-1).
//!
//! Each node reads the files of its own ranks. The leader examines the whole checkpoint only
//! after a node has found a problem, to name the damage and quarantine it. Ranks check the files
//! that they load, so before a load the leader only makes sure that the ledger has them (LOAD-1).

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use dcp::FileDigest;
use job::{leader::Leader, state::CheckpointRecord, vocabulary::AgentMessage};
use job_types::{Generation, Step, StoreId, codec};

use super::{Context, io::Effect};
use crate::agent::folder::{checkpoints::Doubt, storage::Task};

/// The most checkpoints that are read at a time, and requests that a node queues or remembers.
const MAX_PENDING: usize = 4;

/// The leader's side: the verifications in progress.
#[derive(Debug)]
pub(super) struct Verifications {
    checks: BTreeMap<Step, Check>,
    last_id: u64,
}

#[derive(Debug)]
struct Check {
    generation: Generation,
    record: CheckpointRecord,
    /// Other nodes find the job's folder, so the folder cannot have been deleted as a whole.
    folder_exists: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The leader makes sure that the ledger has the checkpoint.
    Publishing,
    /// The nodes read their files. The unanswered `parts`, by request id, are repeated at `due`.
    Reading { parts: BTreeMap<u64, Part>, since: Duration, due: Duration },
    /// The leader reads or quarantines the whole checkpoint.
    Examining,
    /// The checkpoint seemed damaged. A later probe shows whether this node sees the job's folder.
    Confirming { since: Duration, why: String },
    /// The folder could not be read.
    Unreadable { retry_at: Duration },
}

/// The files of a checkpoint that one node reads.
#[derive(Debug)]
struct Part {
    node: StoreId,
    record: CheckpointRecord,
}

impl Verifications {
    /// Request ids contain the Raft term, so no two leaders use the same id.
    pub(super) fn new(term: u64) -> Self {
        Self { checks: BTreeMap::new(), last_id: term << 40 }
    }

    /// A checkpoint saved after a silent data `corruption` is quarantined unread (SDC-1).
    pub(super) fn start(
        &mut self,
        cx: &mut Context,
        step: Step,
        corruption: Option<String>,
        folder_exists: bool,
    ) {
        let Some(record) = cx.job.checkpoints.get(&step).cloned() else { return };
        let job = Arc::clone(&cx.job);
        let (task, state) = match corruption {
            Some(why) => (Task::Quarantine(job, step, record.clone(), why), State::Examining),
            None => (Task::EnsurePublished(job, step, record.clone()), State::Publishing),
        };
        cx.emit(Effect::Storage(task));
        self.checks
            .insert(step, Check { generation: cx.job.generation(), record, folder_exists, state });
    }

    pub(super) fn suspects_damage(&self, step: Step) -> bool {
        let state = self.checks.get(&step).map(|check| &check.state);
        matches!(state, Some(State::Examining | State::Confirming { .. }))
    }

    /// Drops outdated checks, which the planner then repeats. After a new plan, readers may be gone
    /// and their answers may be stale.
    pub(super) fn discard_stale(&mut self, cx: &Context, planner: &mut Leader) {
        let newest_over_limit = self.checks.keys().nth_back(MAX_PENDING).copied();
        self.checks.retain(|step, check| {
            let keep = match check.state {
                State::Publishing => check.generation == cx.job.generation(),
                State::Examining | State::Confirming { .. } => true,
                State::Reading { .. } => {
                    check.generation == cx.job.generation()
                        && Some(*step) > newest_over_limit
                        && cx.job.checkpoints.contains_key(step)
                }
                State::Unreadable { retry_at } => cx.now() < retry_at,
            };
            if !keep {
                planner.unread(*step);
            }
            keep
        });
    }

    pub(super) fn tick(&mut self, cx: &mut Context, planner: &mut Leader) {
        self.discard_stale(cx, planner);
        self.checks.iter_mut().for_each(|(step, check)| check.request(cx, *step));
        self.checks.retain(|step, check| {
            let State::Confirming { since, why } = &check.state else { return true };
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

    pub(super) fn on_published(
        &mut self,
        cx: &mut Context,
        planner: &mut Leader,
        step: Step,
        files: Option<Vec<u8>>,
    ) {
        let check = self.checks.get_mut(&step);
        let Some(check) = check.filter(|it| matches!(it.state, State::Publishing)) else { return };
        let files = files.as_ref().unwrap_or(&check.record.files);
        let files: Vec<FileDigest> = codec::decode(files).unwrap_or_default();
        if files.is_empty() {
            return check.examine(cx, step);
        }
        if planner.leave_to_ranks(&cx.job, step) {
            return drop(self.checks.remove(&step));
        }
        // Files and members are both in rank order. The mesh may have shrunk, so members repeat.
        let members = cx.job.plan.iter().flat_map(|plan| &plan.members);
        let mut readers =
            members.filter_map(|member| cx.job.nodes.get(&member.worker.node)).cycle();
        let mut by_node: BTreeMap<StoreId, Vec<FileDigest>> = BTreeMap::new();
        for file in files {
            let reader = readers.next().map_or(cx.me.store, |node| node.store);
            by_node.entry(reader).or_default().push(file);
        }
        let header = CheckpointRecord { files: Vec::new(), ..check.record.clone() };
        let parts = by_node.into_iter().map(|(node, files)| {
            self.last_id += 1;
            let record = CheckpointRecord { files: codec::encode(&files), ..header.clone() };
            (self.last_id, Part { node, record })
        });
        check.state = State::Reading { parts: parts.collect(), since: cx.now(), due: cx.now() };
        check.request(cx, step);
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
        for (&step, check) in &mut self.checks {
            let State::Reading { parts, .. } = &mut check.state else { continue };
            if parts.remove(&id).is_some() && !intact {
                check.examine(cx, step);
            } else if parts.is_empty() {
                self.checks.remove(&step);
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
        let Some(check) = self.checks.remove(&step) else { return };
        match result {
            Ok(()) => planner.verified(step, Ok(())),
            Err(Doubt::Damaged(why)) if check.folder_exists && !cx.is_bucket() => {
                cx.prober.request();
                let state = State::Confirming { since: cx.now(), why };
                self.checks.insert(step, Check { state, ..check });
            }
            Err(Doubt::Damaged(why)) => report_damage(cx, planner, step, why),
            Err(Doubt::Unread(why)) => {
                cx.warn_rarely(format!("checkpoint of step {step} will be read again: {why}"));
                let state = State::Unreadable { retry_at: cx.now() + cx.timeouts.suspect };
                self.checks.insert(step, Check { state, ..check });
            }
        }
    }
}

fn report_damage(cx: &mut Context, planner: &mut Leader, step: Step, why: String) {
    cx.warn(format!("checkpoint of step {step} is damaged: {why}"));
    planner.verified(step, Err(why));
}

impl Check {
    fn request(&mut self, cx: &mut Context, step: Step) {
        let State::Reading { parts, since, due } = &mut self.state else { return };
        if cx.now() < *due {
            return;
        }
        *due = cx.now() + cx.timeouts.lease;
        // LOAD-2: a node's reads may hang, so the leader reads along, part by part.
        let is_overdue = cx.since(*since) > cx.timeouts.long_phase();
        let failing = cx.job.non_writers().keys().filter_map(|name| cx.job.nodes.get(name));
        let failing = Vec::from_iter(failing.map(|node| node.store));
        let mut helper = Some(cx.me.store);
        for (id, Part { node, record }) in parts {
            let needs_help = is_overdue || failing.contains(node);
            for reader in [*node].into_iter().chain(helper.take_if(|_| needs_help)) {
                cx.send(reader, AgentMessage::Verify { id: *id, step, record: record.clone() });
            }
        }
    }

    fn examine(&mut self, cx: &mut Context, step: Step) {
        self.state = State::Examining;
        cx.emit(Effect::Storage(Task::Examine(step, self.record.clone())));
    }
}

/// Every node's side: reads the files of one request at a time.
#[derive(Debug, Default)]
pub(super) struct Verifier {
    /// The sender and the id of the request whose files are being read.
    running: Option<(StoreId, u64)>,
    queue: VecDeque<Request>,
    /// The ids of recent requests, and whether their files were intact.
    answered: VecDeque<(u64, bool)>,
}

#[derive(Debug)]
pub(super) struct Request {
    pub(super) leader: StoreId,
    pub(super) id: u64,
    pub(super) step: Step,
    pub(super) record: CheckpointRecord,
}

impl Verifier {
    pub(super) fn on_request(&mut self, cx: &mut Context, request: Request) {
        let Request { leader, id, .. } = request;
        if let Some(&(id, intact)) = self.answered.iter().find(|(known, _)| *known == id) {
            return cx.send(leader, AgentMessage::Verified { id, intact });
        }
        if self.running != Some((leader, id)) {
            // Requests that are no longer repeated sink to the back.
            self.queue.retain(|queued| queued.id != id);
            self.queue.push_front(request);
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
            && let Some(Request { leader, id, step, record }) = self.queue.pop_front()
        {
            self.running = Some((leader, id));
            cx.emit(Effect::Storage(Task::CheckFiles(step, record)));
        }
    }
}
