//! `elastic bench scale`: what each phase of a large job costs one rank.
//!
//! A phase is a file with a function that runs the shipped code as one rank among many. The other
//! ranks do not exist, and nothing of the model's size is allocated.

mod digest;
mod experts;
mod import;
mod load;
mod reduce_scatter;
mod reshard;
mod start;
mod vote;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use clap::{Args, builder::PossibleValuesParser};
use common::{
    error::describe,
    exit::Exit,
    print::{bytes, grouped},
};
use engine::Engine;
use layouts::{
    mesh::Mesh,
    scatter::{self, Teams, Wave},
    stragglers::Workload,
};
use serde::Serialize;
use settings::{Config, schema::Device};
use startup::{Resolved, cost, machine};

use super::{Failure, keys, write_json};
use crate::engine_config::engine_config;

type Phase = (&'static str, fn(&Scale) -> Result<Cost>);

/// In the order of a job's life.
const PHASES: &[Phase] = &[
    // The job starts.
    ("start", start::measure),
    ("experts", experts::measure),
    ("import", import::import),
    ("index", load::index),
    ("load", load::load),
    // It takes a step.
    ("vote", vote::measure),
    ("reduce-scatter", reduce_scatter::measure),
    ("waves", reduce_scatter::waves),
    // It loses a node.
    ("reshard", reshard::measure),
    // It ends.
    ("digest", digest::measure),
];

/// These are measured again on the mesh that is left after the loss of a node.
const AFTER_LOSS: [&str; 5] = ["index", "load", "vote", "reduce-scatter", "waves"];

/// The micro-batches that each data-parallel rank computes in a step.
const TURNS: u32 = 16;
const MAX_MICRO_BATCHES: u32 = 1 << 16;

const USES: keys::Uses = &["model. lora. !lora.merge quantize. optimizer.name parallelism. \
    activation_checkpoint. training.local_batch_size training.global_batch_size training.seq_len \
    training.mixed_precision_param training.enable_cpu_offload elastic.nproc_per_node \
    elastic.peer_copies elastic.max_peer_copies elastic.reduction elastic.device"];

/// The job, unless arguments change it.
const LLAMA_70B: [&str; 8] = [
    "--model.name=llama3",
    "--model.flavor=70B",
    "--training.seq_len=8192",
    "--training.local_batch_size=1",
    "--training.mixed_precision_param=bfloat16",
    "--activation_checkpoint.mode=full",
    "--parallelism.sharding=FULL_SHARD",
    "--elastic.nproc_per_node=8",
];

/// Arguments of `elastic bench scale`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    /// Numbers of ranks.
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [64, 1024, 4096])]
    #[arg(value_parser = clap::value_parser!(u32).range(16..=16_384))]
    ranks: Vec<u32>,
    /// Measure only these phases.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(PHASES.iter().map(|phase| phase.0)))]
    phases: Vec<String>,
    /// Write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The simulated job, at one number of ranks.
struct Scale {
    config: Config,
    mesh: Mesh,
    /// The mesh before any loss, which saved the checkpoint.
    first_mesh: Mesh,
}

/// What a phase costs one rank. `None` where the phase does not count it.
#[derive(Debug, Default, Serialize)]
struct Cost {
    /// The time in this process, without any network.
    #[serde(rename = "seconds", serialize_with = "as_seconds")]
    time: Option<Duration>,
    /// The bytes received from other ranks or from storage.
    bytes: Option<u64>,
    /// Kernels and collectives, or requests to the storage.
    launches: Option<u64>,
    sockets: Option<u64>,
    /// Bytes held.
    memory: Option<u64>,
}

#[derive(Debug, Serialize)]
struct Row {
    phase: &'static str,
    ranks: u32,
    /// The nodes lost since the batch size was chosen.
    lost_nodes: u32,
    #[serde(flatten)]
    cost: Cost,
}

impl Scale {
    /// Llama 70B under `FULL_SHARD` on 8-GPU nodes, with [`TURNS`] turns, changed by `overrides`.
    fn new(ranks: u32, overrides: &[String]) -> Result<Self> {
        let key = |text: &str| text.split('=').next().unwrap_or_default().replace('-', "_");
        let is_kept = |ours: &String| overrides.iter().all(|theirs| key(theirs) != key(ours));
        let ours = LLAMA_70B.map(String::from).into_iter().filter(is_kept);
        let arguments: Vec<_> = ours.chain(overrides.iter().cloned()).collect();
        let resolved = Resolved::load(None, &arguments)?;
        keys::note(&resolved, keys::unused(&resolved, USES));
        let Resolved { mut config, origins, .. } = resolved;
        if config.elastic.device == Device::Auto {
            config.elastic.device = Device::Cuda;
        }
        let mesh = config.parallel().fit(config.sharding(), ranks, config.micro_batches());
        let mesh = mesh.filter(|mesh| mesh.ranks() == ranks).with_context(|| {
            format!("--ranks {ranks}: the parallelism degrees and the batch size give no such mesh")
        })?;
        let micro_batches = match origins.contains_key("training.global_batch_size") {
            true => config.cost(mesh)?.micro_batches,
            false => MAX_MICRO_BATCHES.min(TURNS.max(mesh.stages) * mesh.degree()),
        };
        config.training.global_batch_size =
            i64::from(micro_batches) * i64::from(config.micro_batch_size());
        Ok(Self { config, mesh, first_mesh: mesh })
    }

    /// The same job and batch on one node less.
    fn without_a_node(&self) -> Option<Self> {
        let config = self.config.clone();
        let ranks = self.mesh.ranks().saturating_sub(config.elastic.nproc_per_node);
        let mesh = config.parallel().fit(config.sharding(), ranks, config.micro_batches())?;
        Some(Self { config, mesh, first_mesh: self.mesh })
    }

    /// The nested groups of ranks, starting with its node, within which rank 0 sums gradients.
    fn teams(&self) -> Teams {
        Teams::new(self.mesh, 0, |rank| rank / self.config.elastic.nproc_per_node)
    }

    /// The waves of a step under FSDP, as `[replica][round][wave]`. A round's micro-batches share
    /// an all-gather, and a wave's a reduce-scatter. Rounds are as large as `elastic plan` expects.
    fn rounds(&self) -> Result<Vec<Vec<Vec<Wave>>>> {
        let (run, mesh) = (cost::trained_cost(&self.config, self.mesh)?, self.mesh);
        let shares = Workload::even(mesh, run.sharding, run.micro_batches).shares;
        let size = cost::on_machine(&self.config, mesh, machine::planned_machine(&self.config))?
            .price(mesh)
            .round;
        let rounds = |at| scatter::rounds(shares.of(at), shares.total(), mesh.shards, size);
        Ok((0..shares.ranks()).map(rounds).collect())
    }

    /// An engine of the job, which has the layout but no tensors.
    fn engine(&self) -> Result<Engine> {
        let micro_batches = self.config.cost(self.mesh)?.micro_batches;
        Ok(Engine::new(engine_config(&self.config, micro_batches, None)?)?)
    }
}

pub(super) fn run(arguments: &Arguments, overrides: &[String]) -> Result<(), Failure> {
    let Arguments { ranks, phases, json } = arguments;
    let scales: Result<Vec<_>> = ranks.iter().map(|ranks| Scale::new(*ranks, overrides)).collect();
    let scales = scales.map_err(|error| Failure(Exit::Usage, describe(error)))?;
    let smaller = Vec::from_iter(scales.iter().filter_map(Scale::without_a_node));
    print_row(["phase", "ranks", "time", "received", "launches", "sockets", "memory"].map(Some));
    let mut rows = Vec::new();
    for &(phase, measure) in PHASES {
        if !phases.is_empty() && !phases.iter().any(|wanted| wanted == phase) {
            continue;
        }
        if phase == "experts" && !overrides.is_empty() {
            eprintln!("elastic: note: the phase experts does not use {}", overrides.join(" "));
        }
        let whole = scales.iter().map(|scale| (scale, 0));
        let smaller = smaller.iter().filter(|_| AFTER_LOSS.contains(&phase));
        for (scale, lost_nodes) in whole.chain(smaller.map(|scale| (scale, 1))) {
            let ranks = scale.mesh.ranks();
            let cost = measure(scale).with_context(|| format!("{phase}, {ranks} ranks"))?;
            print_row([
                Some(phase.to_owned()),
                Some(grouped(ranks.into())),
                cost.time.map(|time| format!("{:.1} ms", time.as_secs_f64() * 1e3)),
                cost.bytes.map(bytes),
                cost.launches.map(grouped),
                cost.sockets.map(grouped),
                cost.memory.map(bytes),
            ]);
            rows.push(Row { phase, ranks, lost_nodes, cost });
        }
    }
    write_json(json.as_deref(), &rows)
}

fn print_row(cells: [Option<impl AsRef<str>>; 7]) {
    let [phase, rest @ ..] = cells.each_ref().map(|cell| cell.as_ref().map_or("-", AsRef::as_ref));
    println!("{phase:<16}{}", rest.map(|cell| format!("{cell:>12}")).concat());
}

fn as_seconds<S: serde::Serializer>(time: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
    time.map(|time| time.as_secs_f64()).serialize(to)
}
