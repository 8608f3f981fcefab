//! The cost model. It evaluates a layout's node order, peer copies, fault tolerance, memory,
//! traffic and time. A *price* is a cached [`Evaluation`] on typical nodes ([`Machine`]).
//!
//! [`Costs::evaluate`] is the only place that combines these. `elastic plan`, the planner, the
//! simulator and the workers all use its value, and [`Costs::choose`] searches with it.

mod calibrate;
mod choice;
mod evaluate;
mod gpus;
mod model;
mod order;
#[cfg(test)]
mod properties;
mod retreat;
mod script;
mod search;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc};

use job_types::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::{
    choice::{Conditions, saves},
    evaluate::Evaluation,
    gpus::{GPUS, GpuModel},
    model::{Experts, Frozen, Model, Muon},
    order::{Candidate, order},
    retreat::{Retreat, Tradeoffs},
    search::Search,
};
pub use crate::estimate::{
    estimator::Estimator,
    script::{Activations, ScriptMemory, UnitBytes},
    time::{Fill, Kernels},
};
use crate::{
    Sharding,
    estimate::Rates,
    median::median,
    mesh::{Mesh, Parallel},
};

/// Workspaces and fragmentation are not planned: Llama 8B reserves 3% more than its tensors.
pub const HEADROOM: f64 = 1.05;
/// The part of host memory that estimated needs may take.
pub const USABLE_HOST: f64 = 0.8;
/// The part of a device's spare memory that rounds may take. The rest is for errors of the
/// estimate, which grow with the round, and for fragmentation.
const ROUND_SHARE_OF_SPARE: f64 = 0.75;
/// The part of host memory that rounds may take on CPUs. Peer copies leave a fifth free.
const ROUND_SHARE_OF_HOST: f64 = 0.125;
/// Bytes per second that a rank copies into new host memory. It is an assumption.
const HOST_COPY: f64 = 5e9;
/// Bytes per second that collectives reach for each Gbit/s of a link. It is an assumption.
pub const PER_GBIT: f64 = 0.8e9 / 8.0;
const MAX_CACHED: usize = 1024;

/// A node with its ranks in a mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: NodeId,
    pub ranks: u32,
    /// `elastic.failure_domain`
    pub zone: Option<String>,
    /// All ranks on one machine share its `host_bytes`.
    pub machine: String,
    pub host_bytes: u64,
    /// The bytes that tensors can use on the node's smallest GPU.
    pub gpu_bytes: Option<u64>,
}

/// A typical node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Machine {
    pub ranks: u32,
    /// The bytes that tensors can use on each GPU. `None` on CPUs.
    pub gpu_bytes: Option<u64>,
    /// Host memory per rank.
    pub host_bytes: u64,
    /// The speeds of the node's GPUs, and of the links between them.
    pub rates: Rates,
    /// The number of zones that the nodes are spread over.
    pub zones: u32,
    /// The bytes within which a rank's layout stays if it can, because a larger one has run out of
    /// memory. It limits only the choices: no job is refused for it.
    pub cap: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Speeds {
    /// Seconds that a rank computes for one micro-batch.
    pub turn: f64,
    /// Bytes per second from a node to the others.
    pub link: f64,
}

/// The mesh's shape, the ranks of each node (empty for typical nodes), and the settings that hints
/// vary: `auto`, `auto_recompute`, `bfloat16_sums`, `max_round` and `micro_batches`.
type PriceKey = ([usize; 5], Vec<u32>, ([bool; 3], u32, Option<u32>));

/// Evaluates the layouts of one job. Clones share their cache.
#[derive(Clone, Debug)]
pub struct Costs {
    pub model: Model,
    pub machine: Machine,
    pub parallel: Parallel,
    /// `None` until the first mesh fixes the batch.
    pub micro_batches: Option<u32>,
    prices: Arc<Mutex<BTreeMap<PriceKey, Arc<Evaluation>>>>,
    /// Whether large meshes are left to a [`Search`].
    pub defers: bool,
    deferred: Arc<Mutex<Option<search::Deferred>>>,
}

impl Machine {
    /// With the rates of H100s, in one zone.
    #[must_use]
    pub fn new(ranks: u32, gpu_bytes: Option<u64>, host_bytes: u64) -> Self {
        Self { ranks, gpu_bytes, host_bytes, rates: Rates::H100, zones: 1, cap: None }
    }

    /// Summarizes `nodes`: their median rank count, and their smallest GPU and host memory.
    #[must_use]
    pub fn of(nodes: &[Node]) -> Option<Self> {
        let ranks = median(nodes.iter().map(|node| node.ranks))?;
        let gpu_bytes = nodes.iter().filter_map(|node| node.gpu_bytes).min();
        let per_rank = |(node, ranks): (&Node, u32)| node.host_bytes / u64::from(ranks);
        let host_bytes = nodes.iter().zip(machine_ranks(nodes)).map(per_rank);
        let zones = zone_numbers(nodes).into_iter().max()? as u32 + 1;
        Some(Self { zones, ..Self::new(ranks, gpu_bytes, host_bytes.min()?) })
    }

    /// Makes synthetic nodes of this type with `ranks` ranks in total.
    #[must_use]
    pub fn nodes(&self, ranks: u32) -> Vec<Node> {
        let node = |number: u32| {
            let name = format!("n{number:07}");
            Some(Node {
                name: NodeId::new(name.clone()).ok()?,
                ranks: self.ranks.min(ranks - number * self.ranks),
                zone: (self.zones > 1).then(|| (number % self.zones).to_string()),
                machine: name,
                host_bytes: self.host_bytes.saturating_mul(self.ranks.into()),
                gpu_bytes: self.gpu_bytes,
            })
        };
        (0..ranks.div_ceil(self.ranks)).filter_map(node).collect()
    }

    /// The extra bytes that rounds may take on a rank that uses `needs` bytes for one micro-batch.
    #[must_use]
    pub fn round_budget(&self, needs: f64) -> u64 {
        let (host, needs) = (self.host_bytes as f64, HEADROOM * needs);
        let budget = ROUND_SHARE_OF_SPARE * (self.usable(self.gpu_bytes, host) - needs);
        budget.min(if self.gpu_bytes.is_some() { budget } else { ROUND_SHARE_OF_HOST * host })
            as u64
    }

    /// The bytes that a rank's layout may take of its `gpu`, or on CPUs of its share of the `host`.
    #[must_use]
    pub fn usable(&self, gpu: Option<u64>, host: f64) -> f64 {
        gpu.map_or(host, |bytes| bytes as f64).min(self.cap.unwrap_or(u64::MAX) as f64)
    }
}

/// For each node, the ranks on its machine.
fn machine_ranks(nodes: &[Node]) -> Vec<u32> {
    let mut ranks = BTreeMap::<&str, u32>::new();
    nodes.iter().for_each(|node| *ranks.entry(&node.machine).or_default() += node.ranks);
    nodes.iter().map(|node| ranks[&*node.machine].max(1)).collect()
}

/// For each node, the number of its zone, from 0 on.
fn zone_numbers(nodes: &[Node]) -> Vec<usize> {
    let mut numbers = BTreeMap::new();
    let number = |zone| {
        let next = numbers.len();
        *numbers.entry(zone).or_insert(next)
    };
    nodes.iter().map(|node| &node.zone).map(number).collect()
}

impl Costs {
    #[must_use]
    pub fn new(
        model: Model,
        machine: Machine,
        parallel: Parallel,
        micro_batches: Option<u32>,
    ) -> Self {
        let prices = Arc::default();
        let deferred = Arc::default();
        Self { model, machine, parallel, micro_batches, prices, defers: false, deferred }
    }

    /// The same job with `sharding = "auto"`.
    #[must_use]
    pub fn with_auto(&self) -> Self {
        let mut model = Model { auto: true, ..self.model.clone() };
        model.runs_mut().for_each(|run| run.sharding = Sharding::Zero3);
        let parallel = Parallel { shards: 0, replicas: 0, ..self.parallel };
        Self { model, parallel, ..self.clone() }
    }

    /// The same job with its gradients summed in bfloat16.
    #[must_use]
    pub fn with_bfloat16_sums(&self) -> Self {
        let mut model = self.model.clone();
        model.run.bfloat16_sums = true;
        Self { model, ..self.clone() }
    }

    /// The speeds before any measurement: 100 Gbit/s. If the compute is unknown, only bytes count.
    #[must_use]
    pub fn assumed_speeds(&self) -> Speeds {
        Speeds { turn: self.model.turn.unwrap_or(0.0), link: 100.0 * PER_GBIT }
    }

    /// The evaluation of `mesh` on typical nodes.
    #[must_use]
    pub fn price(&self, mesh: Mesh) -> Arc<Evaluation> {
        self.cached(mesh, Vec::new())
    }

    /// Like [`Self::price`], but `sizes` gives the rank count of each node, in rank order.
    #[must_use]
    pub fn price_on(&self, mesh: Mesh, sizes: Vec<u32>) -> Arc<Evaluation> {
        let is_typical = sizes.iter().all(|ranks| *ranks == self.machine.ranks);
        if is_typical || sizes.iter().sum::<u32>() != mesh.ranks() {
            return self.price(mesh);
        }
        self.cached(mesh, sizes)
    }

    /// `sizes` is empty for typical nodes.
    fn cached(&self, mesh: Mesh, sizes: Vec<u32>) -> Arc<Evaluation> {
        let Model { auto, auto_recompute, ref run, max_round, .. } = self.model;
        let settings = ([auto, auto_recompute, run.bfloat16_sums], max_round, self.micro_batches);
        let key = (mesh.shape(), sizes.clone(), settings);
        if let Some(price) = self.prices.lock().get(&key) {
            return Arc::clone(price);
        }
        if self.defers && mesh.ranks() > search::MAX_INLINE_RANKS {
            return self.defer_price(mesh, sizes);
        }
        let price = if sizes.is_empty() {
            self.evaluate(mesh, &self.machine.nodes(mesh.ranks()))
        } else {
            let mut nodes = self.machine.nodes(sizes.len() as u32 * self.machine.ranks);
            nodes.iter_mut().zip(sizes).for_each(|(node, ranks)| node.ranks = ranks);
            self.evaluate_in_order(mesh, &nodes)
        };
        Arc::clone(self.prices.lock().entry(key).or_insert(Arc::new(price)))
    }

    fn micro_batches_on(&self, mesh: Mesh) -> u32 {
        self.micro_batches.unwrap_or(self.parallel.micro_batches(mesh))
    }
}

/// Useful over available node time. Each of the `steps` that were not rolled back is worth the
/// node time of an undisturbed `step` at the job's largest size.
#[must_use]
pub fn goodput(steps: u64, step: f64, available: f64) -> f64 {
    if available > 0.0 { (steps as f64 * step / available).min(1.0) } else { 0.0 }
}
