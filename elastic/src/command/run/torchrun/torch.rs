//! Questions about devices that only the script's PyTorch can answer.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use common::error::describe;
use startup::{machine::query, python};

/// torch has no public function for this, and its first parameter has been renamed.
const NUMA_CPUS: &str = "
import inspect, sys
from torch.numa import binding
find = binding._get_logical_cpus_to_bind_to
index = next(iter(inspect.signature(find).parameters))
options = binding.NumaOptions(affinity_mode=binding.AffinityMode(sys.argv[1]))
print([sorted(find(**{index: i}, numa_options=options)) for i in range(int(sys.argv[2]))])
";

/// The last line that `code` prints, as JSON.
fn ask<T: serde::de::DeserializeOwned>(code: &str, arguments: &[&str]) -> Result<T> {
    let last = |text: &str| text.lines().next_back().unwrap_or_default().to_owned();
    let [answer, _] = query(Path::new(&python()), &[&["-c", code][..], arguments].concat())
        .map_err(|error| anyhow!("{}: {}", python().display(), last(&describe(error))))?;
    serde_json::from_str(&last(&answer)).map_err(|_| anyhow!("torch answered {answer:?}"))
}

/// The number of devices of `torch.MODULE`.
pub(super) fn devices(module: &str) -> Result<u32> {
    match ask(&format!("import torch; print(torch.{module}.device_count())"), &[])? {
        0 => bail!("torch.{module} finds no device on this machine"),
        count => Ok(count),
    }
}

/// The CPUs of each local rank under `--numa-binding`.
pub(super) fn numa_cpus(mode: &str, processes: u32) -> Result<Vec<Vec<usize>>> {
    let cpus: Vec<Vec<usize>> = ask(NUMA_CPUS, &[mode, &processes.to_string()])
        .with_context(|| format!("--numa-binding {mode}"))?;
    if let Some(rank) = cpus.iter().position(Vec::is_empty) {
        bail!("--numa-binding {mode}: no allowed CPU is near the device of rank {rank}");
    }
    Ok(cpus)
}
