//! The cost in dollars that `elastic plan --price` estimates for a job without failures.

use anyhow::{Result, anyhow};
use clap::Args;
use serde::Serialize;

use super::{Planned, totals::Totals};
use crate::{
    cli::{PlanArgs, quantity},
    command::grouped,
};

#[derive(Default, Args)]
pub(in crate::command) struct PriceArgs {
    /// Price of one node for one hour. Setting it adds the job's cost.
    #[arg(long, value_name = "DOLLARS", value_parser = quantity, allow_negative_numbers = true,
        conflicts_with = "svg")]
    pub(in crate::command) price: Option<f64>,
    /// The same node's price on demand, to compare the cost with.
    #[arg(long, value_name = "DOLLARS", value_parser = quantity, allow_negative_numbers = true,
        requires = "price")]
    pub(in crate::command) on_demand_price: Option<f64>,
    /// Price of one GB between zones, for the sender and the receiver together.
    #[arg(long, value_name = "DOLLARS", value_parser = traffic_price, allow_negative_numbers = true,
        default_value_t = 0.02, requires_all = ["price", "zones"])]
    pub(in crate::command) traffic_price: f64,
}

fn traffic_price(text: &str) -> Result<f64> {
    if text.parse() == Ok(0.0) {
        return Ok(0.0);
    }
    quantity(text).map_err(|error| anyhow!("{error}, or 0"))
}

/// In dollars. A value is `None` if it needs a time or a number of steps that is unknown.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Cost {
    pub(super) nodes_per_hour: f64,
    pub(super) traffic: Option<f64>,
    pub(super) total: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) on_demand_total: Option<f64>,
}

impl PriceArgs {
    /// `None` without a price. Idle nodes are paid for too.
    pub(super) fn cost(&self, args: &PlanArgs, planned: &Planned, totals: &Totals) -> Option<Cost> {
        let price = self.price?;
        let nodes = f64::from(args.nodes);
        // An empty sum of floats is -0.0.
        let step_traffic = self.traffic_price * planned.layout.bytes_between_zones().abs() / 1e9;
        let traffic = totals.traffic_steps.map(|steps| steps * step_traffic);
        let total = |price: f64| Some(price * nodes * totals.training_seconds? / 3600.0 + traffic?);
        Some(Cost {
            nodes_per_hour: price * nodes,
            traffic,
            total: total(price),
            on_demand_total: self.on_demand_price.and_then(total),
        })
    }

    /// The value of a single plan's `cost` row.
    pub(super) fn describe(&self, cost: Cost) -> String {
        let total =
            cost.total.map_or("total unknown".into(), |total| format!("about {}", dollars(total)));
        let mut text = format!("{total}: {} per hour for the nodes", dollars(cost.nodes_per_hour));
        if let Some(traffic) = cost.traffic.filter(|traffic| *traffic > 0.0) {
            text += &format!(", and {} for {}", dollars(traffic), self.describe_traffic());
        }
        text.extend(cost.on_demand_total.map(|it| format!("; on demand, about {}", dollars(it))));
        text
    }

    pub(super) fn describe_traffic(&self) -> String {
        format!("traffic between zones at ${} per GB (--traffic-price)", self.traffic_price)
    }
}

pub(super) fn dollars(value: f64) -> String {
    format!("${}", amount(value))
}

pub(super) fn amount(value: f64) -> String {
    if value < 100.0 { format!("{value:.2}") } else { grouped(value.round() as u64) }
}
