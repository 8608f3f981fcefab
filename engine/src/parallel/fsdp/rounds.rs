//! Tunes FSDP to the hardware: which ranks share a node, and how many micro-batches fit into a
//! round. Neither changes a bit (TRAJ-1). The settings last for the current generation.

use std::{sync::Arc, time::Instant};

use layouts::{
    estimate::{Estimator, GpuOptions},
    mesh::Mesh,
    peers::Host,
    scatter::Route,
    stragglers::Workload,
};
use shards::transfer::all_gather;
use transport::collective::{Communicator, Reduction};

use crate::{Engine, Error};

/// Micro-batches that run through each unit together.
#[derive(Clone, Debug)]
pub(crate) struct Round {
    /// This rank's micro-batches, in order. Empty if only other ranks of its replica compute.
    pub(crate) micro_batches: Vec<u32>,
    /// The route of each wave's reduce-scatter, if gradients are sharded.
    pub(crate) routes: Vec<Arc<Route>>,
}

/// What limits a round. All ranks use the smallest limits that any of them has.
#[derive(Debug)]
pub(crate) struct RoundLimit {
    run: Estimator,
    gpu: Option<GpuOptions>,
    /// `(maximum micro-batches, spare bytes beyond the needs of one micro-batch)`.
    most: (u32, u64),
}

impl RoundLimit {
    pub(crate) fn size(&self, mesh: Mesh, workload: &Workload) -> u32 {
        self.run.round_size(mesh, self.gpu, workload, self.most)
    }
}

impl Engine {
    /// Finds out which ranks share a node, so that they add their gradients before sending them.
    /// All ranks call it together, on GPUs before [`Self::connect_groups`]. Returns the number of
    /// ranks on this rank's machine, or 1 if no gradients are sharded. Lasts for one generation.
    /// Fails if a collective does.
    pub fn locate(
        &mut self,
        comm: &mut dyn Communicator,
        host: &Host,
        deadline: Instant,
    ) -> Result<u32, Error> {
        self.check_mesh(comm)?;
        let parallel = self.parallel.as_mut().ok_or(Error::NotEntered)?;
        if parallel.mesh.ranks() == 1 {
            return Ok(1);
        }
        let own = (host.node.clone(), host.machine.clone());
        let all = all_gather(comm, &own, deadline)?;
        let node = |rank: u32| &all[rank as usize].0;
        parallel.set_nodes(node);
        let here = all.iter().filter(|(_, machine)| *machine == host.machine).count() as u32;
        Ok(if parallel.scatters() { here } else { 1 })
    }

    /// Lets FSDP run up to `limit` micro-batches through each gathered unit in this generation, as
    /// memory allows. `run` describes the job to the cost model, and `spare` is the bytes that this
    /// rank may take beyond the needs of one micro-batch. All ranks call it together. Fails if a
    /// collective does.
    pub fn group_micro_batches(
        &mut self,
        comm: &mut dyn Communicator,
        run: Estimator,
        (limit, spare): (u32, u64),
        deadline: Instant,
    ) -> Result<(), Error> {
        self.check_mesh(comm)?;
        let parallel = self.parallel.as_mut().ok_or(Error::NotEntered)?;
        if !parallel.scatters() {
            return Ok(());
        }
        let device = self.config.device.torch();
        let all = all_gather(comm, &(limit, spare, self.config.cpu_offload), deadline)?;
        let most = all.iter().fold((limit, spare), |a, b| (a.0.min(b.0), a.1.min(b.1)));
        let gpu = device.is_cuda().then_some(GpuOptions {
            cpu_offload: all.iter().all(|(.., offloads)| *offloads),
            fast_reduction: self.config.reduction == Reduction::Fast,
        });
        let run = Estimator {
            micro_batches: self.config.micro_batches(),
            bfloat16_sums: self.config.bfloat16_sums,
            ..run
        };
        parallel.set_limit(RoundLimit { run, gpu, most });
        Ok(())
    }

    /// The most micro-batches that this rank runs together.
    #[must_use]
    pub fn round_size(&self) -> usize {
        let rounds = self.parallel.iter().flat_map(|parallel| &parallel.rounds);
        rounds.map(|round| round.micro_batches.len()).max().unwrap_or(0)
    }
}

/// Makes ZeRO-3 keep its weights gathered during each step, as ZeRO-2 does. All ranks must agree.
/// Lasts for one generation.
pub fn keep_weights_gathered(engine: &mut Engine, keeps: bool) {
    engine.parallel.iter_mut().for_each(|parallel| parallel.keeps_weights = keeps);
}

/// Makes all blocks recompute their activations, or none. A micro-batch still keeps them if its
/// sequences have a mean length of at most `short_length`. The bits are the same. All ranks must
/// agree.
pub fn recompute_activations(engine: &mut Engine, recomputes: bool, short_length: u32) {
    use layouts::recompute::Keeps;
    let model = &mut engine.state.compute.model;
    model.keeps.fill(if recomputes { Keeps::Input } else { Keeps::All });
    // Context and expert parallelism give each rank a part of the tokens.
    let parts = engine.config.parallelism.mesh.context.max(1) as usize * engine.layout.batches();
    model.short_tokens = short_length as usize * engine.config.training.local_batch_size / parts;
}

/// Makes DDP, ZeRO-1 and HSDP skip the sum within each node, which needs a further buffer. The bits
/// are the same. All ranks call it together. Lasts for one generation.
pub fn all_reduce_in_one_hop(
    engine: &mut Engine,
    comm: &mut dyn Communicator,
    deadline: Instant,
) -> Result<(), Error> {
    let backend = (engine.config().device, engine.config.reduction);
    engine.parallel.as_mut().ok_or(Error::NotEntered)?.flatten_replicas(comm, backend, deadline)
}
