//! Synthetic worker messages and heartbeats for the benchmark of the control plane's scaling. They
//! describe Llama 70B on H100s, under `sharding = "auto"`.

use std::time::Duration;

use actors::agent::core::Identity;
use job::{
    measurements::Meter,
    report::{Position, Progress, Sealed, Usage},
    supervised::{Supervised, record_message},
    vocabulary::{FromWorker, Heartbeat},
};
use job_types::{Era, Generation, Incarnation, Step, WorkerId, health::Health};
use layouts::{
    Sharding,
    cost::{Conditions, Costs, Machine, Model},
    estimate::{Estimator, GpuOptions},
    mesh::{Mesh, Parallel},
    model::{Footprint, find},
    peers::{Partners, Policy},
    recompute::Recompute,
};

use super::{DIGESTS, FIRST, Figures, STEP, Scale};
use crate::hardware::Hardware;

/// The micro-batches of a rank in a step.
pub(super) const TURNS: u32 = 4;

/// Eight GPUs, or fewer beyond 1,024 nodes, so that the largest jobs can still be simulated.
#[must_use]
pub fn gpus_per_node(nodes: usize) -> u32 {
    (8192 / nodes.max(1)).clamp(1, 8) as u32
}

/// [`measure`](super::measure), with the CPU time of the leader's searches for a layout.
pub fn measure_with_search(nodes: usize, lost: usize) -> Result<(Figures, Duration), String> {
    let mut scale = Scale::new(nodes)?;
    let figures = super::run(&mut scale, nodes, lost)?;
    Ok((figures, scale.agents[scale.leader.unwrap_or_default()].planning.searching))
}

pub(super) struct Cluster {
    pub(super) gpus: u32,
    pub(super) mesh: Mesh,
    hardware: Hardware,
    copy_holders: Partners,
}

impl Cluster {
    pub(super) fn new(nodes: usize) -> Option<Self> {
        let gpus = gpus_per_node(nodes);
        let ranks = nodes as u32 * gpus;
        let run = Estimator {
            model: Footprint::of(&find("llama3", "70B").ok()?.outline().ok()?),
            seq_len: 8192,
            local_batch: 1,
            micro_batches: 1,
            compute_bytes: 2,
            sharding: Sharding::Zero3,
            schedule: Default::default(),
            chunks: 1,
            deal: Default::default(),
            recompute: Recompute::Every(1),
            reshards: true,
            node: gpus,
            bfloat16_sums: false,
        };
        let gpu = Some(GpuOptions::default());
        let model = Model { gpu, auto: true, turn: Some(10.0), ..Model::new(run) };
        let machine = Machine::new(gpus, /* GPU */ Some(78 << 30), /* host */ 250 << 30);
        let costs = Costs::new(model, machine, Parallel::default(), Some(TURNS * ranks));
        let speeds = costs.assumed_speeds();
        let mesh = costs.choose(ranks..=ranks, &Conditions::new(speeds))?;
        let hosts = machine.nodes(ranks).into_iter().map(|node| node.host(u32::MAX));
        let hosts = Vec::from_iter(hosts.flat_map(|host| vec![host; gpus as usize]));
        let copy_holders = Partners::place(mesh, &hosts, &Policy::default());
        Some(Self { gpus, mesh, hardware: Hardware { costs, speeds }, copy_holders })
    }

    /// The messages that a worker has sent to its agent by the time it has measured its step time.
    pub(super) fn messages(&self, node: usize, me: &Identity, worker: WorkerId) -> Vec<FromWorker> {
        let price = self.hardware.costs.price(self.mesh);
        let progress = |step| Progress {
            generation: FIRST,
            step: Step(step),
            loss: 1.0,
            max_loss: 1.0,
            grad_norm: 1.0,
            learning_rate: 1.0,
            tokens: 1,
            micros: (price.seconds(self.hardware.speeds) * 1e6) as u64,
            communication_micros: 0,
            usage: Usage::default(),
        };
        let mut health = Health::default();
        health.shards.extend(self.copy_holders.shards(self.mesh, self.rank(node, worker)));
        health.protection = Some((FIRST, price.tolerance));
        let mut messages = self.hardware.reports(&me.node, None);
        messages.push(FromWorker::Ready { address: me.address, digests: DIGESTS });
        messages.push(FromWorker::Health(health));
        messages.extend((STEP.0 - 2..=STEP.0).map(progress).map(FromWorker::Step));
        messages
    }

    /// The heartbeat that an agent builds from the [`Self::messages`] of its workers.
    pub(super) fn heartbeat(&self, node: usize, me: &Identity) -> Heartbeat {
        let mut heartbeat = Heartbeat {
            incarnation: Some(Incarnation(node as u64 + 1)),
            slots: me.slots,
            recorded: STEP,
            ..Heartbeat::new(me.node.clone(), me.store, me.boot, me.address)
        };
        let mut meter = Meter::default();
        for (slot, worker) in (0..me.slots).zip((1..).map(WorkerId)) {
            let mut known = Supervised::new(worker, slot, /* pid */ 1);
            for message in self.messages(node, me, worker) {
                match message.clone() {
                    FromWorker::Profile(profile) => meter.on_profile(slot, *profile),
                    FromWorker::LinkRate(rate) => meter.on_link(rate),
                    FromWorker::Step(progress) => meter.on_step(self.mesh, progress),
                    FromWorker::Health(health) => heartbeat.health.push((worker, health)),
                    _ => {}
                }
                record_message(&mut known, message);
            }
            heartbeat.workers.push(known.report);
        }
        Heartbeat { measurements: meter.latest, ..heartbeat }
    }

    /// The state that a worker reports once it has stopped for the plan of `generation`.
    pub(super) fn sealed(&self, node: usize, worker: WorkerId, generation: Generation) -> Sealed {
        Sealed {
            generation,
            position: Position::Open(STEP),
            lineage: Some((Era(0), FIRST)),
            verdict: Some(vec![0; 16]),
            shard: self.mesh.shard(self.rank(node, worker)),
        }
    }

    fn rank(&self, node: usize, worker: WorkerId) -> u32 {
        node as u32 * self.gpus + worker.0 as u32 - 1
    }
}

#[cfg(test)]
mod tests {
    use job::plan::Restore;

    use super::*;

    #[test]
    fn the_leader_of_512_ranks_searches_outside_its_loop_and_recovers_from_memory() {
        let mut scale = Scale::new(64).unwrap();
        let figures = crate::scale::run(&mut scale, 64, 1).unwrap();
        let leader = &scale.agents[scale.leader.unwrap()];
        assert!(!leader.planning.searching.is_zero(), "no search was handed to the driver");
        let job = leader.core.job();
        assert_eq!(job.generation(), FIRST.next());
        assert!(job.mesh().replicas > 1, "a placeholder has chosen {}", job.mesh());
        assert!(matches!(job.seal.as_ref().unwrap().restore, Restore::Live { step: STEP, .. }));
        assert!(figures.decisions <= 20 && figures.node.bytes < 64_000, "{figures:?}");
    }
}
