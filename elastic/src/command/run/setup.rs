//! The checks and preparation before `elastic run` starts nodes. Each prints its own errors.
//! `announced` runs slow work, and meanwhile writes a heartbeat for the nodes that wait for it.

use std::path::Path;

use actors::agent::folder::preparing::announced;
use anyhow::ensure;
use common::{console, error::describe, exit::Exit};
use settings::{Config, schema::Device, value::Field};
use startup::{Resolved, machine::driver::CPU_ADVICE};
use transport::control::JoinToken;

use super::{
    machine::{gpus, unfit},
    start::{dataset, fresh, initial, stages},
    usage_error,
};
use crate::{
    cli::RunArgs,
    command::{fail, hold::Hold, preflight, worker},
    launch::role,
};

/// Refuses a job that is on hold, and a machine whose GPU driver does not work.
pub(super) fn check_hold_and_driver(args: &RunArgs) -> Result<(), Exit> {
    if !role().checks_start() {
        return Ok(());
    }
    // Before the driver, the model and the data, which may take minutes.
    if args.config.as_deref().is_none_or(Path::is_file)
        && let Some(config) = without_script(args)
        && let hold = Hold::new(&config.checkpoint_folder())
        && hold.is_set_promptly()
    {
        return Err(hold.refuse());
    }
    let wants_cpu =
        || without_script(args).is_some_and(|config| config.elastic.device == Device::Cpu);
    gpus::check_driver(wants_cpu).map_err(|error| fail(Exit::NodeUnfit, &describe(error)))
}

/// Loads the configuration, and chooses the device.
pub(super) fn load(args: &RunArgs) -> Result<Resolved, Exit> {
    let folder = || {
        if !is_awaited(args) {
            return None;
        }
        Some(without_script(args)?.checkpoint_folder())
    };
    // A script that runs on other machines may fail on this one's GPUs, packages or mounts.
    let mut failed_script = None;
    let load = || args.load_with(|config| failed_script = Some(config.clone()));
    let loaded = announced("loading the model or the script", folder, load);
    let mut resolved = loaded.map_err(|error| match &failed_script {
        Some(config) => machine_error(args, config, usage_error(error)),
        None => usage_error(error),
    })?;
    if let Some(why) = &resolved.outage {
        let advice = "check the endpoint and the credentials, or try again";
        return Err(fail(Exit::Left, &format!("{why}; {advice}")));
    }
    resolved.notes.extend(worker::check_engine(&resolved.config).map_err(usage_error)?);
    if let Some(group) = role().group() {
        resolved.config.elastic.device = if group.uses_gpus { Device::Cuda } else { Device::Cpu };
    } else {
        let chosen = startup::machine::choose_device(&mut resolved.config)
            .and_then(|()| check_stays_on_gpus(&resolved));
        chosen.map_err(|error| machine_error(args, &resolved.config, usage_error(error)))?;
        resolved.notes.extend(startup::machine::cpu_precision_note(&resolved.config));
        if resolved.config.training.enable_cpu_offload && !resolved.config.uses_gpus() {
            resolved.notes.push("training.enable_cpu_offload has no effect on the CPU".into());
        }
        resolved.notes.iter().for_each(|note| console::err(&format!("elastic: note: {note}")));
    }
    Ok(resolved)
}

/// Refuses to move a job from GPUs to the CPU unasked, as in a container that was given none.
fn check_stays_on_gpus(resolved: &Resolved) -> anyhow::Result<()> {
    let config = &resolved.config;
    let is_asked = resolved.given.get("elastic.device") == Some(&Device::Cpu.to_value());
    let is_settled = is_asked || config.uses_gpus() || config.elastic.worker_bin.is_some();
    ensure!(
        is_settled || !resolved.start().resumed_job().is_some_and(Config::uses_gpus),
        "the job trains on GPUs, but this node would use none. {CPU_ADVICE}"
    );
    Ok(())
}

/// Refuses a configuration that cannot run, and a malformed token.
pub(super) fn check(args: &RunArgs, resolved: &Resolved) -> Result<(), Exit> {
    let config = &resolved.config;
    preflight::check(resolved).map_err(usage_error)?;
    preflight::check_group(config, args.standalone).map_err(usage_error)?;
    startup::machine::check_health_command(config)
        .map_err(|error| machine_error(args, config, usage_error(error)))?;
    if let Some(token) = &args.token {
        token.parse::<JoinToken>().map_err(usage_error)?;
    }
    Ok(())
}

/// Prepares the data, and points the configuration at the result.
pub(super) fn prepare_data(args: &RunArgs, resolved: &mut Resolved) -> Result<(), Exit> {
    let folder = resolved.config.checkpoint_folder();
    let prepare = || {
        if let Some(applied) = fresh::as_applied(resolved, args.standalone) {
            *resolved = applied;
            return Ok(());
        }
        stages::prepare(resolved, args.standalone)
    };
    announced("preparing the data", || is_awaited(args).then_some(folder), prepare)
        .map_err(|error| machine_error(args, &resolved.config, error.report()))?;
    let uses_engine = !dataset::has_own_reader(&resolved.config);
    if role().prints_notes() && uses_engine && resolved.start().rounds_differently() {
        console::err(
            "elastic: note: this job began with slower kernels, which this release has replaced, \
             so results may differ in rounding from an uninterrupted run",
        );
    }
    Ok(())
}

/// Refuses `--fresh` before it moves the previous job aside.
pub(super) fn check_fresh(args: &RunArgs, resolved: &Resolved) -> Result<(), Exit> {
    if !args.fresh {
        return Ok(());
    }
    // A hold would be moved aside with its job.
    let hold = Hold::new(&resolved.config.checkpoint_folder());
    if hold.is_set().unwrap_or(false) {
        return Err(hold.refuse());
    }
    if args.standalone.is_some() {
        initial::preview(resolved).map_err(usage_error)?;
    }
    Ok(())
}

/// Whether other nodes may wait for this process. None wait for the launcher of a local group.
fn is_awaited(args: &RunArgs) -> bool {
    args.standalone.is_none()
}

/// The status for an error that the job's other machines may not have.
fn machine_error(args: &RunArgs, config: &Config, exit: Exit) -> Exit {
    if args.standalone.is_some() { exit } else { unfit::exit(config, exit) }
}

/// The configuration, as far as it is known without running a script.
pub(super) fn without_script(args: &RunArgs) -> Option<Config> {
    // A pipe can be read only once.
    let is_toml = |path: &&Path| path.is_file() && path.extension() != Some("py".as_ref());
    Resolved::unchecked(args.config.as_deref().filter(is_toml), &args.keys())
}
