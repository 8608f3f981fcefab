//! Prepares the user's job for `elastic chaos`, with all its outputs in a new folder, `chaos-N`.

use std::{
    fs,
    io::{self, Write},
    os::unix::{fs::OpenOptionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::{Context, Result, bail};
use chaos::{Experiment, Scenario, scenario::MAX_NODES};
use common::process::die_with_launcher;
use settings::{Config, Origin, schema::Reduction};
use startup::Resolved;
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    cli::ChaosArgs,
    command::{print_line, run::machine::preemption, uncreatable},
    launch::{gpus, stop_signals},
};

pub(super) fn prepare(
    args: &ChaosArgs,
    mut resolved: Resolved,
    scenario: &Scenario,
) -> Result<(Experiment, PathBuf)> {
    let config = &mut resolved.config;
    // Injected crashes are not a host's fault.
    if matches!(resolved.origins.get("elastic.max_node_failures"), None | Some(Origin::Default)) {
        config.elastic.max_node_failures = 0;
    }
    let nodes = args.nodes.map_or(scenario.nodes, usize::from);
    let reference_nodes = args.reference_nodes.map_or(nodes, usize::from);
    let peak = scenario.capacity().max(reference_nodes);
    let (min_nodes, workers) = (config.elastic.min_nodes as usize, config.elastic.nproc_per_node);
    if peak > MAX_NODES {
        bail!("this run needs {peak} nodes, but {MAX_NODES} is the limit: lower --nodes");
    }
    if scenario.nodes < min_nodes {
        bail!(
            "elastic.min_nodes = {min_nodes}, but the run starts with {}: lower it, or raise --nodes",
            scenario.nodes
        );
    }
    startup::machine::check_start(config, nodes as u32, peak as u32)?;
    let gpus = if config.uses_gpus() {
        gpus::assign(peak as u32, workers, "--nodes")?
    } else {
        Vec::new()
    };
    let timeouts = config.timeouts()?;
    let notices = preemption::Source::new(config)?.is_some();
    pin_trajectory(config, nodes as u32)?;
    let parent = Path::new(&config.job.dump_folder);
    let folder = new_folder(parent).map_err(|error| uncreatable(parent, &error))?;
    confine(config);
    let file = folder.join("job.toml");
    // It has the script's arguments, and so perhaps a secret.
    let created = fs::OpenOptions::new().create_new(true).write(true).mode(0o600).open(&file);
    created
        .and_then(|mut it| it.write_all(resolved.print().as_bytes()))
        .map_err(|error| uncreatable(&file, &error))?;

    let token = format!("E1.{}", uuid::Uuid::new_v4().simple());
    let own_folder = folder.clone();
    let command = move |node: usize| {
        // This very program, even if its file was replaced meanwhile.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("elastic").arg("run").arg(&file).env("ELASTIC_TOKEN", &token);
        // Python's `protect_models` then keeps a script from overwriting the user's models.
        command.env("ELASTIC_CHAOS_FOLDER", &own_folder);
        command.env_remove("ELASTIC_HOST_DISCOVERY_SCRIPT");
        command.envs(gpus.get(node).map(|gpus| (gpus::VISIBLE_DEVICES, gpus)));
        die_with_launcher(&mut command);
        command
    };
    let config = &resolved.config;
    // A silent fault closes no connection, so the job may wait this long for the node's state.
    let is_silent = scenario.faults.iter().any(|fault| fault.silent);
    let wait_for_silent = (timeouts.step + timeouts.budget * 15) * u32::from(is_silent);
    let experiment = Experiment {
        command: Arc::new(command),
        steps: config.training.steps,
        workers: workers as u16,
        min_nodes,
        sdc_check_interval: config.elastic.sdc_check_interval,
        exact: config.elastic.reduction == Reduction::Ordered,
        notices,
        timeouts,
        timeout: args.timeout.map_or(timeouts.long_phase(), |time| time.0) + wait_for_silent,
        reference_nodes,
        interrupted: interrupts().context("cannot listen for signals")?,
        log: print_line,
    };
    Ok((experiment, folder))
}

/// Fixes the LR schedule and the batch, so that the run's length and start order change no result.
fn pin_trajectory(config: &mut Config, nodes: u32) -> Result<()> {
    config.lr_scheduler.total_steps = Some(config.schedule_steps());
    let ranks = nodes.min(config.elastic.max_nodes) * config.elastic.nproc_per_node;
    let parallel = config.parallel();
    let mesh =
        parallel.fit(config.sharding(), ranks, config.micro_batches()).with_context(|| {
            format!("the parallelism degrees need more ranks than {ranks}: raise --nodes")
        })?;
    if config.micro_batches().is_none() {
        config.training.global_batch_size =
            i64::from(parallel.micro_batches(mesh)) * i64::from(config.training.local_batch_size);
    }
    Ok(())
}

/// Keeps the job away from the real job's checkpoints, outputs, ports and preemption notices.
fn confine(config: &mut Config) {
    let default = Config::default();
    config.checkpoint.folder = default.checkpoint.folder;
    config.checkpoint.command = default.checkpoint.command;
    config.metrics.save_tb_folder = default.metrics.save_tb_folder;
    config.metrics.prometheus_listen = None;
    (config.elastic.preemption_notice, config.elastic.preemption_endpoint) = (None, None);
    config.profiling.save_traces_folder = default.profiling.save_traces_folder;
}

fn new_folder(parent: &Path) -> io::Result<PathBuf> {
    fs::create_dir_all(parent)?;
    let mut number = 1;
    loop {
        let folder = parent.join(format!("chaos-{number}"));
        match fs::create_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            created => return created.and_then(|()| folder.canonicalize()),
        }
    }
}

fn interrupts() -> io::Result<Arc<AtomicBool>> {
    let interrupted = Arc::new(AtomicBool::new(false));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for kind in stop_signals() {
        let (_context, interrupted) = (runtime.enter(), Arc::clone(&interrupted));
        let mut signals = signal(SignalKind::from_raw(kind as i32))?;
        runtime.spawn(async move {
            signals.recv().await;
            interrupted.store(true, Ordering::Relaxed);
        });
    }
    std::thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(interrupted)
}
