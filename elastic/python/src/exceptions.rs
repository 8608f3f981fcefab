//! Decides whether the script or a machine is to blame for an exception.
//!
//! A second node repeats the work. If it raises the same exception, the job fails. Otherwise the
//! first worker is restarted, because a CUDA error may have left its process unusable. A rank
//! that is alone repeats the work itself, and keeps the only copy of the state. An exception
//! that a dead CUDA context explains skips all this: see [`Raised::check_gpu`].

use std::{fmt, time::Instant};

use job::{failure::FailureKind, report::SCRIPT_FAILED};
use serde::{Deserialize, Serialize};
use shards::OutOfMemory;
use transport::collective::{Communicator, GpuFault};

use crate::{
    control::gather,
    failure::{Failure, fatal},
    replica::Raised,
    strategy::Strategy,
    trainer::{Result, ScriptTrainer, restart},
};

/// The most bytes of a rank's report. It fits the sample indices of the largest micro-batch.
const REPORT_LIMIT: usize = 16 << 20;
/// The signature of the exception for an entry of the training state that no checkpoint can hold.
pub(crate) const UNSAVABLE: &str = "unsavable state";

/// Whether a wave is sent in the dtype of sums, and this rank's micro-batches with their samples.
pub(crate) type Wave = (bool, Vec<(u32, Vec<u64>)>);

/// A rank's node and exception.
type Report = (String, Option<Failed>);

/// A call that runs the user's code.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Task {
    Backward {
        step: u64,
        index: u32,
        samples: Vec<u64>,
        /// How often Python then adds the top two of its stack of partial gradient sums.
        merges: u32,
    },
    /// Several micro-batches of a sharded model together.
    Round {
        step: u64,
        waves: Vec<Wave>,
    },
    /// Compares the trial micro-batches from `first` on, alone and as a round.
    TryRound {
        first: u32,
    },
    /// Loads a micro-batch ahead of the step. Returns its counts of loss items and of samples.
    Count {
        step: u64,
        index: u32,
        samples: Vec<u64>,
    },
    /// Runs the loop body until it pauses. The body reports the script's exceptions itself.
    Body {
        index: usize,
    },
    Evaluate {
        samples: Vec<u64>,
    },
    /// The micro-batch of an integrity check. Its result is a loss and a checksum.
    Trial,
    Update {
        step: u64,
    },
    /// `counts` are the step's tokens, all tokens so far, and the epochs so far.
    OnStep {
        step: u64,
        loss: f32,
        grad_norm: f64,
        lr: f64,
        counts: (u64, Option<u64>, f64),
    },
    OnValidation {
        step: u64,
        loss: f64,
    },
    OnEnd,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Failed {
    task: Task,
    pub(crate) raised: Raised,
    /// It ran out of memory in another mesh, and cannot try again in this process.
    is_outdated: bool,
}

impl<S: Strategy> ScriptTrainer<S> {
    /// Runs a task and returns its loss and weight, if any. An exception is stored in
    /// `self.failed`, and later tasks are skipped until [`Self::settle`] has handled it.
    pub(crate) fn attempt(&mut self, task: Task) -> Option<(f64, u64)> {
        let result = match task.clone() {
            _ if self.failed.is_some() => return None,
            Task::Backward { step, index, samples, merges } => {
                self.replica.backward(step, index, samples, merges).map(Some)
            }
            Task::Round { step, waves } => self.replica.backward_round(step, waves).map(|_| None),
            Task::TryRound { first } => self.replica.try_round(first).map(|_| None),
            Task::Evaluate { samples } => self.replica.evaluate(samples).map(Some),
            Task::Count { step, index, samples } => {
                self.replica.count(step, index, samples).map(Some)
            }
            Task::Body { index } => self.resume_body(index).map(|()| None),
            Task::Trial => self.replica.checksum(),
            // Every rank has run the update already, so it is not repeated.
            Task::Update { .. } => Ok(None),
            Task::OnStep { step, loss, grad_norm, lr, counts } => {
                self.replica.on_step(step, loss, grad_norm, lr, counts).map(|()| None)
            }
            Task::OnValidation { step, loss } => {
                self.replica.on_validation(step, loss).map(|()| None)
            }
            Task::OnEnd => self.replica.on_end(self.end()).map(|()| None),
        };
        self.note(task, result)?
    }

    /// Runs the model for a task whose gradient is not kept. Every rank calls it, also without a
    /// task.
    pub(crate) fn run_together(
        &mut self,
        task: Option<Task>,
        deadline: Instant,
    ) -> Result<Option<(f64, u64)>> {
        S::run_together(self, deadline, |trainer| task.and_then(|task| trainer.attempt(task)))
    }

    /// Returns the task's value, or stores its exception for [`Self::settle`].
    pub(crate) fn note<T>(&mut self, task: Task, result: Result<T, Raised>) -> Option<T> {
        let raised = match result {
            Ok(value) => return Some(value),
            Err(raised) => raised,
        };
        // An exception ends a script's own loop, and every later task raises it again.
        let has_ended_loop = self.steps_optimizer && raised.is_out_of_memory;
        let is_outdated =
            has_ended_loop && *self.loop_ended_in.get_or_insert(self.mesh) != self.mesh;
        self.failed = Some(Failed { task, raised, is_outdated });
        None
    }

    /// Forgets an exception from a pass of an earlier generation. On a GPU, an aborted all-gather
    /// lets the pass go on with garbage for weights. An exception of the script's own will recur.
    pub(crate) fn forget_failed_pass(&mut self) {
        if let Some(Failed { task, raised, .. }) =
            self.failed.take_if(|failed| failed.task.is_pass())
        {
            tracing::info!(%task, raised.summary, "ignoring an exception of a failed generation");
        }
    }

    /// Assigns the blame for any rank's exception, or succeeds if there is none. All ranks call it.
    pub(crate) fn settle(&mut self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        // With a dead CUDA context, the worker may not survive the next collective.
        let is_shown = self.failed.is_some() && GpuFault::find().is_some();
        if is_shown {
            self.show_exception()?;
        }
        if let Some(failed) = &self.failed {
            failed.raised.check_gpu()?;
        }
        let ranks = self.all_reports(mesh, deadline)?;
        let mut failures = ranks.iter().enumerate();
        let Some((first, node, Failed { mut task, raised, is_outdated })) =
            failures.find_map(|(rank, (node, failed))| Some((rank, node, failed.clone()?)))
        else {
            return Ok(());
        };
        if self.rank == first && !is_shown {
            self.show_exception()?;
        }
        let second = second_opinion(&ranks, first);
        let is_alone = ranks.len() == 1 && self.progress.is_some();
        if is_alone {
            self.failed = None;
        }
        if self.rank == second {
            // The repetition starts with freed gradients, so it has no partial sums to merge.
            if let Task::Backward { merges, .. } = &mut task {
                *merges = 0;
            }
            if self.failed.is_none() {
                self.replica.release()?;
            }
        }
        let own = (self.rank == second).then(|| task.clone());
        match task {
            _ if task.is_pass() => {
                self.run_together(own, deadline)?;
            }
            Task::Body { .. } => return Err(raised.into()),
            _ => {
                if matches!(task, Task::OnEnd) {
                    S::export(self, second, mesh, deadline)?;
                }
                own.and_then(|task| self.attempt(task));
            }
        }
        if let Some(failed) = &self.failed {
            failed.raised.check_gpu()?;
        }
        let (other, repeated) = self.all_reports(mesh, deadline)?.swap_remove(second);
        // An update that has failed has changed a part of the state.
        let is_intact = raised.is_out_of_memory && !matches!(task, Task::Update { .. });
        let confirms = |it: Failed| !it.is_outdated && it.raised.signature == raised.signature;
        if raised.signature == UNSAVABLE || !is_outdated && repeated.is_some_and(confirms) {
            let nodes = match other == *node {
                true => format!("node {node}"),
                false => format!("nodes {node} and {other}"),
            };
            let why = format!("{SCRIPT_FAILED} on {nodes} {task}: {}", raised.summary);
            return Err(Failure::new(FailureKind::Script, why).out_of_memory(is_intact));
        }
        // Ended loops restart together, which counts as one failure of the job.
        if let Some(Failed { raised, is_outdated: true, .. }) = &ranks[self.rank].1 {
            self.failed = None;
            return Err(restart_after_save(raised));
        }
        // The others keep their state, or no copy of it might be left.
        let is_blamed = self.rank == first && !(is_alone && self.failed.is_none());
        self.failed = None;
        // `on_end` may have merged half of the adapters, and follows the last save.
        if is_blamed && is_intact && !matches!(task, Task::OnEnd) {
            return Err(restart_after_save(&raised));
        }
        if is_blamed {
            restart(&raised.summary);
        }
        Err(Failure::aborted())
    }

    pub(crate) fn show_exception(&self) -> Result<()> {
        if let Some(Failed { task, raised, .. }) = &self.failed {
            let text = format!("Exception on node {} {task}:\n{}", self.node, raised.traceback);
            self.replica.show(text)?;
        }
        Ok(())
    }

    fn all_reports(&self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<Vec<Report>> {
        gather(&(self.node.clone(), self.failed.clone()), REPORT_LIMIT, mesh, deadline)
    }
}

/// MEM-3: the rank has run out of memory, and its shard may have no copy.
pub(crate) fn restart_after_save(raised: &Raised) -> Failure {
    Failure::new(FailureKind::Crashed, &raised.summary).out_of_memory(true)
}

/// Whether the text of an exception is a library's report of a failed allocation.
#[pyo3::pyfunction]
pub(crate) fn says_out_of_memory(text: &str) -> bool {
    OutOfMemory::classify(text).is_some()
}

/// The rank that repeats the task of `first`, unless it has an exception of its own to compare.
fn second_opinion(ranks: &[Report], first: usize) -> usize {
    let is_out_of_memory =
        |rank: usize| ranks[rank].1.as_ref().is_some_and(|failed| failed.raised.is_out_of_memory);
    let preference = |&rank: &usize| {
        // Prefer a rank on another node, and then any other rank.
        let shares_node = ranks[rank].0 == ranks[first].0;
        // Prefer a rank that ran out of memory too: success with more memory proves nothing.
        let confirms = is_out_of_memory(first) && is_out_of_memory(rank);
        (shares_node, rank == first, !confirms)
    };
    (0..ranks.len()).min_by_key(preference).unwrap_or(first)
}

impl Raised {
    /// Fails if this rank's CUDA context is dead, which makes the worker crash. Call it before
    /// other ranks hear of the exception. A failed assertion in a kernel may be the script's own
    /// bug, so that is judged like any other exception.
    pub(crate) fn check_gpu(&self) -> Result<()> {
        match GpuFault::find() {
            Some(fault) if !fault.is_assertion => Err(fatal(&self.summary)),
            _ => Ok(()),
        }
    }
}

impl Task {
    /// Whether it runs the model, and leaves the training state as it is.
    fn is_pass(&self) -> bool {
        matches!(
            self,
            Self::Backward { .. }
                | Self::Round { .. }
                | Self::TryRound { .. }
                | Self::Evaluate { .. }
                | Self::Trial
        )
    }
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |samples: &[u64]| match samples.split_at(samples.len().min(256)) {
            (shown, []) => format!("{shown:?}"),
            (shown, rest) => format!("{shown:?} and {} more", rest.len()),
        };
        match self {
            Self::Body { .. } => f.write_str("in the loop body"),
            Self::Backward { step, samples, .. } | Self::Count { step, samples, .. } => {
                write!(f, "in step {step}, with samples {}", list(samples))
            }
            Self::Round { step, waves } => {
                let micro_batches = waves.iter().flat_map(|(_, own)| own);
                let samples: Vec<_> =
                    micro_batches.flat_map(|(_, samples)| samples).copied().collect();
                write!(f, "in step {step}, with samples {}", list(&samples))
            }
            Self::TryRound { .. } => f.write_str(
                "in the trial of rounds (which parallelism.fsdp_max_micro_batches = 1 turns off)",
            ),
            Self::Evaluate { samples } => write!(f, "with validation samples {}", list(samples)),
            Self::Trial => f.write_str("in the trial pass of an integrity check"),
            Self::Update { step } => write!(f, "in the update of step {step}"),
            Self::OnStep { step, .. } => write!(f, "in on_step of step {step}"),
            Self::OnValidation { step, .. } => write!(f, "in on_validation of step {step}"),
            Self::OnEnd => f.write_str("in on_end"),
        }
    }
}
