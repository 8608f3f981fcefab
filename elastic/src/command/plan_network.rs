//! The part of `elastic plan` that depends on the network: the layout, and the traffic that clouds
//! bill.

use clap::Args;
use config::Config;
use job::{
    estimate::Rates,
    mesh::Mesh,
    unstable::cost::{Conditions, Costs, PER_GBIT, Speeds},
};

use super::bytes;
use crate::cli::{PlanArgs, quantity};

#[derive(Default, Args)]
pub(super) struct NetworkArgs {
    /// Network bandwidth of a node in Gbit/s. By default, each GPU sends 45 GB/s.
    #[arg(long, value_name = "RATE", value_parser = quantity)]
    gbit: Option<f64>,
    /// Number of zones (--failure-domain) that the nodes are spread over.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    zones: Option<u32>,
}

/// A job's layout on a network.
pub(super) struct Network {
    pub(super) mesh: Mesh,
    pub(super) rates: Rates,
    /// Why `auto` has chosen it.
    pub(super) reason: Option<String>,
    costs: Costs,
    given: Conditions,
}

impl NetworkArgs {
    /// `mesh` is the one that the keys give.
    pub(super) fn plan(
        &self,
        args: &PlanArgs,
        config: &Config,
        mesh: Mesh,
    ) -> Result<Network, String> {
        let (costs, mut rates) = (config.costs(mesh, config.planned_machine())?, Rates::H100);
        let on_node = f64::from(args.gpus_per_node);
        rates.network = self.gbit.map_or(rates.network, |gbit| gbit * PER_GBIT / on_node);
        let mut given =
            Conditions::new(Speeds { link: rates.network * on_node, ..costs.assumed_speeds() });
        given.zones = self.zones.unwrap_or(1);
        if given.zones > args.nodes {
            return Err(format!(
                "--zones {} exceeds --nodes {}: lower it",
                given.zones, args.nodes
            ));
        }
        // As in a job, no node stands by unless the speeds are known.
        let (is_timed, most) = (costs.model.turn.is_some(), mesh.ranks());
        let fewest = config.elastic.min_nodes.max(2).saturating_mul(args.gpus_per_node);
        let ranks = if is_timed { fewest } else { most }..=most;
        if let Some(hint) = is_timed.then(|| costs.hint(mesh, ranks.clone(), &given)).flatten() {
            eprintln!("elastic: note: {hint}");
        } else if !is_timed && self.gbit.is_some() {
            eprintln!("elastic: note: --gbit gives a step time only for a built-in model on GPUs");
        }
        let chosen = costs.model.auto.then(|| costs.choose(ranks, &given)).flatten();
        // Only the plan's own step time has a pipeline's traffic at this bandwidth.
        let reason = chosen.map(|of| costs.explain(of, most, &given, is_timed && of.stages == 1));
        Ok(Network { mesh: chosen.unwrap_or(mesh), rates, reason, costs, given })
    }
}

impl Network {
    /// The data-parallel bytes of a step that pass the busiest node's link.
    pub(super) fn between_nodes(&self) -> f64 {
        self.costs.price(self.mesh).bytes_between_nodes()
    }

    /// The most that all nodes together send to other zones in a step.
    pub(super) fn between_zones(&self) -> f64 {
        let nodes = f64::from(self.mesh.ranks().div_ceil(self.costs.machine.ranks));
        nodes
            * self
                .costs
                .price(self.mesh)
                .bytes_between_zones(self.given.zones, self.costs.model.auto)
    }

    /// The bytes per hour between zones and to the checkpoint folder, at `step` seconds per step.
    pub(super) fn per_hour(&self, config: &Config, checkpoint: f64, step: f64) -> [f64; 2] {
        let keys = &config.checkpoint;
        let by_time = keys.interval_minutes.map_or(f64::INFINITY, |minutes| 60.0 * minutes);
        let interval = by_time.min(step * keys.interval as f64).max(step);
        let saved = if keys.enable { checkpoint / interval } else { 0.0 };
        [3600.0 * self.between_zones() / step, 3600.0 * saved]
    }

    /// The lines on billed traffic.
    pub(super) fn lines(
        &self,
        config: &Config,
        checkpoint: f64,
        step: Option<f64>,
    ) -> Vec<(&str, String)> {
        let (size, mut lines) = (|count: f64| bytes(count as u64), Vec::new());
        let hourly = step.map(|step| self.per_hour(config, checkpoint, step));
        if let Some([_, mut saved]) = hourly.filter(|_| config.checkpoint.enable) {
            let mut text = format!("{} per hour", size(saved));
            if config.checkpoint.recovery {
                saved = saved.max(3600.0 * checkpoint / shortest_recovery_interval());
                text += &format!(", up to {} with recovery checkpoints", size(saved));
            }
            lines.push(("  to the bucket or disk", text));
        }
        if self.given.zones > 1 {
            let hourly = hourly.map(|[sent, _]| format!(", {} per hour", size(sent)));
            let (sent, hourly) = (size(self.between_zones()), hourly.unwrap_or_default());
            lines.push((
                "between zones",
                format!("up to {sent} per step{hourly}, which clouds bill"),
            ));
        }
        lines
    }
}

fn shortest_recovery_interval() -> f64 {
    job::recovery::interval(Default::default(), Default::default()).as_secs_f64()
}
