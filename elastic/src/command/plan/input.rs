//! Loads the job that `elastic plan` estimates: its keys, its size and what its data tells.

use std::{io::Write, path::Path};

use anyhow::{Context as _, Result, bail};
use common::error::describe;
use dcp::storage::is_url;
use settings::{
    Config, Keys, Origin,
    schema::Device,
    value::{Field, Value},
};
use startup::{Context, Hardware, Resolved, cost, impatience, import, machine};
use tempfile::NamedTempFile;

use super::Options;
use crate::{
    cli::PlanArgs,
    command::{init, preflight, run::start::preview::Preview},
};

/// More than any cluster, and few enough to draw.
const MAX_RANKS: u32 = 1 << 20;

/// With any of these, the starter's batch is the user's.
const BATCH_KEYS: [&str; 3] =
    ["training.local_batch_size", "training.global_batch_size", "sft.packing"];

pub(in crate::command) struct Input {
    /// With the size that the job's keys or the machine type give.
    pub(super) args: PlanArgs,
    /// With the keys that follow from the data.
    pub(in crate::command) config: Config,
    pub(in crate::command) data: Preview,
    /// `training.dataset_path` as it was given.
    pub(super) data_path: String,
    /// Names the keys that the size comes from.
    pub(super) size_origin: String,
}

impl Input {
    /// Prints the job's notes and warnings.
    pub(super) fn load(mut args: PlanArgs, options: &Options) -> Result<Self> {
        impatience::enable();
        let data = options.data.as_deref().map(import::data_path);
        args.overrides.extend(data.map(|path| format!("--training.dataset_path={path}")));
        let (mut resolved, size_origin) = resolve(&mut args, options)?;
        resolved.config.elastic.nproc_per_node = args.gpus_per_node;
        let gpu = options.cluster.chosen_gpu();
        if let Some(gpu) = gpu {
            if resolved.given.get("elastic.device") == Some(&Device::Cpu.to_value()) {
                eprintln!("elastic: note: --gpu {} replaces elastic.device = \"cpu\"", gpu.name);
            }
            resolved.config.elastic.device = Device::Cuda;
        }
        machine::resolve_device(&mut resolved.config);
        resolved.notes.iter().for_each(|note| eprintln!("elastic: note: {note}"));
        let largest = options.max_nodes.unwrap_or(args.nodes);
        let ranks = largest.checked_mul(args.gpus_per_node).filter(|ranks| *ranks <= MAX_RANKS);
        let Some(ranks) = ranks else {
            let devices = args.gpus_per_node;
            bail!("{largest} nodes of {devices} devices exceed the limit of {MAX_RANKS} ranks");
        };
        match cost::check_pipelines(&resolved.config, args.nodes) {
            // Only warn: a torchtitan file's batch depends on the cluster, which is yet to be chosen.
            Err(error) if !resolved.origins.contains_key("training.global_batch_size") => {
                let why = describe(error);
                eprintln!("elastic: warning: `elastic run` would refuse this job: {why}");
            }
            checked => checked?,
        }
        let data_path = resolved.config.training.dataset_path.clone();
        let (mut config, data) =
            preflight::dry_run(&resolved, Some(largest), /* estimates */ true)?;
        // Examples that were not read may each fill a sequence.
        if let (None, Some(examples)) = (config.micro_batches(), config.sft.examples_per_step)
            && config.sft.enable
        {
            let sequences = examples.next_multiple_of(config.micro_batch_size().max(1));
            config.training.global_batch_size = sequences.into();
        }
        // A warmup that the user has not set fits the job.
        let has_warmup = resolved.origins.contains_key("lr_scheduler.warmup_steps");
        let schedule = startup::schedule_note(&config).filter(|_| has_warmup);
        let notes = [
            schedule,
            machine::precision_note(&config, ranks, gpu),
            machine::gpu_note(&config, gpu),
        ];
        notes.into_iter().flatten().for_each(|note| eprintln!("elastic: note: {note}"));
        let max_nodes = config.elastic.max_nodes;
        if max_nodes < largest {
            eprintln!("elastic: note: nodes beyond elastic.max_nodes = {max_nodes} are idle");
        }
        let keys = Keys(&args.overrides);
        let has_batch = BATCH_KEYS.iter().any(|key| keys.get(key).is_some());
        let sizes_batch = model(&args).is_some() && !has_batch;
        let mut input = Self { args, config, data, data_path, size_origin };
        if sizes_batch {
            super::batch::fit(&mut input, options);
        }
        Ok(input)
    }
}

/// The model that the positional argument names, if it cannot be a job's file.
pub(super) fn model(args: &PlanArgs) -> Option<&str> {
    let path = args.config.as_deref()?;
    let is_hub_name = is_name(path) && path.iter().count() == 2;
    path.to_str().filter(|_| is_hub_name || path.join(hub::CONFIG_FILE).exists())
}

/// Whether `path` is neither on this machine nor named like a job's file.
fn is_name(path: &Path) -> bool {
    let is_file_name =
        ["toml", "py", "yaml", "yml"].iter().any(|it| path.extension() == Some(it.as_ref()));
    !path.exists() && !is_file_name && path.is_relative()
}

/// The data that the command line names.
pub(super) fn data_path(keys: Keys) -> Option<String> {
    String::from_value(&keys.get("training.dataset_path")?)
}

/// The job file that `elastic init --finetune` would write.
fn starter(model: &str, keys: Keys) -> Result<NamedTempFile> {
    let data = data_path(keys);
    let mut file = NamedTempFile::with_suffix("-finetune.toml")?;
    let mut text = init::finetune_file(model, data.as_deref(), None);
    if data.is_none() {
        text = text.replace("\ndataset_path", "\n# dataset_path");
    }
    if keys.get("lora.r") == Some(Value::Integer(0)) {
        text = text.replace("\ntarget_modules", "\n# target_modules");
    }
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Loads the keys, and fills in the omitted size flags. Also returns a note that names their keys.
fn resolve(args: &mut PlanArgs, options: &Options) -> Result<(Resolved, String)> {
    if let Some(name) = args.config.as_deref().filter(|it| is_name(it) && it.iter().count() == 1) {
        bail!("there is no file {}; a model on the hub is named OWNER/NAME", name.display());
    }
    let starter = model(args).map(|model| starter(model, Keys(&args.overrides))).transpose();
    let starter = starter.context("cannot write a temporary job file")?;
    let load = |args: &PlanArgs| {
        let context = Context {
            ranks: args.nodes.checked_mul(args.gpus_per_node),
            is_dry_run: true,
            hardware: Hardware::Planned(options.cluster.chosen_gpu()),
            ..Context::default()
        };
        let file: Option<&Path> = starter.as_ref().map(NamedTempFile::path);
        Resolved::load_for(file.or(args.config.as_deref()), &args.overrides, context)
    };
    let resolved = load(args)?;
    let config = &resolved.config;
    let given = (args.nodes, args.gpus_per_node);
    let is_set = |key| resolved.origins.get(key).is_some_and(|origin| *origin != Origin::Default);
    let [omits_nodes, omits_gpus] = options.omitted;
    let mut taken = Vec::new();
    if omits_nodes && is_set("elastic.min_nodes") && config.elastic.min_nodes != args.nodes {
        args.nodes = config.elastic.min_nodes;
        taken.push("elastic.min_nodes");
    }
    let machine = options.cluster.known_type();
    let is_for_here =
        options.cluster.chosen_gpu().is_none() && config.elastic.device != Device::Cpu;
    if omits_gpus && is_set("elastic.nproc_per_node") {
        if config.elastic.nproc_per_node != args.gpus_per_node || machine.is_some() {
            taken.push("elastic.nproc_per_node");
        }
        args.gpus_per_node = config.elastic.nproc_per_node;
    } else if omits_gpus && let Some(machine) = machine {
        // The fleet of a job that does not take all GPUs keeps the number that it had.
        let keeps = !config.elastic.use_all_gpus && is_url(&config.checkpoint_folder());
        let kept = keeps.then(|| Some(resolved.start().own_job()?.elastic.nproc_per_node));
        args.gpus_per_node = kept.flatten().unwrap_or(u32::MAX).min(machine.gpus);
    } else if omits_gpus && is_for_here && config.elastic.use_all_gpus {
        args.gpus_per_node = machine::equal_gpus().max(1);
    }
    // Reload: an imported batch may depend on the ranks. A script's does not, and loading runs it.
    let is_current = given == (args.nodes, args.gpus_per_node) || config.is_script();
    let resolved = if is_current { resolved } else { load(args)? };
    let origin =
        if taken.is_empty() { String::new() } else { format!(" (from {})", taken.join(" and ")) };
    Ok((resolved, origin))
}
