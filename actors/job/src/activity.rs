//! What a worker is doing, as its agent's watchdog samples it (LIVE-3).

use std::fmt;

use job_types::{Generation, Step};
use serde::{Deserialize, Serialize};

/// A phase of a worker's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// Waiting for a plan, a seal or a lease.
    Idle,
    /// Building the model.
    Starting,
    /// Creating communicators, which has timeouts of its own.
    Connecting,
    /// Allocating or initializing the training state.
    Initializing,
    /// Reading a checkpoint.
    Loading,
    /// Moving state between ranks.
    Resharding,
    /// Reading data, forward and backward passes, and gradient reduction.
    Computing,
    /// Voting on a step.
    Voting,
    /// The optimizer step.
    Applying,
    /// Copying or writing a checkpoint.
    Saving,
    /// Validation.
    Validating,
    /// Computing the final figures.
    Finishing,
    /// Leaving a generation.
    Stopping,
}

/// One sample. A worker has made progress if two samples differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// Its generation and rank, while it has them.
    pub place: Option<(Generation, u32)>,
    /// The phase.
    pub phase: Phase,
    /// Steps applied.
    pub step: Step,
    /// Changes with every finished operation, model block, collective and storage transfer.
    pub counter: u64,
    /// A collective is in flight, so another rank may be the cause of a delay.
    pub in_collective: bool,
    /// The backend is connecting peers lazily or aborting, which shows no progress.
    pub backend_busy: bool,
    /// The pipeline stage at work and its position in the schedule.
    pub stage: Option<String>,
}

impl fmt::Display for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (done, next) = (self.step, self.step.next());
        match self.place {
            Some((_, rank)) => write!(f, "rank {rank} ")?,
            None => f.write_str("a worker ")?,
        }
        match self.phase {
            Phase::Idle => f.write_str("waiting for its agent"),
            Phase::Starting => f.write_str("building the model"),
            Phase::Connecting => f.write_str("connecting to its peers"),
            Phase::Initializing => f.write_str("initializing the model"),
            Phase::Loading => f.write_str("loading a checkpoint"),
            Phase::Resharding => f.write_str("transferring state"),
            Phase::Computing => write!(f, "computing step {next}"),
            Phase::Voting => write!(f, "voting on step {next}"),
            Phase::Applying => write!(f, "running the optimizer of step {next}"),
            Phase::Saving => f.write_str("saving a checkpoint"),
            Phase::Validating => write!(f, "validating step {done}"),
            Phase::Finishing => {
                f.write_str("finishing: any last validation, then the final digests")
            }
            Phase::Stopping => f.write_str("leaving its generation"),
        }?;
        self.stage.iter().try_for_each(|stage| write!(f, " in {stage}"))
    }
}
