//! Applies a committed Raft command to the job's state, by passing it to its handler.

use job_types::Incarnation;

use super::{CheckpointRecord, Standing};
use crate::{
    state::{Arithmetic, JobState, Node},
    vocabulary::{Command, Event},
};

impl JobState {
    /// Applies a command. Returns its events, which may be none, or `None` if the command does not
    /// fit the state and changed nothing. Handlers return the same.
    pub fn execute(&mut self, command: Command) -> Option<Vec<Event>> {
        match command {
            Command::Admit { node, store, boot, address, slots, pid, at } => {
                let record = Node {
                    store,
                    incarnation: Incarnation(self.incarnations + 1),
                    boot,
                    address,
                    slots,
                    pid,
                    standing: Standing::Active,
                    arithmetic: Arithmetic::Matches,
                    held_back: false,
                    removal: None,
                    preempted: None,
                };
                self.admit(node, record, at)
            }
            Command::Evict { node, incarnation, cause, at, kind } => {
                self.evict(node, incarnation, kind, cause, at)
            }
            Command::Refuse { node, incarnation, cause, at, kind } => {
                self.refuse(node, incarnation, kind, cause, at)
            }
            Command::Tolerate { node, incarnation, cause, at } => {
                self.tolerate(node, incarnation, cause, at)
            }
            Command::HoldBack { node, incarnation, stays, pause_micros, at } => {
                self.hold_back(node, incarnation, stays, pause_micros, at)
            }
            Command::Leave { node, incarnation, at } => self.leave(node, incarnation, at),
            Command::RecordPreemption { node, incarnation, at } => {
                self.record_preemption(node, incarnation, at)
            }
            Command::RecordDigests { digests, at } => self.record_digests(digests, at),
            Command::SetReforming(reforming) => self.set_reforming(reforming),
            Command::ChangeTokens(change) => self.change_tokens(change),
            Command::ChangeHost(node, change) => self.change_host(node, change),
            Command::RecordWorkerError(error) => self.record_worker_failure(&error).then(Vec::new),
            Command::SetNonWriters(nodes) => self.set_non_writers(nodes).then(Vec::new),
            Command::Adopt(offer) => self.adopt(offer).then(Vec::new),
            Command::Plan(plan) => self.plan(plan),
            Command::Seal(seal) => self.seal(seal),
            Command::Resume { generation, step, timing, at } => {
                self.resume(generation, step, timing, at)
            }
            Command::LossRise(rise) => self.set_rise(rise),
            Command::CommitCheckpoint {
                era,
                generation,
                step,
                stage,
                files,
                stall_micros,
                at,
                recovery,
            } => {
                let micro_batches = self.micro_batches;
                let record = CheckpointRecord { era, generation, stage, files, micro_batches };
                self.commit_checkpoint(step, record, recovery, stall_micros, at)
            }
            Command::Retire { step } => self.retire(step),
            Command::Distrust { step, why } => self.distrust(step, why),
            Command::StopJob { at } => self.begin_stop(at),
            Command::Stopped { at } => self.complete_stop(at),
            Command::Start { at } => self.start(at),
            Command::RecordChecksums(checksums) => self.record_checksums(checksums),
            Command::RecordLastStep(last) => self.record_last_step(last),
            Command::Finish { report, at } => self.finish(report, at),
            Command::Fail { why, final_, at, kind } => self.fail(kind, why, final_, at),
        }
    }
}
