//! Keeps an agent's records of its workers up to date with the job's state and their messages.

use job_types::{Generation, WorkerId};

use super::{Lost, Supervised, Urgency};
use crate::{
    plan::{Plan, Stop, WorkerRef},
    report::{ShardSaved, WorkerReport, WorkerState},
    state::JobState,
    vocabulary::{FromWorker, ToWorker},
};

/// The most saved shards in a worker's report. Older saves have been overtaken.
const MAX_SAVED: usize = 4;

/// The most plans for which a worker's rank is kept: it may report a step after later plans.
const MAX_RANKS: usize = 4;

const MAX_LOST: usize = 16;

/// The plan and the seal that the worker, called `name` in `state`, has not been told.
pub fn catch_up(worker: &mut Supervised, state: &JobState, name: &WorkerRef) -> Vec<ToWorker> {
    let mut messages = Vec::new();
    if worker.report.state != WorkerState::Ready {
        return messages;
    }
    let Some(plan) = &state.plan else { return messages };
    let rank = plan.members.iter().position(|member| member.worker == *name);
    let rank = rank.map(|rank| rank as u32);
    // A worker that has never had a rank needs no plans.
    let is_affected = rank.is_some() || worker.told_plan > Generation(0);
    if is_affected && worker.told_plan < plan.generation {
        // A rank that has missed a failure would wait for a step boundary that never comes.
        let missed_seal = state
            .chain
            .last()
            .is_some_and(|link| link.era == state.era && link.generation > worker.told_plan);
        let missed_failure = worker.rank_in(worker.told_plan).is_some()
            && worker.told_plan.next() < plan.generation
            && (missed_seal || state.is_recovering());
        // Send a stand-in for the missed plan: the newest must be the same for all ranks.
        if missed_failure {
            let generation = worker.told_plan.next();
            let missed = Plan {
                generation,
                members: Vec::new(),
                shares: None,
                stop: Stop::Now,
                shards: None,
                cause: None,
                ..plan.clone()
            };
            messages.push(ToWorker::Plan { plan: Box::new(missed), rank: None });
        }
        worker.told_plan = plan.generation;
        worker.ranks.extend(rank.map(|rank| (plan.generation, rank)));
        let surplus = worker.ranks.len().saturating_sub(MAX_RANKS);
        worker.ranks.drain(..surplus);
        worker.report.accuses = None;
        worker.report.unloadable = None;
        messages.push(ToWorker::Plan { plan: Box::new(plan.clone()), rank });
    }
    if let Some(seal) = &state.seal
        && rank.is_some()
        && worker.told_seal < seal.generation
        && worker.told_plan == seal.generation
    {
        worker.told_seal = seal.generation;
        let leavers = state.leavers().to_vec();
        messages.push(ToWorker::Seal { seal: Box::new(seal.clone()), leavers });
    }
    forget_saved(&mut worker.report, state);
    messages
}

/// Updates the worker's report with its message, and returns how soon the leader must hear of it.
pub fn record_message(worker: &mut Supervised, message: FromWorker) -> Urgency {
    let report = &mut worker.report;
    match message {
        FromWorker::Ready { address, digests } => {
            report.digests = Some(digests);
            report.address = Some(address);
            // A late message must not revive a worker that is already dying.
            if report.state == WorkerState::Starting {
                report.state = WorkerState::Ready;
            }
        }
        FromWorker::Sealed(sealed) => report.sealed = Some(sealed),
        FromWorker::Accuses { generation, rank, .. } => {
            report.accuses = Some((generation, rank));
        }
        FromWorker::Step(progress) => {
            let known = report.progress.map(|known| known.generation);
            report.progress = Some(progress);
            if known == Some(progress.generation) {
                return Urgency::Routine;
            }
        }
        FromWorker::Restored(timing) | FromWorker::Resumed(timing) => {
            report.resumed = Some(timing);
            return Urgency::Routine;
        }
        FromWorker::Saved(shard) => {
            let save = |shard: &ShardSaved| (shard.step, shard.era, shard.generation);
            report.saved.retain(|known| save(known) != save(&shard));
            report.saved.push(shard);
            let surplus = report.saved.len().saturating_sub(MAX_SAVED);
            report.saved.drain(..surplus);
        }
        FromWorker::SaveFailed(failed) => report.save_failed = Some(failed),
        FromWorker::Unloadable { generation, why } => {
            report.unloadable = Some((generation, why));
        }
        FromWorker::Finished(finished) => report.finished = Some(finished),
        FromWorker::Failed(_, why) => report.state = WorkerState::Fatal(why),
        FromWorker::OutOfMemory(..) => {}
        FromWorker::Beat
        | FromWorker::TurnedAway { .. }
        | FromWorker::Broke(_)
        | FromWorker::Activity(_)
        | FromWorker::Crashed(_)
        | FromWorker::Health(_)
        | FromWorker::OutOfData(_)
        | FromWorker::Validated { .. }
        | FromWorker::SaveInterrupted(..)
        | FromWorker::TokensSeen(..)
        | FromWorker::RecoverySave(..)
        | FromWorker::AskOutlook
        | FromWorker::ConnectedInBackground(_)
        | FromWorker::LossRise(_)
        | FromWorker::SpikeSkipped(_)
        | FromWorker::FinalChecksums(_)
        | FromWorker::StopsAfterSave(..)
        | FromWorker::Probed(_)
        | FromWorker::Diagnosed(_)
        | FromWorker::Profile(_)
        | FromWorker::LinkRate(_)
        | FromWorker::ScriptMemory(_)
        | FromWorker::SlowLink(_)
        | FromWorker::Upload(_)
        | FromWorker::Unwritten(_)
        | FromWorker::ReadStall(_)
        | FromWorker::ValidationTime(_)
        | FromWorker::KernelsChecked(_)
        | FromWorker::NcclConnected(_)
        | FromWorker::TaskProgress { .. } => return Urgency::Routine,
    }
    Urgency::Now
}

/// Drops the reports of lost workers that have no rank, no uncommitted shard and no fatal error.
pub fn prune_lost(lost: &mut Lost, state: &JobState, name: impl Fn(WorkerId) -> Option<WorkerRef>) {
    let in_plan = |report: &WorkerReport| {
        state.plan.as_ref().is_some_and(|plan| {
            let name = name(report.worker);
            plan.members.iter().any(|member| Some(&member.worker) == name.as_ref())
        })
    };
    let fatal = |report: &WorkerReport| matches!(report.state, WorkerState::Fatal(_));
    lost.0.iter_mut().for_each(|report| forget_saved(report, state));
    // A worker that an unfinished save needs stays reported: its shard is durable.
    lost.0.retain(|report| in_plan(report) || !report.saved.is_empty() || fatal(report));
    let surplus = lost.0.len().saturating_sub(MAX_LOST);
    lost.0.drain(..surplus);
}

fn forget_saved(report: &mut WorkerReport, state: &JobState) {
    if let Some(newest) = state.checkpoints.keys().next_back() {
        report.saved.retain(|shard| shard.step > *newest);
    }
}
