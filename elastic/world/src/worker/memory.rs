//! Makes simulated workers run out of memory (MEM-1).

use actors::{unstable::worker::Input, worker::protocol::Operation};
use job::{
    activity::Phase,
    failure::FailureKind,
    unstable::cost::{Retreat, Tradeoffs},
};

use crate::world::World;

/// A worker's device is too small for what it does in a phase.
#[derive(Clone, Copy, Debug)]
pub struct MemoryFault {
    /// The phase whose operations fail. A failed optimizer step loses the rank's state.
    pub phase: Phase,
    /// The number of smaller layouts that the worker goes through.
    pub retreats: u32,
    /// Whether the last of them is still too large.
    pub is_hopeless: bool,
}

impl MemoryFault {
    /// What the workers report.
    pub const TEXT: &str = "out of GPU memory";
}

impl World {
    /// Fails the `operation`, whose work has just ended, if the worker's fault says so.
    pub(super) fn runs_out_of_memory(&mut self, w: usize, operation: &Operation) -> bool {
        let allocates = !matches!(operation, Operation::Agree(_));
        let is_due = |fault: &MemoryFault| {
            allocates
                && fault.phase == operation.phase()
                && (fault.retreats > 0 || fault.is_hopeless)
        };
        let Some(fault) = self.workers[w].device.memory_fault.filter(is_due) else { return false };
        let from = (fault.retreats > 0).then(Tradeoffs::default);
        let layout = self.hardware.as_ref().zip(self.state());
        let cap = layout.and_then(|(it, job)| it.costs.retreat(&it.costs.price(job.mesh())).cap);
        let retreat = Retreat { cap, from };
        let worker = &mut self.workers[w];
        worker.device.memory_fault =
            Some(MemoryFault { retreats: fault.retreats.saturating_sub(1), ..fault });
        if fault.phase == Phase::Applying {
            (worker.state, worker.prepared) = (None, false);
            worker.device.shards.held.clear();
        }
        self.drive(w, Input::OutOfMemory(retreat, FailureKind::Other, MemoryFault::TEXT.into()));
        true
    }
}
