//! Counts the bytes of a step's collectives on each link, along the routes that the engine takes.
//! [`scatter`] defines rounds, waves, hops and teams. `mesh.cuts()` is the size of an FSDP group.

use std::{collections::BTreeMap, ops::Range};

use job_types::shares::covering;

use super::{
    Estimator, F32, GpuOptions, IDLE_WEIGHTS, Traffic,
    estimator::Chunk,
    links::{Bytes, Group, Sites},
};
use crate::{
    Sharding,
    mesh::{Mesh, Place},
    model::Footprint,
    pipeline::{Action, Pass, Schedule},
    recompute::Keeps,
    scatter::{self, Teams, Wave, teams::all_reduce_groups},
};

/// Waves are sampled beyond this many for all ranks together.
const COUNTED_WAVES: usize = 1 << 16;

/// What a collective moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Weights that stay gathered for the whole step.
    GatherOnce,
    /// Weights that each pass gathers.
    Gather,
    /// FSDP's gradients.
    Scatter,
    /// The accumulated gradients of DDP and ZeRO-1.
    Reduce,
    /// HSDP's accumulated gradients, between replicas.
    Replicas,
    Pipeline,
    Tensor,
    Context,
    /// Gradients for the holders of peer copies.
    Copies,
}

/// How collectives run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backend {
    /// Uses the backend's own reductions instead of the fixed tree order.
    pub(crate) fast: bool,
    /// NCCL gathers in rings, and the host backend sends to each peer.
    rings: bool,
    pub(crate) resharding: Resharding,
}

/// Which weights ZeRO-3 frees after each pass, if it reshards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Resharding {
    #[default]
    UnlessSmall,
    Always,
    /// A script's root unit stays gathered.
    Blocks,
}

/// The collectives of a step. Those with one purpose follow each other.
#[derive(Debug)]
pub(crate) struct Transfers<'a> {
    pub(super) sites: &'a Sites,
    pub(super) all: Vec<(Purpose, Bytes<'a>)>,
}

impl Backend {
    pub(crate) fn of(gpu: Option<GpuOptions>) -> Self {
        let fast = gpu.is_some_and(|gpu| gpu.fast_reduction);
        Self { fast, rings: gpu.is_some(), ..Self::default() }
    }

    /// Each rank of a group sends `bytes` in one of the backend's own collectives.
    fn collective(self, counted: &mut Bytes, group: Group, bytes: f64) {
        if self.rings { counted.ring(group, bytes) } else { counted.direct(group, bytes) }
    }
}

impl<'a> Transfers<'a> {
    pub(crate) fn count(&mut self, purpose: Purpose, count: impl FnOnce(&mut Bytes<'a>)) {
        let mut bytes = Bytes::new(self.sites);
        count(&mut bytes);
        if bytes.near.iter().chain(&bytes.far).any(|bytes| *bytes > 0.0) {
            self.all.push((purpose, bytes));
        }
    }

    /// What the busiest rank sends, without peer copies. A node's ranks share its link equally.
    pub(crate) fn traffic(&self) -> Traffic {
        let counted = || self.all.iter().filter(|(purpose, _)| *purpose != Purpose::Copies);
        let of_rank = |rank: usize| {
            let mut traffic = Traffic::default();
            counted().for_each(|(purpose, of)| {
                *part(&mut traffic, *purpose) += of.near[rank] + of.far[rank]
            });
            traffic
        };
        let ranks = 0..self.sites.nodes.len();
        let busiest = ranks.clone().map(of_rank).max_by(|a, b| a.total().total_cmp(&b.total()));
        let far =
            self.sites.by_node(ranks.clone().map(|at| counted().map(|(_, of)| of.far[at]).sum()));
        let sizes = self.sites.by_node(ranks.map(|_| 1.0));
        let most = far.into_iter().zip(sizes).max_by(|a, b| a.0.total_cmp(&b.0));
        let busiest = busiest.unwrap_or_default();
        let to_other_nodes = most.map_or(0.0, |(far, ranks)| far / ranks).min(busiest.total());
        Traffic { to_other_nodes, ..busiest }
    }

    /// Scales the counts so that the busiest rank sends the `wanted` bytes of each kind.
    pub(crate) fn scale_to(&mut self, wanted: &Traffic) {
        let (mut counted, mut wanted) = (self.traffic(), *wanted);
        for (purpose, bytes) in self.all.iter_mut().filter(|(of, _)| *of != Purpose::Copies) {
            let counted = *part(&mut counted, *purpose);
            bytes.scale(if counted > 0.0 { *part(&mut wanted, *purpose) / counted } else { 1.0 });
        }
    }

    /// Counts a reduce-scatter of each FSDP group of `mesh`, hop by hop. `held` returns the bytes
    /// that a team holds, given the group's first rank, its [`Teams`], the hop and the team.
    /// If `reversed`, the bytes travel back along the same route, as in an all-gather.
    fn route(
        &mut self,
        (purpose, reversed): (Purpose, bool),
        mesh: Mesh,
        held: impl Fn(u32, &Teams, usize, Range<u32>) -> f64,
    ) {
        let (sites, mut hops) = (self.sites, Vec::new());
        for (first, teams) in Teams::all(mesh, |rank| sites.nodes[rank as usize]) {
            let group = Group { first, stride: mesh.tensor, size: mesh.cuts() };
            hops.resize_with(teams.hops(), || Bytes::new(sites));
            for (hop, (levels, counted)) in teams.levels.windows(2).zip(&mut hops).enumerate() {
                for team in levels[1].windows(2) {
                    let lower = scatter::route::within(&levels[0], &(team[0]..team[1]));
                    let bounds = &levels[0][lower.start..=lower.end];
                    counted.scatter(group, bounds, |of| held(first, &teams, hop, of), reversed);
                }
            }
        }
        self.all.extend(hops.into_iter().map(|bytes| (purpose, bytes)));
    }
}

fn part(traffic: &mut Traffic, purpose: Purpose) -> &mut f64 {
    match purpose {
        Purpose::GatherOnce | Purpose::Gather => &mut traffic.gather,
        Purpose::Scatter | Purpose::Reduce | Purpose::Copies => &mut traffic.reduce,
        Purpose::Replicas => &mut traffic.replicas,
        Purpose::Pipeline => &mut traffic.pipeline,
        Purpose::Tensor => &mut traffic.tensor,
        Purpose::Context => &mut traffic.context,
    }
}

/// The share of a buffer that one of `ranks` ranks does not own.
fn others(ranks: u32) -> f64 {
    f64::from(ranks - 1) / f64::from(ranks)
}

impl Estimator {
    /// The collectives of a step, in rounds of `size` micro-batches.
    pub(crate) fn transfers<'a>(
        &self,
        mesh: Mesh,
        sites: &'a Sites,
        size: u32,
        backend: Backend,
    ) -> Transfers<'a> {
        let mut transfers = Transfers { sites, all: Vec::new() };
        let stages = (0..mesh.stages).map(|stage| self.units(mesh, stage).iter().sum());
        let stages: Vec<f64> = stages.collect();
        let elements = |rank: u32| stages[mesh.place(rank).stage as usize];
        self.count_gathers(&mut transfers, mesh, (size, backend), true);
        if self.scatters(mesh) {
            self.count_scatters(&mut transfers, mesh, (size, backend), elements);
        }
        self.count_all_reduces(&mut transfers, mesh, backend, elements);
        self.count_activations(&mut transfers, mesh);
        transfers
    }

    /// The all-gathers, in the compute dtype. Weights that are not `trained` never change, so they
    /// travel only if they were freed.
    pub(crate) fn count_gathers(
        &self,
        transfers: &mut Transfers,
        mesh: Mesh,
        (size, backend): (u32, Backend),
        trained: bool,
    ) {
        // With expert parallelism, the dense weights may be sharded over its ranks alone.
        let (stride, ranks) = match mesh.cuts() {
            1 if self.shards_dense(mesh) => (1, mesh.tensor),
            cuts => (mesh.tensor, cuts),
        };
        let reshards = self.sharding == Sharding::Zero3 && self.reshards && ranks > 1;
        let bytes = |stage, rounds: u32| {
            let all: f64 = self.units(mesh, stage).iter().sum();
            let (freed, reused) = match backend.resharding {
                _ if !reshards => (0.0, 0.0),
                Resharding::UnlessSmall if all <= IDLE_WEIGHTS as f64 => (0.0, 0.0),
                Resharding::UnlessSmall | Resharding::Always => {
                    (all, self.reused(mesh, stage, rounds))
                }
                Resharding::Blocks => (all - self.model.embedding.part(mesh.tensor), 0.0),
            };
            let each =
                f64::from(self.compute_bytes) * (1.0 - self.held(mesh, stage) / all.max(1.0));
            let gathered_once = if trained { all - freed } else { 0.0 };
            let gathered_in_passes = 2.0 * f64::from(rounds) * freed - reused;
            [gathered_once, gathered_in_passes].map(|elements| each * elements)
        };
        let (shares, total) = (self.even(mesh).shares, self.micro_batches);
        let mut cache = BTreeMap::new();
        let groups = Vec::from_iter(Group::all(mesh.ranks(), stride, ranks).map(|group| {
            let Place { stage, replica, .. } = mesh.place(group.first);
            let rounds = if reshards {
                scatter::rounds(shares.of(replica as usize), total, mesh.shards, size).len() as u32
            } else {
                0
            };
            (group, *cache.entry((stage, rounds)).or_insert_with(|| bytes(stage, rounds)))
        }));
        for (at, purpose) in [Purpose::GatherOnce, Purpose::Gather].into_iter().enumerate() {
            transfers.count(purpose, |counted| {
                for (group, bytes) in &groups {
                    backend.collective(counted, *group, bytes[at]);
                }
            });
        }
    }

    /// The elements that a stage need not gather again, because one pass begins with the unit at
    /// which the previous one ended.
    fn reused(&self, mesh: Mesh, stage: u32, rounds: u32) -> f64 {
        let Footprint { embedding, block, head, .. } = &self.model;
        let chunks = self.chunks_of(mesh, stage);
        let schedule =
            if mesh.stages == 1 { Schedule::OneForwardOneBackward } else { self.schedule };
        let timeline = schedule.timeline(mesh.stages, chunks.len() as u32, rounds);
        let actions = timeline.ranks[stage as usize].iter().map(|slot| slot.action);
        let actions = Vec::from_iter(actions.filter(|action| action.pass != Pass::Weight));
        let shared_unit = |pair: &[Action]| {
            let chunk = &chunks[pair[0].chunk as usize];
            let unit = match (pair[0].pass == Pass::Forward, pair[1].pass == Pass::Forward) {
                _ if pair[0].chunk != pair[1].chunk => return None,
                (true, true) | (false, false) => return None,
                (true, false) if chunk.has_head => head,
                (false, true) if chunk.has_embedding => embedding,
                _ => block,
            };
            Some(unit.part(mesh.tensor))
        };
        actions.windows(2).filter_map(shared_unit).sum()
    }

    /// Counts FSDP's reduce-scatters. `elements(rank)` is the size of a rank's unsharded gradient.
    fn count_scatters(
        &self,
        transfers: &mut Transfers,
        mesh: Mesh,
        (size, backend): (u32, Backend),
        elements: impl Fn(u32) -> f64,
    ) {
        let (shares, total) = (self.even(mesh).shares, self.micro_batches);
        let rounds = |replica| scatter::rounds(shares.of(replica), total, mesh.shards, size);
        let replica = |rank| mesh.place(rank).replica as usize;
        if backend.fast {
            let counts = Vec::from_iter((0..shares.ranks()).map(|at| rounds(at).len() as f64));
            return transfers.count(Purpose::Scatter, |counted| {
                for group in Group::all(mesh.ranks(), mesh.tensor, mesh.cuts()) {
                    let sums = counts[replica(group.first)] * elements(group.first);
                    let sent = sums * self.sum_bytes() * others(group.size);
                    backend.collective(counted, group, sent);
                }
            });
        }
        let most = (COUNTED_WAVES / mesh.ranks() as usize).max(4);
        let waves = Vec::from_iter((0..shares.ranks()).map(|at| sample(rounds(at).concat(), most)));
        transfers.route((Purpose::Scatter, false), mesh, |first, teams, hop, team| {
            let bytes = |(wave, weight): &(Wave, f64)| {
                let item = if hop == 0 { self.wire_bytes(wave) } else { self.sum_bytes() };
                weight * item * teams.sums(wave, team.clone(), total) as f64
            };
            elements(first) * waves[replica(first)].iter().map(bytes).sum::<f64>()
        });
    }

    /// The reductions of accumulated gradients.
    fn count_all_reduces(
        &self,
        transfers: &mut Transfers,
        mesh: Mesh,
        backend: Backend,
        elements: impl Fn(u32) -> f64,
    ) {
        // In this mesh, the ranks that reduce together are `shards` many and `tensor` apart.
        let groups = all_reduce_groups(mesh, self.sharding);
        let is_fsdp = self.sharding.cuts_gradients();
        let purpose = if is_fsdp { Purpose::Replicas } else { Purpose::Reduce };
        // ZeRO-1 has no all-gather of gradients.
        let passes = if self.sharding == Sharding::Zero1 { 1.0 } else { 2.0 };
        let cp_sums = if backend.fast { 1 } else { mesh.context };
        let part = if is_fsdp { f64::from(cp_sums) / f64::from(mesh.cuts()) } else { 1.0 };
        let bytes = |rank| self.sum_bytes() * part * elements(rank);
        if backend.fast {
            transfers.count(purpose, |counted| {
                for group in Group::all(mesh.ranks(), groups.tensor, groups.shards) {
                    let sent = passes * bytes(group.first) * others(group.size);
                    backend.collective(counted, group, sent);
                }
            });
        } else if groups.shards > 1 {
            let shares = self.even(mesh).shares;
            transfers.route((purpose, false), groups, |first, _, _, team| {
                let [start, last] = [team.start, team.end - 1].map(|at| shares.of(at as usize));
                bytes(first) * covering(start.start..last.end, shares.total()).count() as f64
            });
            if passes > 1.0 {
                transfers.route((purpose, true), groups, |first, _, _, _| bytes(first));
            }
        }
        // Without FSDP, the context-parallel ranks add their gradients in a further collective.
        if !is_fsdp {
            let part = if mesh.sharded { 1.0 / f64::from(mesh.degree()) } else { 2.0 };
            transfers.count(purpose, |counted| {
                for group in Group::all(mesh.ranks(), mesh.tensor, mesh.context) {
                    counted.direct(group, part * F32 * elements(group.first) * others(group.size));
                }
            });
        }
    }

    /// Pipeline, tensor and context parallelism.
    fn count_activations(&self, transfers: &mut Transfers, mesh: Mesh) {
        let (turns, tensor) = (f64::from(self.turns(mesh)), f64::from(mesh.tensor));
        let hidden =
            f64::from(self.compute_bytes) * self.tokens(mesh) * self.model.facts.dim as f64;
        let stages = Vec::from_iter((0..mesh.stages).map(|stage| self.chunks_of(mesh, stage)));
        let chunks = |rank: u32| &stages[mesh.place(rank).stage as usize];
        let ranks = mesh.ranks();
        let per_stage = ranks / mesh.stages;
        transfers.count(Purpose::Pipeline, |counted| {
            for rank in 0..ranks {
                for chunk in chunks(rank) {
                    let to_previous_stage = (!chunk.has_embedding).then_some(ranks - per_stage);
                    let to_next_stage = (!chunk.has_head).then_some(per_stage);
                    for distance in to_previous_stage.into_iter().chain(to_next_stage) {
                        let other = (rank + distance) % ranks;
                        counted.send(rank as usize, other as usize, turns * hidden / tensor);
                    }
                }
            }
        });
        let blocks = |rank| chunks(rank).iter().flat_map(|chunk| &chunk.blocks);
        let count = |rank, keeps| blocks(rank).filter(|own| **own == keeps).count();
        // Attention and the feed-forward layer each have an all-gather and a reduce-scatter in both
        // passes. Recomputation repeats the forward ones, or only the all-gathers.
        transfers.count(Purpose::Tensor, |counted| {
            for group @ Group { first, .. } in Group::all(ranks, 1, mesh.tensor) {
                let ends = |of: &Chunk| usize::from(of.has_embedding) + usize::from(of.has_head);
                let exchanges = 8 * blocks(first).count()
                    + 4 * count(first, Keeps::Input)
                    + 2 * count(first, Keeps::Expensive)
                    + 2 * chunks(first).iter().map(ends).sum::<usize>();
                counted.direct(group, turns * exchanges as f64 * hidden * others(mesh.tensor));
            }
        });
        // Keys and values visit all other ranks in each pass, and their float32 gradients go round.
        transfers.count(Purpose::Context, |counted| {
            let width = self.model.facts.keys as f64 / self.model.facts.dim as f64;
            let gradient_hops = f64::from(mesh.context) * F32 / f64::from(self.compute_bytes);
            for group @ Group { first, .. } in Group::all(ranks, mesh.tensor, mesh.context) {
                let blocks = blocks(first).count() as f64;
                let recomputed = count(first, Keeps::Input) as f64;
                let visits = (2.0 * blocks + recomputed) * f64::from(mesh.context - 1);
                let kv_bytes = 2.0 * width * hidden / tensor;
                counted.direct(group, turns * kv_bytes * (visits + blocks * gradient_hops));
            }
        });
    }
}

/// Samples about `most` waves, with weights. The last waves are shorter, so each of them is kept.
fn sample(mut waves: Vec<Wave>, most: usize) -> Vec<(Wave, f64)> {
    let last = waves.split_off(waves.len().saturating_sub(most / 2));
    let runs = waves.chunks(waves.len().div_ceil(most / 2).max(1));
    let sampled = runs.map(|run| (run[run.len() / 2].clone(), run.len() as f64));
    sampled.chain(last.into_iter().map(|wave| (wave, 1.0))).collect()
}
