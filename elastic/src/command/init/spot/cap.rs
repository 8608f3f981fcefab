//! The default limit on an AWS fleet's node hours.

use std::path::Path;

use dcp::Dir;
use settings::schema::Device;

use super::{Job, STALL_MINUTES};
use crate::command::plan::{Input, Sizes};

/// The estimates may be far off, and they leave out failures.
const MARGIN: f64 = 3.0;
/// How long a job without an estimate may keep all of its nodes.
const WEEK_HOURS: f64 = 168.0;
const MAX_STATE_BYTES: u64 = 1 << 20;

/// Enough for the size that needs the most, and for a slow start of each node.
pub(super) fn node_hours(job: &Job, planned: &Input, sizes: &Sizes) -> f64 {
    let nodes = f64::from(planned.config.elastic.max_nodes);
    let starts = nodes * f64::from(STALL_MINUTES) / 60.0;
    // The estimates are for the machine's GPUs.
    let is_on_gpus = job.config.elastic.device != Device::Cpu;
    let training = sizes.node_hours().reduce(f64::max).filter(|_| is_on_gpus);
    let allowed = training.map_or(nodes * WEEK_HOURS, |hours| MARGIN * hours + starts);
    (used(planned).unwrap_or(0.0) + allowed).ceil()
}

/// The hours of earlier launches, which the scaler counts too.
fn used(planned: &Input) -> Option<f64> {
    if planned.data.is_job_unread {
        return None;
    }
    let checkpoints = planned.config.checkpoint.folder.trim_end_matches('/');
    let fleet = Dir::at(Path::new(&format!("{checkpoints}-fleet"))).ok()?;
    let state = fleet.read("state.json", MAX_STATE_BYTES).ok()?;
    serde_json::from_slice::<serde_json::Value>(&state).ok()?["node_hours"].as_f64()
}
