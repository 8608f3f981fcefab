//! PyTorch's side, in processes of its own.

use std::{path::Path, process::Command};

use anyhow::{Context, Result};
use serde_json::json;
use settings::{Config, schema::ComputePrecision};

use super::group::Group;
use crate::engine_config;

/// The models, as they judge our checkpoints too.
const MODELS: &str = include_str!("models.py");
const SCRIPT: &str = include_str!("pytorch.py");

/// How PyTorch spreads a model over ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum How {
    /// One rank.
    Eager,
    /// One rank, with `torch.compile`.
    Compiled,
    /// Replicas.
    Ddp,
    /// Replicas whose gradients are views of the buckets, with a static graph.
    DdpTuned,
    /// Everything cut, by block.
    Fsdp2,
    /// The same, but the weights stay gathered within a step.
    Fsdp2Tuned,
    /// The same, with one unit for the model instead of one for each block.
    Fsdp2OneUnit,
}

impl How {
    fn name(self) -> &'static str {
        match self {
            Self::Eager => "eager",
            Self::Compiled => "compiled",
            Self::Ddp => "DDP",
            Self::DdpTuned => "DDP tuned",
            Self::Fsdp2 => "FSDP2",
            Self::Fsdp2Tuned => "FSDP2 tuned",
            Self::Fsdp2OneUnit => "FSDP2 one unit",
        }
    }
}

/// A group with the model and the batches of a configuration. `folder` lives as long.
pub(super) fn start(
    python: &Path,
    folder: &Path,
    config: &Config,
    how: How,
    ranks: u32,
) -> Result<Group> {
    let file = |name: &str, text: &str| {
        let path = folder.join(name);
        std::fs::write(&path, text).with_context(|| path.display().to_string())
    };
    file("step.py", SCRIPT)?;
    file("models.py", MODELS)?;
    let shape = engine_config::shape(config)?;
    let own = shape.outline()?.parameters().into_iter().filter(|param| param.tied.is_none());
    let parameters: Vec<_> = own.map(|param| (param.name, param.shape)).collect();
    let training = &config.training;
    let kind = match training.mixed_precision_param {
        ComputePrecision::Float32 => "float32",
        ComputePrecision::Bfloat16 | ComputePrecision::Float16 => "bfloat16",
    };
    let command = |rank: u32| {
        let arguments = json!({
            "shape": shape,
            "parameters": parameters,
            "rank": rank,
            "ranks": ranks,
            "batch": training.local_batch_size,
            "time": training.seq_len,
            "micro_batches": config.micro_batches().unwrap_or(ranks),
            "kind": kind,
            "threads": config.elastic.compute_threads,
            "how": how.name(),
            "store": folder.join(how.name().replace(' ', "-")),
        });
        let mut command = Command::new(python);
        command.arg(folder.join("step.py")).arg(arguments.to_string());
        // A libtorch for this process is not PyTorch's own.
        command.env_remove("LD_LIBRARY_PATH").env("OMP_NUM_THREADS", "1");
        command
    };
    let mut group = Group::start("PyTorch", (0..ranks).map(command))?;
    group.name = format!("PyTorch {} {}", group.greetings[0], how.name());
    Ok(group)
}
