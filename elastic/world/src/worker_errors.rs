//! Fatal errors of workers that depend on their node, their rank or neither.

use job::Step;

use crate::world::World;

/// A fatal error that workers report.
#[derive(Clone, Copy, Debug)]
pub struct WorkerError {
    /// Which workers have it.
    pub scope: ErrorScope,
    /// It occurs in each step that begins at this one or later. `None` is before a worker is ready.
    pub from: Option<Step>,
    /// It disappears after it has occurred once.
    pub is_transient: bool,
    /// In a step, the worker crashes instead of reporting it, as with a dead CUDA context.
    pub crashes: bool,
}

/// The workers that have a [`WorkerError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorScope {
    /// Those of one node, as with a bad GPU.
    Node(usize),
    /// The one that computes a certain sample, as with a bad token id. The value is the sample's
    /// position in the batch, in percent.
    Sample(usize),
    /// All, as with a model that does not fit.
    All,
}

impl WorkerError {
    /// What the workers report.
    pub const TEXT: &str = "CUDA error: unspecified launch failure";
}

/// Makes workers report a fatal error.
pub trait WorkerErrors {
    /// From now on, workers have this error.
    fn set_worker_error(&mut self, error: WorkerError);

    /// Ends the error that was set.
    fn clear_worker_error(&mut self);
}

impl WorkerErrors for World {
    fn set_worker_error(&mut self, error: WorkerError) {
        self.worker_error = Some(error);
    }

    fn clear_worker_error(&mut self) {
        self.worker_error = None;
    }
}

impl World {
    /// The error of worker `w` in the step that begins at `step`, or with `None`, at its start.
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
