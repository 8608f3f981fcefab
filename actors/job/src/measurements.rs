//! Collects a node's step times, link rates and memory use for the leader's cost model.

use std::collections::{BTreeMap, VecDeque};

use job_types::{Generation, Step};
use layouts::{
    cost::{Model, Node, Retreat, ScriptMemory},
    median::median,
    mesh::Mesh,
};
use serde::{Deserialize, Serialize};

use crate::report::Progress;

/// The number of recent steps whose median is the typical step.
const WINDOW: usize = 9;

/// A worker's description of its model and hardware, which it sends before it trains.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    pub model: Model,
    /// The worker, as a node of one rank.
    pub node: Node,
    /// Bytes per second between the node's GPUs.
    pub within_node: f64,
    /// `elastic.stragglers = "replace"`
    pub replaces_slow_nodes: bool,
}

/// A rank has run out of memory, and has left its generation (MEM-1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortage {
    pub generation: Generation,
    /// The last step that it has applied.
    pub step: Step,
    /// It has failed before the transfer of the state ended, so every rank has its old shards.
    pub in_transfer: bool,
    pub retreat: Retreat,
}

/// A node's part of the cost model. It travels with each heartbeat, so a new leader has it at once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measurements {
    pub(crate) profile: Profile,
    /// Bytes per second between two nodes.
    pub(crate) link: Option<u64>,
    /// This node's own bytes per second, if the last probe found all its links slow.
    pub(crate) slow_link: Option<u64>,
    /// The number of link probes so far, by which the leader recognizes a new result.
    pub(crate) probes: u32,
    pub(crate) timing: Option<Timing>,
    /// The most memory that a step has used, and in which layout.
    pub(crate) peak: Option<(Mesh, u64)>,
    pub(crate) script: Option<ScriptMemory>,
    /// The lowest [`Retreat::cap`] of the node's workers.
    pub(crate) cap: Option<u64>,
}

/// A typical step, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Timing {
    pub(crate) generation: Generation,
    pub(crate) mesh: Mesh,
    pub(crate) step: u64,
    /// The part of `step` that is spent outside collectives.
    pub(crate) busy: u64,
}

/// Collects a node's [`Measurements`].
#[derive(Debug, Default)]
pub struct Meter {
    /// `None` until a worker has sent its profile.
    pub latest: Option<Box<Measurements>>,
    /// The newest steps of one generation.
    steps: VecDeque<Progress>,
    most_memory: u64,
    /// By slot, what the newest worker could use of its GPU.
    gpu_bytes: BTreeMap<u32, Option<u64>>,
    /// By slot, the cap of the newest worker.
    caps: BTreeMap<u32, Option<u64>>,
}

impl Meter {
    pub fn on_profile(&mut self, slot: u32, mut profile: Profile) {
        self.gpu_bytes.insert(slot, profile.node.gpu_bytes);
        profile.node.gpu_bytes = self.gpu_bytes.values().copied().min().flatten();
        match &mut self.latest {
            Some(known) if known.profile.model.run == profile.model.run => known.profile = profile,
            unknown => {
                *unknown = Some(Box::new(Measurements {
                    profile,
                    link: None,
                    slow_link: None,
                    probes: 0,
                    timing: None,
                    peak: None,
                    script: None,
                    cap: None,
                }));
            }
        }
        self.on_cap(slot, None);
    }

    pub fn on_cap(&mut self, slot: u32, cap: Option<u64>) {
        self.caps.insert(slot, cap);
        let lowest = self.caps.values().flatten().min().copied();
        self.latest.iter_mut().for_each(|known| known.cap = lowest);
    }

    pub fn on_script_memory(&mut self, memory: ScriptMemory) {
        self.latest.iter_mut().for_each(|known| known.script = Some(memory));
    }

    /// Takes the typical bytes per second of a probe.
    pub fn on_link(&mut self, rate: u64) {
        let Some(known) = &mut self.latest else { return };
        known.link = Some(rate.max(1));
        known.slow_link = None;
        known.probes = known.probes.wrapping_add(1);
    }

    /// Takes this node's own bytes per second in that probe, which found its links slow.
    pub fn on_slow_link(&mut self, rate: u64) {
        self.latest.iter_mut().for_each(|known| known.slow_link = Some(rate.max(1)));
    }

    /// Takes a step of any of the node's workers.
    pub fn on_step(&mut self, mesh: Mesh, progress: Progress) {
        let Some(known) = &mut self.latest else { return };
        let Progress { generation, step, usage, .. } = progress;
        self.steps.retain(|earlier| earlier.generation == generation);
        // A worker reports the peak of its whole life, which in a first step may be the transfer's.
        let is_first = self.steps.front().is_none_or(|first| first.step == step);
        let is_record = usage.memory > self.most_memory;
        if known.peak.is_none_or(|(peak_mesh, _)| (!is_first || peak_mesh == mesh) && is_record) {
            known.peak = Some((mesh, usage.memory));
        }
        self.most_memory = self.most_memory.max(usage.memory);
        if self.steps.back().is_some_and(|last| last.step >= step) {
            return;
        }
        self.steps.push_back(progress);
        self.steps.drain(..self.steps.len().saturating_sub(WINDOW + 1));
        // The oldest may be a generation's first step, which warms up.
        let typical = |time: fn(&Progress) -> u64| median(self.steps.iter().skip(1).map(time));
        let busy = typical(|step| step.micros.saturating_sub(step.communication_micros));
        if let Some((step, busy)) = typical(|step| step.micros).zip(busy)
            && self.steps.len() >= 3
        {
            known.timing = Some(Timing { generation, mesh, step, busy });
        }
    }

    /// Marks the timing as older than any generation of the new era, which counts them anew.
    pub fn on_new_era(&mut self) {
        self.steps.clear();
        let timing = self.latest.iter_mut().flat_map(|known| &mut known.timing);
        timing.for_each(|timing| timing.generation = Generation(0));
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use job_types::NodeId;
    use layouts::{
        Sharding,
        estimate::{Estimator, GpuOptions, Rates},
        model::{Footprint, find},
        recompute::Recompute,
    };

    use super::*;
    use crate::report::Usage;

    /// Llama 8B in bfloat16 under `auto`, with its weights gathered for every pass.
    pub(crate) fn llama() -> Model {
        let outline = find("llama3", "8B").unwrap().outline().unwrap();
        let (schedule, deal) = Default::default();
        let run = Estimator {
            model: Footprint::of(&outline),
            seq_len: 2048,
            local_batch: 1,
            micro_batches: 1,
            compute_bytes: 2,
            sharding: Sharding::Zero3,
            schedule,
            chunks: 1,
            deal,
            recompute: Recompute::Every(1),
            reshards: true,
            node: 1,
            bfloat16_sums: false,
        };
        let (gpu, turn) = (Some(GpuOptions::default()), Some(1.0));
        Model { gpu, auto: true, always_reshards: true, turn, ..Model::new(run) }
    }

    pub(crate) fn profile(model: Model, node: u64, gpu_bytes: Option<u64>) -> Profile {
        let (machine, host_bytes) = (format!("n{node}"), 1 << 40);
        let node = Node {
            name: NodeId::new(&machine).unwrap(),
            ranks: 1,
            zone: None,
            machine,
            host_bytes,
            gpu_bytes,
        };
        Profile { model, node, within_node: Rates::H100.nvlink, replaces_slow_nodes: true }
    }

    #[test]
    fn only_the_newest_worker_of_a_gpu_tells_its_free_memory() {
        let mut meter = Meter::default();
        let least = [(0, 70), (1, 10), (1, 80)].map(|(slot, free)| {
            meter.on_profile(slot, profile(llama(), 1, Some(free)));
            meter.latest.as_ref().unwrap().profile.node.gpu_bytes.unwrap()
        });
        assert_eq!(least, [70, 10, 70]);
    }

    #[test]
    fn neither_a_first_step_nor_a_save_nor_a_transfer_is_typical() {
        let mut meter = Meter::default();
        meter.on_profile(0, profile(llama(), 1, None));
        let mesh = |replicas, shards| Mesh { replicas, shards, sharded: true, ..Mesh::SOLO };
        let steps = [(1, 900, 5), (1, 10, 6), (1, 500, 6), (1, 11, 6), (2, 700, 9), (2, 20, 9)];
        for (step, (generation, micros, memory)) in (1..).zip(steps) {
            let (loss, max_loss, grad_norm, learning_rate, tokens, communication_micros) =
                Default::default();
            let (mesh, usage) = (mesh(1, generation as u32), Usage { memory, ..Usage::default() });
            let (generation, step) = (Generation(generation), Step(step));
            meter.on_step(
                mesh,
                Progress {
                    generation,
                    step,
                    loss,
                    max_loss,
                    grad_norm,
                    learning_rate,
                    tokens,
                    micros,
                    communication_micros,
                    usage,
                },
            );
        }
        let known = meter.latest.unwrap();
        assert_eq!((known.timing.unwrap().step, known.peak), (11, Some((mesh(1, 1), 6))));
    }
}
