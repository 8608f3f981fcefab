//! `elastic bench step`: one rank beside eager PyTorch, or several beside DDP and FSDP2.

use std::path::PathBuf;

use clap::Args;
use layouts::model::NAMES;
use serde::Serialize;

use super::{
    Failure, Job,
    group::Group,
    keys::ENGINE,
    median,
    pytorch::{self, How},
};

/// Arguments of `elastic bench step`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    job: Job,
    /// Ranks, each a process.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    ranks: u32,
    /// Steps to measure, after two to warm up.
    #[arg(long, value_name = "N", default_value_t = 10)]
    steps: usize,
    /// A Python interpreter with torch, which runs the same steps for comparison.
    #[arg(long, value_name = "FILE", env = "ELASTIC_TEST_PYTHON")]
    python: Option<PathBuf>,
    /// Also compare one rank with torch.compile.
    #[arg(long, requires = "python", conflicts_with = "ranks")]
    compile: bool,
    /// Also measure elastic with this key changed, such as elastic.compute_threads=2.
    #[arg(long, value_name = "KEY=VALUE")]
    vs: Vec<String>,
}

/// One side of the comparison.
#[derive(Debug, Serialize)]
struct Row {
    name: String,
    ranks: u32,
    tokens: u64,
    median_ms: f64,
    min_ms: f64,
    max_ms: f64,
    tokens_per_s: f64,
    /// Nanoseconds of the optimizer for a parameter that a rank updates.
    update_ns: f64,
    /// The largest resident set of a rank.
    peak_bytes: u64,
}

const WARM_UP: usize = 2;

pub(super) fn run(arguments: &Arguments, overrides: &[String]) -> Result<(), Failure> {
    let Arguments { job, ranks, steps, python, compile, vs } = arguments;
    let folder = common::scratch::Scratch::new()?;
    // What PyTorch calls so, and the part of the parameters that a rank updates.
    let sides = match ranks {
        1 if *compile => vec![("NO_SHARD", vec![How::Eager, How::Compiled], 1)],
        1 => vec![("NO_SHARD", vec![How::Eager], 1)],
        _ => vec![
            ("NO_SHARD", vec![How::Ddp, How::DdpTuned], 1),
            ("FULL_SHARD", vec![How::Fsdp2, How::Fsdp2Tuned, How::Fsdp2OneUnit], *ranks),
        ],
    };
    let (mut groups, mut tokens, mut parameters) = (Vec::new(), 0, 0.0);
    for (sharding, peers, part) in sides {
        let fixed = format!("--parallelism.sharding={sharding}");
        let config = job.load(overrides, &[&fixed], &[ENGINE])?;
        let micro_batches = u64::from(config.micro_batches().unwrap_or(*ranks));
        let (batch, time) = (config.micro_batch_size(), config.training.seq_len);
        tokens = micro_batches * u64::from(batch) * u64::from(time);
        parameters = config.footprint()?.parameters as f64;
        let name = if *ranks == 1 { "elastic".into() } else { format!("elastic {sharding}") };
        groups.push((Group::ours(name, &config, *ranks as usize, &[])?, part));
        for change in vs {
            let changed = [overrides, &[format!("--{change}")]].concat();
            let changed = job.load(&changed, &[&fixed], &[ENGINE])?;
            let sizes = |of: &settings::Config| {
                (
                    of.micro_batches(),
                    of.training.local_batch_size,
                    of.training.seq_len,
                    of.footprint().ok().map(|model| model.parameters),
                )
            };
            if sizes(&changed) != sizes(&config) {
                return Err(Failure(
                    common::exit::Exit::Usage,
                    format!(
                        "--vs {change} changes the model or the batch: measure it in a run of its own"
                    ),
                ));
            }
            groups.push((Group::ours(change, &changed, *ranks as usize, &[])?, part));
        }
        // PyTorch's side knows the models that come with the engine, and spreads Llama.
        let name = &*config.model.name.0;
        let known = if *ranks == 1 { NAMES.contains(&name) } else { name == "llama3" };
        let known = known && startup::model::extensions(&config)? == Default::default();
        if let Some(python) = python.as_ref().filter(|_| known) {
            for how in peers {
                groups.push((pytorch::start(python, folder.path(), &config, how, *ranks)?, part));
            }
        }
    }
    let mut times = vec![Vec::new(); groups.len()];
    for index in 0..steps.max(&1) + WARM_UP {
        for ((group, _), times) in groups.iter_mut().zip(&mut times) {
            let (seconds, seen) = group.steps(1)?;
            if index >= WARM_UP {
                times.push((seconds, seen[0].update));
            }
        }
    }
    let rows = groups.iter().zip(&times).map(|((group, part), times)| {
        let steps = || times.iter().map(|(seconds, _)| seconds * 1e3);
        let median_ms = median(steps().collect());
        let update = median(times.iter().map(|(_, update)| *update).collect());
        Row {
            name: group.name.clone(),
            ranks: *ranks,
            tokens,
            median_ms,
            peak_bytes: group.peak_memory(),
            min_ms: steps().fold(f64::INFINITY, f64::min),
            max_ms: steps().fold(0.0, f64::max),
            tokens_per_s: tokens as f64 / median_ms * 1e3,
            update_ns: update * 1e9 * f64::from(*part) / parameters,
        }
    });
    let rows: Vec<Row> = rows.collect();
    print(&rows);
    job.write(&rows)
}

fn print(rows: &[Row]) {
    println!(
        "{:<36} ranks  tokens  median ms      min      max  tokens/s  optimizer ns/parameter  peak MB",
        ""
    );
    for row in rows {
        println!(
            "{:<36} {:>5}  {:>6}  {:>9.1} {:>8.1} {:>8.1}  {:>8.0}  {:>22.2}  {:>7}",
            row.name,
            row.ranks,
            row.tokens,
            row.median_ms,
            row.min_ms,
            row.max_ms,
            row.tokens_per_s,
            row.update_ns,
            row.peak_bytes / 1_000_000
        );
    }
}
