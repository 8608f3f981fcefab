//! Builds the leader's cost model from the nodes' measurements. [`Costs`] estimates ("prices") a
//! layout's step time and memory, `given` the measured speeds and other [`Conditions`].

use std::collections::{BTreeMap, BTreeSet};

use job_types::{Generation, NodeId};
use layouts::{
    cost::{Conditions, Costs, Machine, Model, Node, ScriptMemory},
    median::median,
};
use settings::Config;

use crate::{measurements::Measurements, plan::Timestamp, state::JobState};

/// The number of recent changes of the mesh from which a mesh's `lifetime` is estimated.
const RECENT_CHANGES: usize = 8;
/// A standby is not probed, so after so many microseconds a slow link gets another try.
const SLOW_LINK_LIFETIME: u64 = 3600 * 1_000_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Pricing {
    pub(crate) nodes: BTreeMap<NodeId, Box<Measurements>>,
    /// `None` for a trainer that describes no model. Step times are then counted in micro-steps.
    known: Option<(Costs, Conditions)>,
    /// The newest generation whose steps were measured, and the seconds of one.
    timed: Option<(Generation, f64)>,
    /// Whether the links were measured too.
    is_calibrated: bool,
    slow_links: BTreeMap<NodeId, SlowLink>,
}

#[derive(Clone, Debug)]
struct SlowLink {
    probe_number: u32,
    heard_at: Timestamp,
    /// Bytes per second, or `None` after [`SLOW_LINK_LIFETIME`].
    rate: Option<f64>,
}

impl Pricing {
    /// Rebuilds the model from the latest measurements. The leader calls it before each decision.
    pub(crate) fn refresh(&mut self, state: &JobState, settings: &Config, now: Timestamp) {
        self.nodes.retain(|name, _| state.nodes.get(name).is_some_and(|node| node.is_live()));
        self.refresh_slow_links(now);
        let old = self.known.take();
        self.timed = None;
        self.is_calibrated = false;
        let all = || self.nodes.values();
        let Some((first, machine)) = all().next().zip(self.machine(state)) else { return };
        let (script, auto_recompute) = (self.script_memory(), settings.recomputes_automatically());
        let model = &Model { script, auto_recompute, ..first.profile.model.clone() };
        let total = state.micro_batches;
        // Ignore `turn`, each node's estimate of a micro-step on its GPU: no price depends on it.
        let is_current = |costs: &Costs| {
            (costs.machine, costs.micro_batches) == (machine, total)
                && costs.model == Model { turn: costs.model.turn, ..model.clone() }
        };
        let costs = old.map(|(costs, _)| costs).filter(is_current);
        let mut costs =
            costs.unwrap_or_else(|| Costs::new(model.clone(), machine, state.spec.parallel, total));
        // The estimates for large meshes are left to a separate search, which is polled here.
        costs.defers = true;
        costs.poll_search();
        let mut given = Conditions::new(costs.assumed_speeds());
        // The rank that computes longest waits least for the others.
        let timings = all().filter_map(|node| node.timing);
        if let Some(timing) = timings.max_by_key(|timing| (timing.generation, timing.busy)) {
            // A standby's probe may be old, and a joiner may have none yet.
            let trained =
                all().filter(|of| of.timing.is_some_and(|of| of.generation == timing.generation));
            let link = median(trained.clone().filter_map(|node| node.link));
            let slowest = trained.filter_map(|node| node.slow_link).min();
            self.timed = Some((timing.generation, timing.step as f64 / 1e6));
            if let Some(link) = link.or_else(|| median(all().filter_map(|node| node.link))) {
                let step_and_busy =
                    [timing.step.max(1), timing.busy].map(|micros| micros as f64 / 1e6);
                given.speeds =
                    costs.calibrate(timing.mesh, step_and_busy, slowest.unwrap_or(link) as f64);
                // `step_time` prices the slow nodes that the job can do without.
                if slowest.is_some() && self.can_drop_slow_links(state) {
                    given.speeds.link = link as f64;
                }
                self.is_calibrated = true;
            }
        }
        // A script's activations are whatever its measured peak memory exceeds the estimate by.
        let peaks = all().filter_map(|node| node.peak).filter(|_| model.is_script);
        let excess =
            peaks.map(|(mesh, peak)| (peak as f64 - costs.price(mesh).peak.total()).max(0.0));
        given.activations = excess.reduce(f64::max);
        given.current = state.sealed_mesh();
        if let Some(oldest) = state.incidents().iter().rev().nth(RECENT_CHANGES - 1) {
            let seconds = now.0.saturating_sub(oldest.noticed.0) as f64 / 1e6;
            given.lifetime = (seconds / RECENT_CHANGES as f64).max(60.0);
        }
        self.known = Some((costs, given));
    }

    /// The worst case of the nodes' measurements. A worker that has just started has none yet.
    fn script_memory(&self) -> Option<ScriptMemory> {
        self.nodes.values().filter_map(|node| node.script).reduce(|all, one| ScriptMemory {
            activations: all.activations.max(one.activations),
            max_round: all.max_round.min(one.max_round),
            ..all
        })
    }

    fn can_drop_slow_links(&self, state: &JobState) -> bool {
        let slow: BTreeSet<&NodeId> = self.slow_links().map(|(name, _)| name).collect();
        let others = self.nodes.keys().filter(|name| !slow.contains(name));
        let others = others.filter_map(|name| state.nodes.get(name));
        !slow.is_empty() && state.is_enough(others.map(|node| (node, node.slots)))
    }

    fn refresh_slow_links(&mut self, now: Timestamp) {
        let before = std::mem::take(&mut self.slow_links);
        for (name, node) in self.nodes.iter().filter(|(_, node)| node.profile.replaces_slow_nodes) {
            let Some(rate) = node.slow_link else { continue };
            let known = before.get(name).filter(|link| link.probe_number == node.probes);
            let heard_at = known.map_or(now, |link| link.heard_at);
            let is_recent = now.0.saturating_sub(heard_at.0) < SLOW_LINK_LIFETIME;
            let rate = is_recent.then_some(rate as f64);
            let link = SlowLink { probe_number: node.probes, heard_at, rate };
            self.slow_links.insert(name.clone(), link);
        }
    }

    fn machine(&self, state: &JobState) -> Option<Machine> {
        let nodes = self.nodes.iter().map(|(name, measured)| Node {
            ranks: state.nodes[name].slots.max(1),
            ..measured.profile.node.clone()
        });
        let mut machine = Machine::of(&Vec::from_iter(nodes))?;
        machine.rates.nvlink =
            self.nodes.values().map(|node| node.profile.within_node).reduce(f64::min)?;
        machine.cap = self.nodes.values().filter_map(|node| node.cap).min();
        Some(machine)
    }

    /// The nodes whose links are far slower than the others', with their bytes per second.
    pub(super) fn slow_links(&self) -> impl Iterator<Item = (&NodeId, f64)> {
        self.slow_links.iter().filter_map(|(name, link)| Some((name, link.rate?)))
    }

    /// The cost model, with assumed speeds until there are measurements.
    pub(crate) fn known(&self) -> Option<&(Costs, Conditions)> {
        self.known.as_ref()
    }

    /// The cost model, if the job has `sharding = "auto"`.
    pub(super) fn auto(&self) -> Option<&(Costs, Conditions)> {
        self.known.as_ref().filter(|(costs, _)| costs.model.auto)
    }

    /// The cost model, if it rests on measurements. Assumed speeds must not leave a node idle.
    pub(super) fn calibrated(&self) -> Option<&(Costs, Conditions)> {
        if self.is_calibrated { self.known.as_ref() } else { None }
    }

    /// A typical step of this generation, once it is measured.
    pub(super) fn step_seconds(&self, generation: Generation) -> Option<f64> {
        self.timed.filter(|(of, _)| *of == generation).map(|(_, seconds)| seconds)
    }

    /// Whether a rank has room for its state in `mesh`, and for its old shard during the transfer.
    /// A trainer that describes no model is assumed to fit.
    pub(super) fn holds_state(&self, mesh: layouts::mesh::Mesh) -> bool {
        self.known.as_ref().is_none_or(|(costs, _)| {
            let memory = costs.machine.gpu_bytes.unwrap_or(costs.machine.host_bytes);
            costs.model.state(mesh) * 2.0 < memory as f64
        })
    }

    pub(super) fn zone(&self, node: &NodeId) -> Option<&str> {
        self.nodes.get(node)?.profile.node.zone.as_deref()
    }
}
