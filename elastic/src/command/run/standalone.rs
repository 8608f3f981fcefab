//! `elastic run --standalone`: what the launcher of a group does before and after its nodes run.

use std::{fs, io, path::Path};

use anyhow::{Context, Result, anyhow};
use common::exit::Exit;
use job_types::NodeId;
use startup::Resolved;

use super::{
    machine::{gpus, preemption, unfit},
    messages::{closing, explosion, join_line},
    script,
    start::{dataset, fitted, fresh},
    uncreatable, usage_error, watch,
};
use crate::{
    cli::RunArgs,
    command::ExitError,
    launch::{
        Group,
        supervisor::{self, Report},
    },
};

/// Runs a group of `nodes` to its end. An error is the exit of a group that did not start.
pub(super) fn run(args: &RunArgs, resolved: &Resolved, nodes: u32) -> Result<Exit, Exit> {
    let config = &resolved.config;
    let first = NodeId::new("n1").expect("a valid name");
    let gpus = gpus::assign(args, config, &first, nodes, config.elastic.nproc_per_node)?;
    startup::machine::check_start(config, nodes, nodes).map_err(usage_error)?;
    dataset::check(config).map_err(|refusal| unfit::cannot_train(args, config, &first, refusal))?;
    super::start::disk::check(resolved).map_err(usage_error)?;
    watch::check_trackers(resolved).map_err(usage_error)?;
    let resolved = &fitted::with_weights(resolved).map_err(usage_error)?;
    let config = &resolved.config;

    let folder = Path::new(&config.job.dump_folder);
    let _lock = lock(folder).map_err(usage_error)?;
    if args.fresh {
        fresh::start_anew(config).map_err(usage_error)?;
    }
    supervisor::report(Report::StartedFresh);
    let failed = |error| ExitError::failed(error).report();
    let group = Group {
        args,
        nodes,
        folder,
        token: token(args, folder).map_err(failed)?,
        gpus,
        resume_command: join_line::resuming(),
        stderr: config
            .is_script()
            .then(|| script::share(io::stderr()))
            .transpose()
            .map_err(failed)?,
        time_to_finish: watch::time_to_finish(config),
        has_notice: &|| preemption::has_notice(config),
    };
    let exit = group.run().map_err(failed)?;
    if exit == Exit::DoNotRequeue && explosion::has_finished_exploded(config) {
        let _ = closing::leave_weights(config);
    }
    let has_checkpoint = config.checkpoint.enable;
    Ok(if exit == Exit::Finished { closing::leave_result(config, has_checkpoint) } else { exit })
}

/// One launcher a folder: the lock goes with the process.
fn lock(folder: &Path) -> Result<nix::fcntl::Flock<fs::File>> {
    fs::create_dir_all(folder).map_err(|error| uncreatable(folder, &error))?;
    let path = folder.join("launcher.lock");
    let file =
        fs::File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock).map_err(
        |(_, error)| {
            if error != nix::errno::Errno::EWOULDBLOCK {
                let path = path.display();
                return anyhow!(
                    "cannot lock {path} ({error}): job.dump_folder needs a file system with flock"
                );
            }
            let line = join_line::printable(&folder.join("nodes/n1")).unwrap_or_default();
            anyhow!(
                "a job is running in {}; to add a node to it:\n  {}",
                folder.display(),
                line.trim()
            )
        },
    )
}

/// The group's join secret, the same over restarts of the launcher.
fn token(args: &RunArgs, folder: &Path) -> Result<String> {
    use std::{io::Write, os::unix::fs::OpenOptionsExt};
    if let Some(token) = &args.token {
        return Ok(token.clone());
    }
    let path = folder.join("token");
    if let Ok(token) = fs::read_to_string(&path) {
        return Ok(token.trim().to_owned());
    }
    let token = format!("E1.{}", uuid::Uuid::new_v4().simple());
    fs::OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(&path)
        .and_then(|mut file| file.write_all(token.as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(token)
}
