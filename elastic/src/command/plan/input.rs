//! Loads the job that `elastic plan` estimates: its keys, its size and what its data tells.

use std::{io::Write, path::Path};

use anyhow::{Context as _, Result, bail};
use common::error::describe;
use config::{Config, Context, Keys, Origin, Resolved, schema::Device, value::Value};
use tempfile::NamedTempFile;

use super::Options;
use crate::{
    cli::PlanArgs,
    command::{init, preflight, run::lengths::Lengths},
};

/// More than any cluster, and few enough to draw.
const MAX_RANKS: u32 = 1 << 20;

pub(in crate::command) struct Input {
    /// With the size that the job's keys or the machine type give.
    pub(super) args: PlanArgs,
    /// With the keys that follow from the data.
    pub(in crate::command) config: Config,
    pub(super) lengths: Option<Lengths>,
    /// Names the keys that the size comes from.
    pub(super) size_origin: String,
}

impl Input {
    /// Prints the job's notes and warnings.
    pub(super) fn load(mut args: PlanArgs, options: &Options) -> Result<Self> {
        let data = options.data.as_deref().map(config::import::data_path);
        args.overrides.extend(data.map(|path| format!("--training.dataset_path={path}")));
        let (mut resolved, size_origin) = resolve(&mut args, options)?;
        resolved.config.elastic.nproc_per_node = args.gpus_per_node;
        let gpu = options.cluster.chosen_gpu();
        if let Some(gpu) = gpu {
            if resolved.config.elastic.device == Device::Cpu {
                eprintln!("elastic: note: --gpu {} replaces elastic.device = \"cpu\"", gpu.name);
            }
            resolved.config.elastic.device = Device::Cuda;
        }
        resolved.notes.extend(resolved.config.resolve_device());
        resolved.notes.iter().for_each(|note| eprintln!("elastic: note: {note}"));
        let largest = options.max_nodes.unwrap_or(args.nodes);
        let ranks = largest.checked_mul(args.gpus_per_node).filter(|ranks| *ranks <= MAX_RANKS);
        let Some(ranks) = ranks else {
            let devices = args.gpus_per_node;
            bail!("{largest} nodes of {devices} devices exceed the limit of {MAX_RANKS} ranks");
        };
        match resolved.config.check_pipelines(args.nodes) {
            // Only warn: a torchtitan file's batch depends on the cluster, which is yet to be chosen.
            Err(error) if !resolved.origins.contains_key("training.global_batch_size") => {
                let why = describe(error);
                eprintln!("elastic: warning: `elastic run` would refuse this job: {why}");
            }
            checked => checked?,
        }
        let (standalone, may_sample) = (Some(largest), true);
        let (mut config, lengths) = preflight::dry_run(&resolved, standalone, may_sample)?;
        // Examples that were not read may each fill a sequence.
        if let (None, Some(examples)) = (config.micro_batches(), config.sft.examples_per_step)
            && config.sft.enable
        {
            let sequences = examples.next_multiple_of(config.micro_batch_size().max(1));
            config.training.global_batch_size = sequences.into();
        }
        let notes =
            [config.schedule_note(), config.precision_note(ranks, gpu), config.gpu_note(gpu)];
        notes.into_iter().flatten().for_each(|note| eprintln!("elastic: note: {note}"));
        let max_nodes = config.elastic.max_nodes;
        if max_nodes < largest {
            eprintln!("elastic: note: nodes beyond elastic.max_nodes = {max_nodes} stand by");
        }
        Ok(Self { args, config, lengths, size_origin })
    }
}

/// The model that the positional argument names, if it cannot be a job's file.
pub(super) fn model(args: &PlanArgs) -> Option<&str> {
    let path = args.config.as_deref()?;
    let is_file_name =
        ["toml", "py", "yaml", "yml"].iter().any(|it| path.extension() == Some(it.as_ref()));
    let is_hub_name =
        !path.exists() && !is_file_name && path.iter().count() == 2 && path.is_relative();
    path.to_str().filter(|_| is_hub_name || path.join(hub::CONFIG_FILE).exists())
}

/// The job file that `elastic init --finetune` would write.
fn starter(model: &str, keys: Keys) -> Result<NamedTempFile> {
    eprintln!("elastic: note: planning the job of `elastic init --finetune` for this model");
    let data = match keys.get("training.dataset_path") {
        Some(Value::Text(path)) => Some(path),
        _ => None,
    };
    let mut file = NamedTempFile::with_suffix("-finetune.toml")?;
    let mut text = init::finetune_file(model, data.as_deref());
    if keys.get("lora.r") == Some(Value::Integer(0)) {
        text = text.replace("\ntarget_modules", "\n# target_modules");
    }
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Loads the keys, and fills in the omitted size flags. Also returns a note that names their keys.
fn resolve(args: &mut PlanArgs, options: &Options) -> Result<(Resolved, String)> {
    let starter = model(args).map(|model| starter(model, Keys(&args.overrides))).transpose();
    let starter = starter.context("cannot write a temporary job file")?;
    let load = |args: &PlanArgs| {
        let context = Context {
            ranks: args.nodes.checked_mul(args.gpus_per_node),
            is_dry_run: true,
            ..Context::default()
        };
        let file: Option<&Path> = starter.as_ref().map(NamedTempFile::path);
        Resolved::load_for(file.or(args.config.as_deref()), &args.overrides, context)
    };
    let (resolved, mut taken) = (load(args)?, Vec::new());
    let (config, given) = (&resolved.config, (args.nodes, args.gpus_per_node));
    let has_batch = config.micro_batches().is_some() && config.sft.examples_per_step.is_none();
    let machine = options.cluster.known_type().filter(|_| has_batch || !options.keeps_batch);
    let sizes = [
        ("elastic.min_nodes", config.elastic.min_nodes, None, &mut args.nodes),
        (
            "elastic.nproc_per_node",
            config.elastic.nproc_per_node,
            machine.map(|it| it.gpus),
            &mut args.gpus_per_node,
        ),
    ];
    for ((key, value, of_machine, flag), is_omitted) in sizes.into_iter().zip(options.omitted) {
        let is_set = resolved.origins.get(key).is_some_and(|origin| *origin != Origin::Default);
        if let Some(size) = is_set.then_some(value).or(of_machine).filter(|_| is_omitted) {
            taken.extend((is_set && (size != *flag || of_machine.is_some())).then_some(key));
            *flag = size;
        }
    }
    // Reload: an imported batch may depend on the ranks. A script's does not, and loading runs it.
    let is_current = given == (args.nodes, args.gpus_per_node) || config.is_script();
    let resolved = if is_current { resolved } else { load(args)? };
    let origin =
        if taken.is_empty() { String::new() } else { format!(" (from {})", taken.join(" and ")) };
    Ok((resolved, origin))
}
