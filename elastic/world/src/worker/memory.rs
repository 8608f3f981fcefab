//! Makes simulated workers run out of memory (MEM-1).

use actors::worker::protocol::{Operation, io::Input};
use job::{activity::Phase, failure::FailureKind};
use layouts::cost::{Retreat, Tradeoffs};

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
    /// The size of a mesh that does fit. With it, the fault is one of a GPU's memory.
    pub fits: Option<usize>,
    /// A resharding fails only once the old shards are freed.
    pub is_late: bool,
    /// What the trainer reports.
    pub kind: FailureKind,
}

impl MemoryFault {
    /// What the workers report.
    pub const TEXT: &str = "out of GPU memory";
}

impl World {
    /// Fails the `operation`, whose work has just ended, if the worker's fault says so.
    pub(super) fn runs_out_of_memory(&mut self, w: usize, operation: &Operation) -> bool {
        let Some(fault) = self.workers[w].device.memory_fault else { return false };
        let allocates = match operation {
            Operation::Agree(_) | Operation::Connect { .. } => false,
            Operation::Barrier => fault.is_late,
            Operation::Restore(_) => !fault.is_late,
            _ => true,
        };
        let ranks = self.mesh_of(w).map(|(mesh, _)| mesh.workers.len());
        let fits = fault.fits.is_some() && (fault.fits == ranks || self.saves_without_gpu(w));
        let is_due = fault.phase == operation.phase() && (fault.retreats > 0 || fault.is_hopeless);
        if !allocates || fits || !is_due {
            return false;
        }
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
        if matches!(operation, Operation::Barrier) {
            worker.device.shards.held.clone_from(&worker.device.shards.wanted);
        }
        self.drive(w, Input::OutOfMemory(retreat, fault.kind, MemoryFault::TEXT.into()));
        true
    }

    /// Whether the worker's generation only saves, and starts no backend after a failed allocation.
    pub(super) fn saves_without_gpu(&self, w: usize) -> bool {
        let mut ranks = self.mesh_of(w).into_iter().flat_map(|(mesh, _)| &mesh.workers);
        !self.workers[w].device.trains && ranks.any(|w| self.workers[*w].protocol.has_run_out())
    }
}
