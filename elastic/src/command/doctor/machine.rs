//! The checks of a machine's GPUs, and of what NCCL needs beside them.

use anyhow::{Context, anyhow, bail};
use settings::{Config, schema::Device};
use startup::{machine::driver, python};
use transport::collective::{Gpu, Libraries};

use super::{Finding, ask, last_line};
use crate::command::bytes;

const SHARED_MEMORY: &str = "/dev/shm";
/// The minimum per GPU. Over sockets, NCCL 2.28 took 33 MB for each of FSDP's three communicators.
const LEAST_SHARED_BYTES: u64 = 100_000_000;
/// A safe size per GPU. Between four GPUs without peer access, NCCL took 161 MB for each.
const AMPLE_SHARED_BYTES: u64 = 256 << 20;

/// Whether the job must not train without this machine's GPUs.
pub(super) fn needs_gpus(config: &Config) -> bool {
    match config.elastic.device {
        Device::Cuda => true,
        Device::Cpu => false,
        _ => startup::machine::has_gpu() || driver::failure().is_some(),
    }
}

pub(super) fn gpus(config: &Config) -> Finding {
    let advice = "To train on GPUs, check nvidia-smi and CUDA_VISIBLE_DEVICES";
    if let Some(driver::Failure { why, is_starting }) = driver::failure() {
        let advice = if is_starting { "Check that the fabric manager runs" } else { advice };
        bail!("{why}. {advice}");
    }
    let gpus = Gpu::list(&Libraries::default())
        .map_err(|error| anyhow!("{}. {advice}", last_line(&error.to_string())))?;
    let first = gpus.first().with_context(|| format!("none is visible. {advice}"))?;
    let found = format!("{} × {} with {}", gpus.len(), first.name, bytes(first.memory));
    if config.elastic.device == Device::Cpu {
        bail!("{found}, not tested because elastic.device is cpu");
    }
    // This fails if the machine has too few GPUs for the workers of one node.
    crate::launch::gpus::assign(1, config.elastic.nproc_per_node, "--standalone")?;
    Ok(found)
}

/// Whether the installed torch can use the GPUs that the driver sees.
pub(super) fn torch() -> Finding {
    let code = "import torch; print(torch.version.cuda, torch.cuda.is_available())";
    let [answer, _stderr] = ask(python(), &["-c", code])?;
    match answer.split_once(' ') {
        Some((version, "True")) => Ok(format!("torch uses the GPUs, with CUDA {version}")),
        Some(("None", _)) => bail!("torch is a build for CPUs: install one with CUDA"),
        found => bail!(
            "torch has CUDA {}, and finds no GPU; {}",
            found.unwrap_or_default().0,
            driver::version_advice()
        ),
    }
}

/// Checks the free shared memory. The flag is true if a job with several ranks is sure to fail.
pub(in crate::command) fn shared_memory(gpus: u32) -> (Finding, bool) {
    let free = rustix::fs::statvfs(SHARED_MEMORY)
        .map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    let (found, gpus) = (format!("{SHARED_MEMORY} has {} free", bytes(free)), u64::from(gpus));
    if free >= gpus * AMPLE_SHARED_BYTES {
        return (Ok(found), false);
    }
    let error = anyhow!(
        "{found}, and NCCL may need {}: start the container with --ipc host or --shm-size, or on \
         Kubernetes mount an emptyDir of medium Memory there",
        bytes(gpus * AMPLE_SHARED_BYTES)
    );
    (Err(error), free < gpus * LEAST_SHARED_BYTES)
}
