//! Chooses the fastest mesh that fits in memory, explains the choice, and suggests better settings.

use std::{collections::BTreeSet, ops::RangeInclusive};

use super::{Costs, Model, PER_GBIT, Speeds, USABLE_HOST};
use crate::{estimate::Rates, mesh::Mesh};

/// Estimates that differ by less than this share count as equal.
const TIE: f64 = 0.02;
/// The assumed share of time that a [fragile](Costs::is_fragile) layout loses to extra rollbacks.
const RISK: f64 = 0.05;
/// Scheduling noise hides a gain of fewer seconds per step.
pub(super) const MIN_GAIN: f64 = 0.1;
/// The share of a step that `auto` must save to be suggested.
const AUTO_HINT: f64 = 0.25;
/// The share of a step, or of a nearly full GPU's memory, that bfloat16 sums must save.
const SUMS_HINT: f64 = 0.15;
/// The least share of a turn that is left without recomputation.
const WITHOUT_RECOMPUTE: f64 = 0.6;
/// The search tries each of this many largest node counts.
const NEARBY_NODES: usize = 8;
/// A script's later batches may need more memory than those so far.
pub(super) const ACTIVATION_MARGIN: f64 = 1.5;

/// What a choice depends on, besides the job and the number of ranks.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    pub speeds: Speeds,
    /// The layout that trains now.
    pub current: Option<Mesh>,
    /// The bytes that a script has used beyond the estimate.
    pub activations: Option<f64>,
    /// The expected seconds between two changes of the mesh.
    pub lifetime: f64,
}

impl Conditions {
    /// The conditions of a job that has not trained yet.
    #[must_use]
    pub fn new(speeds: Speeds) -> Self {
        Self { speeds, current: None, activations: None, lifetime: 3600.0 }
    }
}

/// Whether a step of `after` seconds is noticeably shorter than `before`, by at least this `share`.
#[must_use]
pub fn saves(before: f64, after: f64, share: f64) -> bool {
    before - after > MIN_GAIN.max(share * before)
}

impl Costs {
    /// Returns the best layout with a rank count in this range, preferring the largest on a tie. If
    /// none fits with a margin, it falls back to the configured layout on all ranks.
    #[must_use]
    pub fn choose(&self, ranks: RangeInclusive<u32>, given: &Conditions) -> Option<Mesh> {
        let all = self.configured(*ranks.end())?;
        if self.awaits_search() {
            return Some(all);
        }
        // Idle GPUs are paid for, so `auto` gives up no safety for them.
        let best =
            self.best(all, *ranks.start(), given, /* keeps_tolerance */ self.model.auto);
        if let Some(search) = self.deferred.lock().as_mut().and_then(|it| it.search.as_mut()) {
            search.choice = Some((ranks, *given));
        }
        Some(best)
    }

    /// The best layout on `least` to `all` ranks. If it `keeps_tolerance`, it survives as many
    /// losses as the best one on all ranks.
    fn best(&self, all: Mesh, least: u32, given: &Conditions, keeps_tolerance: bool) -> Mesh {
        // After a failed allocation, ranks that stand by may allow smaller shards.
        let failed = given.current.filter(|&mesh| {
            self.machine.cap.is_some()
                && !self.has_room(mesh, &self.price(mesh).memory, 0.0)
                && self.price(all).peak.total() < self.price(mesh).peak.total()
        });
        let fastest = |base: Mesh, losses: u32| {
            let survives = |mesh| self.price(mesh).tolerance.nodes >= losses;
            let fits =
                |mesh: &Mesh| Some(*mesh) != failed && self.fits(*mesh, given) && survives(*mesh);
            let fitting = self.layouts(base).filter(fits);
            fitting.map(|mesh| (self.score(mesh, given), mesh)).min_by(|a, b| a.0.total_cmp(&b.0))
        };
        // Fewer ranks may fit where all do not, because aligned shares hold fewer partial sums.
        let mut best = fastest(all, 0);
        let tolerance = |(_, mesh)| self.price(mesh).tolerance.nodes.min(self.model.max_copies);
        let losses = best.filter(|_| keeps_tolerance).map_or(0, tolerance);
        let sizes = self.sizes(all, least, given).into_iter().rev();
        for base in sizes.filter_map(|size| self.configured(size)) {
            let is_too_small = base.ranks() < least || base.stages < all.stages;
            let turns = f64::from(self.micro_batches_on(base).div_ceil(base.degree()));
            let share = if self.model.auto_recompute { WITHOUT_RECOMPUTE } else { 1.0 };
            let lower_bound = (1.0 - TIE) * share * turns * given.speeds.turn;
            if is_too_small || best.is_some_and(|(score, _)| lower_bound >= score) {
                break;
            }
            let is_better =
                |(new, _): &(f64, Mesh)| best.is_none_or(|(old, _)| saves(old, *new, TIE));
            best = fastest(base, losses).filter(is_better).or(best);
        }
        best.map_or(all, |(_, mesh)| mesh)
    }

    /// The seconds of a step, with its share of transfers and rollbacks, and a penalty for traffic
    /// between zones.
    #[must_use]
    pub fn score(&self, mesh: Mesh, given: &Conditions) -> f64 {
        let (price, link) = (self.price(mesh), given.speeds.link);
        // Half of all changes are joins.
        let transfers = 0.5 * price.transfer_seconds(link) / given.lifetime;
        let reshards = self.model.auto && given.current.is_some_and(|of| of.shards != mesh.shards);
        let between_zones = price.bytes_between_zones() / price.order.len() as f64 / link;
        let risk = if self.is_fragile(mesh) { RISK } else { 0.0 };
        price.seconds(given.speeds) * (1.0 + transfers + risk + if reshards { TIE } else { 0.0 })
            + Rates::H100.contention * between_zones
    }

    /// Explains why `auto` chose `mesh` for `ranks` ranks. Gives times only if speeds are `known`.
    #[must_use]
    pub fn explain(&self, mesh: Mesh, ranks: u32, given: &Conditions, known: bool) -> String {
        let describe = |mesh| {
            let price = self.price(mesh);
            let sent = match price.bytes_between_nodes() {
                bytes @ 1e9.. => format!("{:.1} GB", bytes / 1e9),
                bytes => format!("{:.1} MB", bytes / 1e6),
            };
            if known { format!("{sent} in {:.2} s", price.seconds(given.speeds)) } else { sent }
        };
        let mut text = format!("in a step, a node sends an estimated {}", describe(mesh));
        if known {
            text += &format!(" at {:.2} Gbit/s", given.speeds.link / PER_GBIT);
        }
        text += &match self.configured(ranks).filter(|all| *all != mesh) {
            Some(all) => format!(", against {} with dp_shard {}", describe(all), all.shards),
            None if self.model.is_script && given.activations.is_none() => {
                ", until the script's memory is measured".into()
            }
            None => ", and no layout that fits is faster".into(),
        };
        let holders = self.price(mesh).tolerance.nodes + 1;
        if holders <= self.wanted_copies(mesh) {
            let plural = if holders > 1 { "s" } else { "" };
            text += &format!("; each shard is on only {holders} node{plural}");
        }
        text
    }

    /// Suggests the keys that would make `mesh` much faster, or save much of its memory.
    #[must_use]
    pub fn hints(&self, mesh: Mesh, ranks: RangeInclusive<u32>, given: &Conditions) -> Vec<String> {
        let fresh = Conditions { current: None, ..*given };
        let faster = |other: &Self, share| {
            let better = other.model.auto.then(|| other.choose(ranks.clone(), &fresh));
            let better = better.unwrap_or(Some(mesh))?;
            let [now, then] =
                [self.price(mesh), other.price(better)].map(|of| of.seconds(given.speeds));
            let text =
                || format!("a step would take an estimated {then:.2} s instead of {now:.2} s");
            saves(now, then, share).then(|| (text(), better))
        };
        let smaller = |other: &Self| {
            let [now, then] = [self, other].map(|of| of.price(mesh).memory.total() / 1e9);
            let is_full = now * 1e9 > (1.0 - 2.0 * SUMS_HINT) * self.machine.gpu_bytes? as f64;
            let text =
                || format!("a GPU would need an estimated {then:.1} GB instead of {now:.1} GB");
            (is_full && then < (1.0 - SUMS_HINT) * now).then(text)
        };
        let mut hints = self.script_hints(mesh, given);
        hints.extend(self.fewer_nodes_hint(mesh, &ranks, &fresh));
        if !self.model.auto && (mesh.sharded || !self.model.is_script) {
            hints.extend(faster(&self.with_auto(), AUTO_HINT).map(|(gain, better)| {
                let is_fixed = self.parallel.shards > 0 || self.parallel.replicas > 1;
                let degrees = if is_fixed { " and no data-parallel degrees" } else { "" };
                format!("with parallelism.sharding = \"auto\"{degrees}, {gain} ({better})")
            }));
        }
        if !self.model.auto_recompute && self.model.kernels.is_some() {
            let model = Model { auto_recompute: true, ..self.model.clone() };
            let gain = faster(&Self { model, ..self.clone() }, AUTO_HINT);
            hints.extend(
                gain.map(|(gain, _)| format!("with activation_checkpoint.mode = \"auto\", {gain}")),
            );
        }
        if !self.model.run.bfloat16_sums
            && (self.model.run.compute_bytes == 2 || self.model.is_script)
        {
            let other = self.with_bfloat16_sums();
            let gain = faster(&other, SUMS_HINT).map(|(gain, _)| gain).or_else(|| smaller(&other));
            hints.extend(gain.map(|gain| {
                format!(
                    "with training.mixed_precision_reduce = \"bfloat16\", {gain}. It rounds the \
                     gradient sums, so the results change slightly"
                )
            }));
        }
        hints
    }

    /// Names the smaller size that `auto` has passed over for its safety, if that is much faster.
    fn fewer_nodes_hint(
        &self,
        mesh: Mesh,
        ranks: &RangeInclusive<u32>,
        given: &Conditions,
    ) -> Option<String> {
        let all =
            self.configured(*ranks.end()).filter(|_| self.model.auto && !self.awaits_search())?;
        let fewer = self.best(all, *ranks.start(), given, /* keeps_tolerance */ false);
        let [now, then] = [mesh, fewer].map(|of| self.price(of).seconds(given.speeds));
        (fewer.ranks() < mesh.ranks() && saves(now, then, AUTO_HINT)).then(|| {
            format!(
                "with elastic.max_nodes = {}, a step would take an estimated {then:.2} s instead of \
                 {now:.2} s, but the job would survive fewer losses at once",
                fewer.ranks().div_ceil(self.machine.ranks)
            )
        })
    }

    /// The configured mesh for `ranks` ranks. Under `auto` it is fully sharded.
    pub(super) fn configured(&self, ranks: u32) -> Option<Mesh> {
        self.parallel.fit(self.model.run.sharding, ranks, self.micro_batches)
    }

    /// Rank counts from `least` to below `all` that are worth trying: the largest ones, and the
    /// smallest for each turn count rounded to a multiple of 2^k (few waves), in whole node groups.
    fn sizes(&self, all: Mesh, least: u32, given: &Conditions) -> BTreeSet<u32> {
        let total = self.micro_batches_on(all);
        let mut sizes = BTreeSet::from_iter(given.current.map(|mesh| mesh.ranks()));
        sizes.insert(least);
        let whole_nodes = (1..=all.ranks() / self.machine.ranks).rev().take(NEARBY_NODES);
        sizes.extend(whole_nodes.map(|nodes| nodes * self.machine.ranks));
        for group in [1, 2, 4, 8].map(|nodes| nodes * self.machine.ranks) {
            sizes.insert(all.ranks() / group * group);
            for level in 0..=total.max(1).ilog2() {
                let turns = total.div_ceil(all.degree()).next_multiple_of(1 << level);
                sizes.insert((total.div_ceil(turns) * all.width()).next_multiple_of(group));
            }
        }
        sizes.retain(|size| (least..all.ranks()).contains(size));
        sizes
    }

    /// `base`, and under `auto` its splits into replicas that align with the nodes.
    fn layouts(&self, base: Mesh) -> impl Iterator<Item = Mesh> {
        let (degree, on_node) = (base.degree(), self.machine.ranks);
        let smaller = (1..if self.model.auto { degree } else { 0 }).filter(move |shards| {
            let group_ranks = shards * (base.context * base.tensor);
            degree.is_multiple_of(*shards)
                && (on_node.is_multiple_of(group_ranks) || group_ranks.is_multiple_of(on_node))
        });
        let split = smaller.map(move |shards| Mesh { replicas: degree / shards, shards, ..base });
        [base].into_iter().chain(split)
    }

    fn wanted_copies(&self, mesh: Mesh) -> u32 {
        self.model.max_copies.min(mesh.ranks().div_ceil(self.machine.ranks) - 1)
    }

    /// Whether `mesh` survives fewer node or zone losses than peer copies should ensure. Shards
    /// with replicas on several nodes get no copies, and a host may lack the memory for them.
    fn is_fragile(&self, mesh: Mesh) -> bool {
        let (tolerance, wanted) = (self.price(mesh).tolerance, self.wanted_copies(mesh));
        tolerance.nodes < wanted || (wanted > 0 && tolerance.domains == Some(0))
    }

    /// Whether the nodes have the memory for `mesh`, with a margin, and for its peer copies.
    #[must_use]
    pub fn fits(&self, mesh: Mesh, given: &Conditions) -> bool {
        // The current mesh evidently fits, and these ranks have no layout that needs less memory.
        let smallest = given.current.filter(|current| current.replicas == 1 || !self.model.auto);
        if smallest == Some(mesh) {
            return true;
        }
        let Some(activations) = given.activations.or((!self.model.is_script).then_some(0.0)) else {
            return false;
        };
        // Layouts with many replicas take longest to price, and rarely fit.
        if self.model.state(mesh) > self.machine.gpu_bytes.unwrap_or(self.machine.host_bytes) as f64
        {
            return false;
        }
        let price = self.price(mesh);
        // Fewer nodes have larger shards, which must not crowd out the peer copies.
        let has_replicas = mesh.copies() > 1;
        let wanted = self.wanted_copies(mesh).min(if has_replicas { 1 } else { u32::MAX });
        // `activations` is only the excess over the modeled ones, but the margin applies to both.
        let modeled = if self.model.script.is_some() { price.memory.activations } else { 0.0 };
        let besides = ACTIVATION_MARGIN * (activations + modeled) - modeled;
        // A cap may be below every layout, and must not keep further nodes out of the job.
        let is_no_larger = |current| price.peak.total() <= self.price(current).peak.total();
        (self.has_room(mesh, &price.memory, besides)
            || self.machine.cap.is_some() && smallest.is_some_and(is_no_larger))
            && price.host_memory <= USABLE_HOST * self.machine.host_bytes as f64
            && price.tolerance.nodes >= wanted
    }
}
