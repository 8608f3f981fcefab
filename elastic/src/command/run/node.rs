//! Sets up this node: its GPUs, its folder, its runtime and its watchers.

use std::path::Path;

use actors::agent::{Options, folder::preparing::announced};
use anyhow::Result;
use common::{console, exit::Exit};
use settings::Config;
use startup::Resolved;
use transport::collective::nccl_interface;

use super::{
    machine::{gpus, logs, runtime, signals::Received, unfit},
    messages::join_line,
    node_folder,
    serve::serve,
    start::{
        batch::kept_micro_batches, dataset, fresh, initial, options::options, relaunch,
        restart::Restart,
    },
    usage_error,
    watch::{self, Watch},
};
use crate::{
    cli::RunArgs,
    command::{fail, hold::Hold, usage},
    launch::{
        allocation::Size,
        role,
        supervisor::{self, Report},
    },
};

/// Runs this node to its end. `data` is `training.dataset_path` as it was given. An error is the
/// status of a node that did not start.
pub(super) fn run(args: &RunArgs, resolved: &Resolved, data: String) -> Result<Exit, Exit> {
    let config = &resolved.config;
    let (mut options, size) = options(args, resolved).map_err(usage_error)?;
    check_machine(args, config, &options).map_err(|exit| unfit::exit(config, exit))?;
    prepare_start(args, resolved, &options).map_err(usage_error)?;
    if config.uses_gpus() {
        choose_nccl_interface(&mut options);
    }
    let batch = choose_batch(config, size, &mut options);
    let folder = node_folder(config, &options.node);
    prepare_folder(args, config, &folder)?;

    let runtime = runtime::build()
        .map_err(|error| fail(Exit::Failed, &format!("cannot start the runtime: {error}")))?;
    let received = Received::default();
    let watch = Watch::start(config, &options, &folder, &received).map_err(usage_error)?;
    let policy = Restart {
        resolved: resolved.clone(),
        data,
        is_first: options.founds,
        reform: args.reform,
        batch,
        may_resume: !relaunch::was_admitted(&folder),
        hold: Hold::new(&options.checkpoint_folder),
    };
    let status = runtime.block_on(serve(args, &policy, options, &watch, &received));
    runtime.block_on(watch.finish(received.interrupt(watch::FLUSH)));
    runtime.shutdown_background();
    appender::flush_all();
    status
}

/// Whether this machine has the GPUs and the data.
fn check_machine(args: &RunArgs, config: &Config, options: &Options) -> Result<(), Exit> {
    let nodes_here = 1;
    gpus::assign(args, config, &options.node, nodes_here, options.slots)?;
    dataset::check(config)
        .map_err(|refusal| unfit::cannot_train(args, config, &options.node, refusal))
}

/// Applies `--fresh`. The first node also downloads the weights, and tells the waiting nodes so.
fn prepare_start(args: &RunArgs, resolved: &Resolved, options: &Options) -> Result<()> {
    let config = &resolved.config;
    if options.founds && role().group().is_none() {
        super::start::disk::check(resolved)?;
        watch::check_trackers(resolved)?;
    }
    if args.fresh {
        fresh::prepare_node(config, options)?;
    }
    if role().ends_command() {
        supervisor::report(Report::StartedFresh);
    }
    if options.founds {
        let download = || {
            initial::prefetch(config, || startup::Start::read(config, false))?;
            super::start::fitted::check_head(resolved)?;
            initial::replace_purged(config)
        };
        announced("downloading the weights", || Some(config.checkpoint_folder()), download)?;
    }
    Ok(())
}

/// Makes NCCL use the interface of an address that the user or the launcher has named.
fn choose_nccl_interface(options: &mut Options) {
    let ip = options.advertise.unwrap_or(options.listen).ip();
    let Some((interface, variables)) = nccl_interface(ip) else { return };
    if !ip.is_loopback() {
        console::err(&format!(
            "elastic: note: NCCL uses {interface}, the interface of {ip}; set NCCL_SOCKET_IFNAME \
             to choose others"
        ));
    }
    options.worker_environment.extend(variables);
}

/// Sets the micro-batches to propose. Returns those that follow from the allocation's `size`,
/// unless a checkpoint records others.
fn choose_batch(config: &Config, size: Option<Size>, options: &mut Options) -> Option<(u32, Size)> {
    let kept = kept_micro_batches(config);
    let batch = match kept {
        Some(_) => None,
        None => size.and_then(|size| Some((size.micro_batches(config)?, size))),
    };
    let allocated = batch.as_ref().map(|(micro_batches, _)| *micro_batches);
    options.proposal.micro_batches = config.micro_batches().or(kept).or(allocated);
    batch
}

/// Starts the logs in the node's folder, and records its GPUs and whether its token was given.
fn prepare_folder(args: &RunArgs, config: &Config, folder: &Path) -> Result<(), Exit> {
    logs::start(folder).map_err(|error| unfit::exit(config, usage_error(error)))?;
    usage::record_gpus(folder, if config.uses_gpus() { startup::machine::gpu_count() } else { 0 });
    if args.token.is_some() && !role().group().is_some_and(|group| group.has_generated_token) {
        join_line::mark_given(folder).map_err(usage_error)?;
    }
    Ok(())
}
