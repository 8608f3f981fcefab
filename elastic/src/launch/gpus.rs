//! Gives every worker on this machine its own GPU: NCCL refuses two ranks on one.

use anyhow::{Result, anyhow, bail};
use common::print::counted;
use transport::collective::{Gpu, Libraries};

/// Selects the GPUs of a process. A worker uses the one whose index is its slot.
pub(crate) const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// The value of [`VISIBLE_DEVICES`] for each of `nodes` nodes with `workers` workers each.
/// `flag` is the one that has set `nodes`.
pub(crate) fn assign(nodes: u32, workers: u32, flag: &str) -> Result<Vec<String>> {
    let visible = std::env::var(VISIBLE_DEVICES).ok();
    let count = Gpu::count(&Libraries::default()).map_err(|error| {
        let selection = selection_note(visible.as_deref());
        anyhow!(
            "elastic.device = \"cuda\", but this machine has no NVIDIA GPU available{selection}: \
             {error}; set elastic.device = \"cpu\" to train without one"
        )
    })?;
    partition(visible.as_deref(), count as usize, nodes as usize, workers as usize, flag)
}

fn partition(
    visible: Option<&str>,
    count: usize,
    nodes: usize,
    workers: usize,
    flag: &str,
) -> Result<Vec<String>> {
    // Entries are indices or UUIDs. The driver ignores those from the first invalid one on.
    let gpus: Vec<String> = match visible {
        Some(list) => list.split(',').take(count).map(|gpu| gpu.trim().to_owned()).collect(),
        None => (0..count).map(|gpu| gpu.to_string()).collect(),
    };
    if gpus.len() >= nodes * workers {
        return Ok(gpus.chunks(workers).take(nodes).map(|gpus| gpus.join(",")).collect());
    }
    let remedy = match (gpus.len(), nodes, workers) {
        (0, ..) => "make a GPU visible",
        (_, 1, _) => "lower elastic.nproc_per_node",
        (_, _, 1) => &format!("lower {flag}"),
        _ => &format!("lower {flag} or elastic.nproc_per_node"),
    };
    bail!(
        "NCCL needs one GPU per worker, {} in all ({} × {}), but this machine has {}{}: {remedy}, \
         or set elastic.device = \"cpu\"",
        nodes * workers,
        counted(nodes, "node"),
        counted(workers, "worker"),
        counted(gpus.len(), "visible GPU"),
        selection_note(visible),
    )
}

fn selection_note(visible: Option<&str>) -> String {
    visible.map(|list| format!(" ({VISIBLE_DEVICES}={list})")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_disjoint_gpus_from_the_users_selection() {
        assert_eq!(partition(None, 8, 2, 3, "--standalone").unwrap(), ["0,1,2", "3,4,5"]);
        assert_eq!(
            partition(Some("7, 2,GPU-ab,0"), 4, 2, 2, "--standalone").unwrap(),
            ["7,2", "GPU-ab,0"]
        );
    }

    #[test]
    fn too_few_gpus_are_refused_with_the_counts() {
        let error = partition(Some("3,-1,2"), 1, 2, 1, "--standalone").unwrap_err();
        assert_eq!(
            common::error::describe(error),
            "NCCL needs one GPU per worker, 2 in all (2 nodes × 1 worker), but this machine has 1 \
             visible GPU (CUDA_VISIBLE_DEVICES=3,-1,2): lower --standalone, or set elastic.device \
             = \"cpu\""
        );
    }
}
