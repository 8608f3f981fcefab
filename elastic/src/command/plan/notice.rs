//! Estimates for `elastic plan` whether a job can rescue its state within a preemption notice: by a
//! handover, which sends the leaving nodes' shards to the others, or by saving a checkpoint.

use settings::Config;

use super::{Planned, Table, size};

/// Assumed seconds to detect the notice, stop the step and connect. Capped at half of the notice.
const OVERHEAD: f64 = 10.0;
/// Assumed bytes per second from a node to the storage, up to half of its link.
const STORAGE_RATE: f64 = 2e9;

/// The field names are those of `elastic plan --json`.
#[derive(serde::Serialize)]
pub(super) struct NoticeEstimate {
    seconds: f64,
    /// The most nodes that can be preempted at once without a save, whichever they are.
    handover_nodes: u32,
    /// The flag or key that would raise that number.
    handover_limit: Option<&'static str>,
    save_fits: bool,
    assumed_storage_bytes_per_s: f64,
    needed_storage_bytes_per_s: f64,
}

impl NoticeEstimate {
    /// `None` unless `elastic.preemption_notice` names a cloud.
    pub(super) fn of(config: &Config, planned: &Planned) -> Option<Self> {
        let seconds =
            crate::command::run::machine::preemption::notice_length(config)?.as_secs_f64();
        let usable = seconds - OVERHEAD.min(seconds / 2.0);
        let nodes = planned.layout.order.len() as u32;
        let limit = (1..nodes).find_map(|taken| Some((taken, limit(planned, taken, usable)?)));
        let assumed = STORAGE_RATE.min(planned.speeds.link / 2.0) * f64::from(nodes);
        let needed = planned.checkpoint_bytes() / usable;
        Some(Self {
            seconds,
            handover_nodes: limit.map_or(nodes, |(taken, _)| taken) - 1,
            handover_limit: limit.map(|(_, name)| name),
            save_fits: config.checkpoint.enable && needed <= assumed,
            assumed_storage_bytes_per_s: assumed,
            needed_storage_bytes_per_s: needed,
        })
    }

    pub(super) fn add_rows(&self, table: &mut Table, config: &Config) {
        let taken = self.handover_nodes;
        let mut text = format!("an estimated {taken} of the nodes can hand over their state");
        text.extend(self.handover_limit.map(|name| format!(", limited by {name}")));
        table.row(&format!("in a notice of {:.0} s", self.seconds), text);
        let fits = if self.save_fits { "fits" } else { "does not fit" };
        let assumed = size(self.assumed_storage_bytes_per_s);
        let needed = size(self.needed_storage_bytes_per_s);
        let save = format!("a save {fits}: it needs {needed}/s of storage; {assumed}/s is assumed");
        let save = if config.checkpoint.enable { &save } else { "checkpoint.enable is off" };
        table.row("  if more or all are taken", save);
    }
}

/// The flag or key that keeps some choice of `taken` nodes from handing over in `usable` seconds.
fn limit(planned: &Planned, taken: u32, usable: f64) -> Option<&'static str> {
    let layout = &planned.layout;
    let leaving_ranks = taken * layout.on_node;
    let replicas = layout.mesh.copies();
    // A node that stays has `on_node` ranks, each with its own shard and `copies` peer copies.
    // Any other shard goes missing if all its replicas leave, and the remaining ranks divide those.
    let held = layout.on_node * (1 + layout.copies);
    let others = (layout.mesh.ranks() / replicas).saturating_sub(held);
    let missing = (leaving_ranks / replicas).min(others).max(1);
    let per_rank = missing.div_ceil(layout.mesh.ranks() - leaving_ranks);
    let shard_seconds = layout.transfer_seconds(planned.speeds.link) / f64::from(1 + layout.copies);
    let copies_that_fit = layout.capacities[0] / layout.on_node;
    match copies_that_fit {
        _ if taken <= layout.tolerance.nodes => None,
        _ if planned.costs.model.max_copies == 0 => Some("elastic.peer_copies"),
        room if room < layout.copies + per_rank => Some("--host-memory"),
        _ => (f64::from(per_rank) * shard_seconds > usable).then_some("--gbit"),
    }
}
