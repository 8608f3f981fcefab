//! What a layout costs in time, bytes and memory, from [`crate::estimate`]. The planner,
//! `elastic plan` and the simulator all price and choose layouts here.

mod choice;
mod measure;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use serde::{Deserialize, Serialize};

pub use self::{
    choice::{Conditions, saves},
    measure::{Measurements, Meter, Profile},
};
use crate::{
    estimate::{
        GpuOptions, Rates, Run, Traffic,
        wire::{Between, During, Wire},
    },
    mesh::{Mesh, Parallel},
    spec::Sharding,
};

/// Workspaces and fragmentation are not planned: Llama 8B reserves 3% more than its tensors.
pub const HEADROOM: f64 = 1.05;
/// The part of host memory that estimated needs may take.
pub const USABLE_HOST: f64 = 0.8;
/// The part of a device's spare memory that rounds may take. The rest is for errors of the
/// estimate, which grow with the round, and for fragmentation.
const OF_SPARE: f64 = 0.75;
/// The part of a machine's memory that they may take on CPUs. Peer copies leave a fifth.
const OF_HOST: f64 = 0.125;
/// Bytes per second that a rank copies into new host memory. It is an assumption.
const HOST_COPY: f64 = 5e9;
/// Bytes per second that collectives reach for each Gbit/s of a link. It is an assumption.
pub const PER_GBIT: f64 = 0.8e9 / 8.0;
const MAX_CACHED: usize = 4096;

/// A job, as far as its cost depends on the layout.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Model {
    /// The trained weights.
    pub run: Run,
    /// The frozen weights, as a model of 32-bit words.
    pub frozen: Option<Run>,
    /// `None` on CPUs.
    pub gpu: Option<GpuOptions>,
    /// `parallelism.sharding = "auto"`
    pub auto: bool,
    /// A script's activations are unknown until it runs, and its replicas all-reduce after the
    /// backward pass.
    pub is_script: bool,
    /// Even a small model is gathered for every pass.
    pub always_reshards: bool,
    pub max_round: u32,
    pub max_copies: u32,
    pub checkpoints: bool,
    /// An estimate of [`Speeds::turn`].
    pub turn: Option<f64>,
}

/// A typical node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    pub ranks: u32,
    /// What tensors can use of a GPU.
    pub gpu_bytes: Option<u64>,
    /// Host memory per rank.
    pub host_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Speeds {
    /// Seconds of one micro-batch, with its tensor-, context- and pipeline-parallel traffic.
    pub turn: f64,
    /// Bytes per second from a node to the others.
    pub link: f64,
}

/// Prices the layouts of one job on one kind of node.
#[derive(Debug)]
pub struct Costs {
    pub model: Model,
    pub machine: Machine,
    pub parallel: Parallel,
    /// `None` until the first mesh fixes the batch.
    pub micro_batches: Option<u32>,
    prices: Mutex<BTreeMap<[usize; 5], Arc<Price>>>,
}

/// The cost of one layout.
#[derive(Debug)]
pub struct Price {
    pub mesh: Mesh,
    /// The micro-batches that a rank runs together.
    pub round: u32,
    /// The peer copies of each shard.
    pub copies: u32,
    /// A rank's bytes of weights and optimizer state.
    pub state: f64,
    /// A rank's peak on its device, with one micro-batch at a time.
    pub memory: f64,
    /// One float32 sum of a rank's gradients.
    gradient: f64,
    host_memory: f64,
    /// The turns of a step, with the pipeline's bubble.
    pub turns: f64,
    /// The ranks that share a node's link.
    on_node: f64,
    within_node: f64,
    wire: Wire,
}

impl Model {
    /// A rank's bytes of weights and optimizer state.
    #[must_use]
    pub fn state(&self, mesh: Mesh) -> f64 {
        let frozen = self.frozen.as_ref().map_or(0.0, |of| of.offloaded_bytes(mesh) / 3.0);
        self.run.offloaded_bytes(mesh) + frozen
    }

    fn memory(&self, mesh: Mesh) -> f64 {
        let gpu = self.gpu.filter(|_| !self.is_script);
        let frozen = self.frozen.as_ref().map(|of| of.memory_in_rounds(mesh, gpu, 1).weights);
        self.run.memory_in_rounds(mesh, gpu, 1).total() + frozen.unwrap_or(0.0)
    }

    /// A rank's host memory while it reshards, since its new shard may pass through there.
    fn host_memory(&self, mesh: Mesh) -> f64 {
        let resident = match self.gpu {
            Some(gpu) if gpu.cpu_offload => self.state(mesh),
            Some(_) => 0.0,
            None => self.memory(mesh),
        };
        let staged = if self.checkpoints { self.run.staging_bytes(mesh) } else { 0.0 };
        self.state(mesh) + resident + staged
    }

    /// The peer copies that `host_bytes` have room for: each needs the old and the new copy. What
    /// a rank needs besides is counted for each, since other agents may share the machine.
    #[must_use]
    pub fn copy_capacity(&self, mesh: Mesh, host_bytes: u64) -> u32 {
        (USABLE_HOST * host_bytes as f64 / (2.0 * self.state(mesh) + self.host_memory(mesh))) as u32
    }

    /// The data-parallel traffic. The rest is the same in each turn of any layout.
    fn traffic(&self, mesh: Mesh, round: u32) -> Traffic {
        let Traffic { reduce, replicas, .. } = self.run.traffic_in_rounds(mesh, round);
        // Frozen weights are gathered again only if they were released.
        let frozen = self.frozen.iter().filter(|of| of.sharding == Sharding::Zero3 && of.reshards);
        let gathered = |run: &Run| run.gathered(mesh, 0, round, self.always_reshards);
        let gather = frozen.chain([&self.run]).map(gathered).sum();
        Traffic { gather, reduce, replicas, ..Traffic::default() }
    }

    fn runs_mut(&mut self) -> impl Iterator<Item = &mut Run> {
        self.frozen.iter_mut().chain([&mut self.run])
    }
}

impl Machine {
    /// The bytes that rounds may take on a rank that `needs` so many for one micro-batch.
    #[must_use]
    pub fn round_budget(&self, needs: f64) -> u64 {
        let (host, needs) = (self.host_bytes as f64, HEADROOM * needs);
        (match self.gpu_bytes {
            Some(usable) => OF_SPARE * (usable as f64 - needs),
            None => (OF_SPARE * (host - needs)).min(OF_HOST * host),
        }) as u64
    }
}

impl Costs {
    #[must_use]
    pub fn new(
        model: Model,
        machine: Machine,
        parallel: Parallel,
        micro_batches: Option<u32>,
    ) -> Self {
        Self { model, machine, parallel, micro_batches, prices: Mutex::default() }
    }

    /// The same job with `sharding = "auto"`.
    #[must_use]
    pub fn with_auto(&self) -> Self {
        let mut model = Model { auto: true, ..self.model.clone() };
        model.runs_mut().for_each(|run| run.sharding = Sharding::Zero3);
        let parallel = Parallel { shards: 0, replicas: 0, ..self.parallel };
        Self::new(model, self.machine, parallel, self.micro_batches)
    }

    /// The speeds before any measurement: 100 Gbit/s. If the compute is unknown, only bytes count.
    #[must_use]
    pub fn assumed_speeds(&self) -> Speeds {
        Speeds { turn: self.model.turn.unwrap_or(0.0), link: 100.0 * PER_GBIT }
    }

    #[must_use]
    pub fn price(&self, mesh: Mesh) -> Arc<Price> {
        let mut prices = self.prices.lock().unwrap_or_else(PoisonError::into_inner);
        if prices.len() >= MAX_CACHED {
            prices.clear();
        }
        Arc::clone(prices.entry(mesh.shape()).or_insert_with(|| Arc::new(self.estimate(mesh))))
    }

    fn estimate(&self, mesh: Mesh) -> Price {
        let (mut model, node) = (self.model.clone(), self.machine.ranks);
        let micro_batches = self.micro_batches_on(mesh);
        model.runs_mut().for_each(|run| (run.micro_batches, run.node) = (micro_batches, node));
        let (run, memory) = (&model.run, model.memory(mesh));
        let limit = (model.max_round, self.machine.round_budget(memory));
        let round = match model.max_round {
            ..=1 => 1,
            _ => run.round_size(mesh, model.gpu, &run.sampled(mesh), limit),
        };
        let backend = (model.gpu.is_some_and(|gpu| gpu.fast_reduction), model.gpu.is_some());
        let mut wire = run.wire(mesh, &model.traffic(mesh, round), round, backend);
        let wanted = if self.homes(mesh) > 1 { 0 } else { self.wanted_copies(mesh) };
        let copies = wanted.min(model.copy_capacity(mesh, self.machine.host_bytes));
        let gradient = run.offloaded_bytes(mesh) / 3.0;
        wire.add_copies(f64::from(copies) * gradient);
        for flow in &mut wire.flows {
            if model.is_script && flow.during == During::LastBackward {
                flow.during = During::Nothing;
            }
        }
        Price {
            mesh,
            round,
            copies,
            state: model.state(mesh),
            memory,
            gradient,
            host_memory: model.host_memory(mesh),
            turns: self.turns(mesh),
            on_node: node.min(mesh.ranks()).into(),
            within_node: if model.gpu.is_some() { Rates::H100.nvlink } else { HOST_COPY },
            wire,
        }
    }

    fn micro_batches_on(&self, mesh: Mesh) -> u32 {
        self.micro_batches.unwrap_or(self.parallel.micro_batches(mesh))
    }

    fn turns(&self, mesh: Mesh) -> f64 {
        let bubble = f64::from(mesh.stages - 1) / f64::from(self.parallel.chunks());
        f64::from(self.micro_batches_on(mesh).div_ceil(mesh.degree())) + bubble
    }

    /// The nodes that hold a shard, without peer copies.
    fn homes(&self, mesh: Mesh) -> u32 {
        mesh.copies().min((mesh.ranks() / mesh.stages).div_ceil(self.machine.ranks))
    }

    fn wanted_copies(&self, mesh: Mesh) -> u32 {
        self.model.max_copies.min(mesh.ranks().div_ceil(self.machine.ranks) - 1)
    }
}

impl Price {
    /// The time of a step.
    #[must_use]
    pub fn seconds(&self, Speeds { turn, link }: Speeds) -> f64 {
        let rates = Rates { network: link / self.on_node, nvlink: self.within_node, ..Rates::H100 };
        self.turns * turn + self.wire.exposed(self.turns * turn, &rates)
    }

    /// What the busiest node sends to the others in a step.
    #[must_use]
    pub fn bytes_between_nodes(&self) -> f64 {
        self.on_node * self.wire.flows.iter().map(|flow| flow.far).sum::<f64>()
    }

    /// The part of that which goes to other zones, if the nodes are spread evenly over `zones`.
    /// A `grouped` replica stays within a zone that has room for it.
    #[must_use]
    pub fn bytes_between_zones(&self, zones: u32, grouped: bool) -> f64 {
        let elsewhere = 1.0 - 1.0 / f64::from(zones.max(1));
        let share = |between| match between {
            Between::Shards if grouped && self.mesh.replicas >= zones => 0.0,
            Between::Shards | Between::Replicas => elsewhere,
            Between::Copies => elsewhere.ceil(),
        };
        self.on_node * self.wire.flows.iter().map(|of| share(of.between) * of.far).sum::<f64>()
    }

    /// The time of an integrity check, which runs one micro-batch and reduces nothing.
    #[must_use]
    pub fn check_seconds(&self, Speeds { turn, link }: Speeds) -> f64 {
        turn.max(self.on_node * self.wire.gathered_per_round() / link)
    }

    /// The time in which a node receives its shards and peer copies.
    #[must_use]
    pub fn transfer_seconds(&self, link: f64) -> f64 {
        f64::from(1 + self.copies) * self.state * (self.on_node / link + 1.0 / HOST_COPY)
    }
}

/// Useful over available node time. Each of the `steps` that were not rolled back is worth the
/// node time of an undisturbed `step` at the job's largest size.
#[must_use]
pub fn goodput(steps: u64, step: f64, available: f64) -> f64 {
    if available > 0.0 { (steps as f64 * step / available).min(1.0) } else { 0.0 }
}
