//! `elastic bench state`: how long a replicated job takes to start, and a new rank to join it.

use std::{path::PathBuf, time::Instant};

use anyhow::Result;
use clap::Args;
use common::scratch::Scratch;
use serde::Serialize;

use super::{
    Failure, Job,
    group::Group,
    keys::Uses,
    median,
    pytorch::{self, How},
};

/// Arguments of `elastic bench state`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    job: Job,
    /// Ranks, each a process. The last one is the one that joins.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(2..=64))]
    ranks: u32,
    /// Measurements of each row.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// A Python interpreter with torch, which builds the same model for comparison.
    #[arg(long, value_name = "FILE", env = "ELASTIC_TEST_PYTHON")]
    python: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    median_ms: f64,
    peak_bytes: u64,
}

/// This benchmark takes no step, so only the keys that shape the state matter.
const USES: Uses = &["model. lora. !lora.merge quantize. optimizer.name optimizer.param_groups \
    parallelism. !parallelism.fsdp_ training.dataset_path training.seq_len training.seed \
    training.local_batch_size training.global_batch_size training.mixed_precision_param \
    elastic.compute_threads"];

pub(super) fn run(arguments: &Arguments, overrides: &[String]) -> Result<(), Failure> {
    let Arguments { job, ranks, rounds, python } = arguments;
    let config = job.load(overrides, &["--parallelism.sharding=NO_SHARD"], USES)?;
    let (folder, mut samples) = (Scratch::new()?, Vec::new());
    let ours = |flags| Group::ours("elastic", &config, *ranks as usize, flags);
    for _ in 0..*rounds {
        samples.push(start("start", || ours(&[]))?);
        if let Some(python) = python {
            samples.push(start("PyTorch's start", || {
                pytorch::start(python, folder.path(), &config, How::Eager, *ranks)
            })?);
        }
        let mut group = ours(&["--joins"])?;
        group.steps(0)?; // This returns once all ranks are ready.
        // "transfer" is the baseline for "join": it only sends as many bytes as the state has.
        for name in ["join", "transfer"] {
            samples.push((name, group.run(name)?.0, group.peak_memory()));
        }
    }
    println!("{:<16} median ms  peak MB of a rank", "");
    let mut rows = Vec::new();
    let first_round = &samples[..samples.len() / *rounds as usize];
    for &(name, _, peak_bytes) in first_round {
        let of_row = samples.iter().filter(|(row, ..)| *row == name);
        let median_ms = median(of_row.map(|(_, seconds, _)| seconds * 1e3).collect());
        println!("{name:<16} {median_ms:>9.1}  {:>17}", peak_bytes / 1_000_000);
        rows.push(Row { name, median_ms, peak_bytes });
    }
    job.write(&rows)
}

/// The seconds from spawning a group until it could step, and its peak memory.
fn start(name: &str, spawn: impl FnOnce() -> Result<Group>) -> Result<(&str, f64, u64)> {
    let began = Instant::now();
    let mut group = spawn()?;
    group.steps(0)?;
    Ok((name, began.elapsed().as_secs_f64(), group.peak_memory()))
}
