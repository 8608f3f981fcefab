//! Jobs that a Python script defines by calling `elastic.fit`.
//!
//! The script runs once up to that call, and its arguments become keys of the configuration.

use std::{collections::BTreeMap, path::Path, process::Stdio};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use layouts::Sharding;
use settings::{
    Config, Key, Origin,
    read::arguments,
    schema::{KEYS, Reshard},
    value::plain,
};

use super::Context;
use crate::{
    Resolved, Start,
    interpreter::{PYTHON, lacks_package},
    python, python_module,
};

/// Keys that need `shard=True`: otherwise every rank is a copy of all others.
/// A script reports that argument by setting [`SHARDING`].
pub(crate) const SHARDING_KEYS: [&str; 8] = [
    "elastic.peer_copies",
    "elastic.max_peer_copies",
    "elastic.failure_domain",
    SHARDING,
    "parallelism.data_parallel_shard_degree",
    "parallelism.data_parallel_replicate_degree",
    "parallelism.fsdp_max_micro_batches",
    RESHARD,
];
const RESHARD: &str = "parallelism.fsdp_reshard_after_forward";
const SHARDING: &str = "parallelism.sharding";

/// Whether a script's job may set this key.
pub fn applies_to_scripts(key: &Key) -> bool {
    let among = |names: &str| names.split(' ').any(|name| name == key.name);
    match key.section {
        "job" | "metrics" | "comm" => true,
        // A script has its own rule for stopping.
        "validation" => key.name != "patience",
        "elastic" => !among("compute_threads worker_bin"),
        "parallelism" => SHARDING_KEYS.contains(&key.full_name().as_str()),
        "training" => among(
            "steps local_batch_size global_batch_size max_norm seed max_non_finite_steps \
             max_rollbacks skip_batches max_high_loss_steps spike_sigma spike_window \
             mixed_precision_reduce",
        ),
        "checkpoint" => among(
            "enable folder interval interval_minutes recovery async_mode keep_latest_k keep_best \
             enable_first_step_checkpoint permanent_interval command command_timeout_s \
             save_frozen_weights load_step",
        ),
        _ => false,
    }
}

/// Describes the job that `start` continues, with the fields of Python's `Stored`.
fn stored_job(config: &Config, start: &Start) -> Option<serde_json::Value> {
    let job = start.own_job()?;
    let mut stored = serde_json::json!({
        "fingerprint": job.report.fingerprint.as_ref()?,
        "arguments": job.job.script_args,
        "is_rollback": start.resumed_job().is_none(),
        "resumed_at": job.report.resumed_at,
        "recorded": job.report.facts,
        "steps": job.training.steps,
    });
    if start.resumed_job().is_some() {
        let folder = dcp::Folder::look(dcp::Dir::at(&config.checkpoint_folder()).ok()?);
        let previous = actors::agent::restart::previous(&folder)?;
        let stopped_at = previous.finished.filter(|step| *step < job.last_step());
        stored["has_trained"] = previous.checkpoint.or(previous.finished).is_some().into();
        stored["stopped_at"] = stopped_at.map(|step| step.0).into();
    }
    Some(stored)
}

/// Runs the user's script, if the job has one, and sets what it gives and the user left unset.
pub(super) fn ask(
    resolved: &mut Resolved,
    context: Context,
    on_failure: impl FnOnce(&Config),
) -> Result<()> {
    // A printed configuration identifies a script's weights, so only a plan skips loading them.
    let is_plan = context.is_dry_run && context.ranks.is_some();
    ask_with(resolved, flag(context, is_plan), on_failure)
}

/// Tells the Python package why it describes a script, unless that is for training.
pub(super) fn flag(context: Context, skips_weights: bool) -> Option<&'static str> {
    let is_trial = context.is_trial || context.is_dry_run;
    if skips_weights { Some("--dry-run") } else { is_trial.then_some("--trial") }
}

/// [`ask`], with a [`flag`] for the package.
pub(super) fn ask_with(
    resolved: &mut Resolved,
    flag: Option<&str>,
    on_failure: impl FnOnce(&Config),
) -> Result<()> {
    let Some(script) = resolved.config.job.script.clone() else {
        ensure!(resolved.config.job.script_args.is_empty(), "job.script_args needs job.script");
        return Ok(());
    };
    common::secrets::hide(&shlex::split(&resolved.config.job.script_args).unwrap_or_default());
    // With a fingerprint, a launcher has already run the script and passed its keys on.
    if resolved.config.report.fingerprint.is_some() {
        if resolved.config.is_trainer_script() {
            resolved.unset_engine_keys();
        }
        return Ok(());
    }
    let foreign = KEYS.iter().filter(|key| !applies_to_scripts(key)).map(Key::full_name);
    // Scripts could always set this key, without effect.
    let foreign = foreign.filter(|key| key != "parallelism.enable_async_tensor_parallel");
    let foreign: Vec<String> = foreign.filter(|key| resolved.origins.contains_key(key)).collect();
    ensure!(
        foreign.is_empty(),
        "{}: only for the built-in engine. {script} defines its own model, optimizer and \
         data. Put its arguments after `--`. To shard the model, pass shard=True to fit",
        foreign.join(", ")
    );
    let (line, mut keys) =
        resolved.describe(&script, flag).inspect_err(|_| on_failure(&resolved.config))?;
    let unused = SHARDING_KEYS.iter().find(|key| resolved.origins.contains_key(**key));
    if let Some(key) = unused
        && !keys.contains_key(SHARDING)
    {
        bail!(
            "{key}: every rank of {script} holds the whole model, so there are no peer copies, \
             shards or all-gathers: leave it unset, or pass shard=True in the script"
        );
    }
    if resolved.config.parallelism.fsdp_reshard_after_forward == Reshard::Never {
        bail!(
            "{RESHARD} = never: only for the built-in engine. By default, {script} keeps its \
             frozen weights gathered if they fit"
        );
    }
    if resolved.origins.contains_key(SHARDING) {
        keys.remove(SHARDING);
        if resolved.config.sharding() != Sharding::Zero3 {
            bail!(
                "{SHARDING} = {}: {script} shards its weights, so choose auto, fsdp or hsdp, or \
                 pass shard=False",
                resolved.get(SHARDING)
            );
        }
    }
    let flags: Vec<String> = keys.iter().map(|(key, value)| format!("--{key}={value}")).collect();
    let origin = Origin::File(script.into(), line);
    for given in arguments(&flags)? {
        let key = Key::find(&given.key).with_context(|| format!("no key {}", given.key))?;
        resolved.config.set(key, &given.value, &origin)?;
        resolved.origins.entry(given.key).or_insert_with(|| origin.clone());
    }
    if resolved.config.checkpoint.enable
        && !resolved.origins.contains_key("checkpoint.save_frozen_weights")
        && let Some(frozen) = resolved.config.script_sizes().ok().and_then(|it| it.mostly_frozen())
    {
        resolved.notes.push(format!(
            "most of each checkpoint is {} of frozen weights. If every start loads the same \
             ones, add --checkpoint.save_frozen_weights=false to leave them out",
            common::print::bytes(frozen)
        ));
    }
    Ok(())
}

impl Resolved {
    /// Runs the script up to `fit`. Returns that call's line number, and the keys that it sets.
    pub(crate) fn describe(
        &self,
        script: &str,
        flag: Option<&str>,
    ) -> Result<(usize, BTreeMap<String, String>)> {
        if !self.config.is_trainer_script() {
            std::fs::read(script).with_context(|| format!("cannot read {script}"))?;
        }
        let python = python();
        // Not `self.start()`, which would remember a folder that the script may still change.
        let start = Start::read(&self.config, self.is_fresh);
        let stored = stored_job(&self.config, &start);
        let request = serde_json::json!([self.config, Vec::from_iter(self.origins.keys()), stored]);
        let mut command = python_module("_elastic.describe");
        command.arg(request.to_string()).args(flag);
        let install = format!(
            "install the Python package elastic-train, as the manual's quickstart shows, or set \
             {PYTHON}"
        );
        ensure!(!lacks_package(), "{} cannot load the package: {install}", python.display());
        let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
        let output = output
            .map_err(|error| anyhow!("cannot start {}: {error}: {install}", python.display()))?;
        // The package prints a blank line before it runs the script.
        match &output.stdout[..] {
            [] => bail!("{} cannot load the package: {install}", python.display()),
            b"\n" if output.status.success() => bail!(
                "{script} did not call elastic.fit, elastic.steps, the train() of elastic.hf or the \
                 epochs() of elastic.Accelerator; to run it unchanged, use `elastic torchrun`"
            ),
            b"\n" => bail!("{script} failed before training began ({})", output.status),
            // The package's own script reports bad input after `!`, and a hub outage after `?`.
            [b'\n', mark @ (b'!' | b'?'), message @ ..] => {
                if *mark == b'?' {
                    hub::set_unavailable();
                }
                bail!("{}", String::from_utf8_lossy(message).trim())
            }
            json => serde_json::from_slice(json).with_context(|| script.to_owned()),
        }
    }

    /// The keys that the script set, as arguments. With them, a node need not run it to learn them.
    pub fn script_keys(&self) -> Vec<String> {
        let script = self.config.job.script.as_deref().map(Path::new);
        let given = self.origins.iter().filter(
            |(_, origin)| matches!(origin, Origin::File(file, _) if Some(file.as_path()) == script),
        );
        given.map(|(key, _)| format!("--{key}={}", plain(&self.get(key)))).collect()
    }
}
