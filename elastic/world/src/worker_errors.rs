//! Injects fatal errors into simulated workers: on one node, on one sample's rank, or everywhere.

use job_types::Step;

use crate::{worker::MemoryFault, world::World};

/// A fatal error that workers report.
#[derive(Clone, Copy, Debug)]
pub struct WorkerError {
    /// The affected workers.
    pub scope: ErrorScope,
    /// The error occurs in every step after this many. With `None`, it occurs at start-up.
    pub from: Option<Step>,
    /// Whether the error occurs only once.
    pub is_transient: bool,
    /// Whether an error in a step crashes the worker without a report, as a dead CUDA context does.
    pub crashes: bool,
}

/// The workers that have a [`WorkerError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorScope {
    /// The workers of one node, as with a bad GPU.
    Node(usize),
    /// The worker that computes a certain sample, as with a bad token id. The value is the sample's
    /// position in the batch, in percent.
    Sample(usize),
    /// All workers, as with a model that does not fit.
    All,
}

impl WorkerError {
    /// What the workers report.
    pub const TEXT: &str = "CUDA error: unspecified launch failure";
}

/// Makes workers report a fatal error.
impl World {
    /// From now on, workers have this error.
    pub fn set_worker_error(&mut self, error: WorkerError) {
        self.worker_error = Some(error);
    }

    /// Ends the error that was set.
    pub fn clear_worker_error(&mut self) {
        self.worker_error = None;
    }

    /// Makes a node's current worker run out of memory.
    pub fn set_memory_fault(&mut self, node: usize, fault: MemoryFault) {
        if let Some(worker) = self.worker_on(node) {
            self.workers[worker].device.memory_fault = Some(fault);
        }
    }
}

impl World {
    /// The error that worker `w` raises after `step` completed steps, or with `None`, at start-up.
    pub(crate) fn take_error(&mut self, w: usize, step: Option<Step>) -> Option<WorkerError> {
        let error = self.worker_error?;
        let worker = &self.workers[w];
        let is_affected = match error.scope {
            ErrorScope::Node(node) => worker.node == node,
            ErrorScope::Sample(percent) => worker.at.is_some_and(|place| {
                let ranks = self.meshes[&(place.era, place.generation)].workers.len();
                place.rank == ranks * percent / 100
            }),
            ErrorScope::All => true,
        };
        let is_due = step.is_some() == error.from.is_some() && step >= error.from;
        let raises = is_affected && is_due;
        if raises && error.is_transient {
            self.worker_error = None;
        }
        raises.then_some(error)
    }
}
