//! `--fresh`: moves the previous job aside, and deletes nothing (RES-2).
//!
//! Every node may run the same command. On a file system, the first one moves the shared folders
//! while no job runs in them, and the others wait until it has. A bucket has no rename, so there a
//! ledger record ends the previous job, and its checkpoints stay where they are. Either way, a
//! `Note` tells the new job whether to roll back to one of them (`checkpoint.load_step`).

use std::{
    fs,
    io::ErrorKind,
    net::ToSocketAddrs,
    path::{Path, PathBuf},
    time::Instant,
};

use actors::agent::{
    Options,
    folder::preparing::Preparations,
    restart::{self, FRESH_MARKER, has_job},
};
use anyhow::{Context, Result, anyhow, bail};
use common::console;
use dcp::{
    Digest, Dir, Folder,
    folder::{Error, Record, next_seq},
};
use hub::{assets, folders::copy_aside};
use settings::{Config, Scope, timeouts::Timeouts};
use startup::{
    Hardware, Resolved, Start,
    earlier::{Note, aside, latest_aside},
};
use transport::control::probe;

use super::{batch, dataset, frozen, initial, stages};
use crate::command::remote;

const MAX_PROBED_ADDRESSES: usize = 8;

const OUTDATED: &str = "--fresh: this rollback has been applied before, and the job has changed \
    since. To continue the job, leave training.skip_batches out and give its training.steps; to \
    roll back again, skip other batches";

/// Applies `--fresh` in the launcher of `--standalone`.
pub(crate) fn start_anew(config: &Config) -> Result<()> {
    if !folder(config)?.is_bucket() {
        return if is_running(config, &[])? { Err(busy_error(config)) } else { move_aside(config) };
    }
    if has_agents(config) {
        return Err(busy_error(config));
    }
    let nodes = nodes(config);
    let is_launcher = true;
    if start_over_in_bucket(config, is_launcher)? && nodes.exists() {
        set_aside("logs", &nodes, unused_number(&[&nodes]))?;
    }
    Ok(())
}

/// Applies `--fresh` on one node, before it opens any file or port. The first node `founds` jobs.
pub(crate) fn prepare_node(config: &Config, options: &Options) -> Result<()> {
    let (folder, own) = (folder(config)?, crate::command::run::node_folder(config, &options.node));
    if options.founds && folder.is_bucket() && !restart::is_in_use(&own) {
        let is_launcher = false;
        start_over_in_bucket(config, is_launcher)?;
    } else if options.founds && !folder.is_bucket() && !is_running(config, &options.join)? {
        return move_aside(config);
    } else {
        wait_for_first_node(config, options)?;
        let is_new = Note::read(&folder).is_some() || folder.root().join(FRESH_MARKER).exists();
        if has_job(&folder) && !is_new || restart::is_in_use(&own) {
            return Err(busy_error(config));
        }
        console::err(
            "elastic: --fresh: the new job has been started already, so this node joins it",
        );
    }
    // The first node cannot move a folder on this node's own disk.
    if restart::is_of_another_job(&own, &folder) {
        let nodes = nodes(config);
        let kept = aside(&nodes, unused_number(&[&nodes]));
        fs::create_dir_all(&kept)
            .map_err(|error| crate::command::run::uncreatable(&kept, &error))?;
        rename(&own, &kept.join(options.node.as_str()))?;
    }
    Ok(())
}

/// Waits until the new job runs. The timeout, which is that of a join, restarts on each progress.
fn wait_for_first_node(config: &Config, options: &Options) -> Result<()> {
    let Options { join, timeouts, .. } = options;
    let (shared, timeout) = (folder(config)?, timeouts.join * 6);
    let mut until = Instant::now() + timeout;
    let mut first_node = Preparations::new(&shared);
    while !options.founds && !is_alive(config, join)? {
        if first_node.progress().is_some() {
            until = Instant::now() + timeout;
        }
        // The first node also writes heartbeats while it prepares the initial checkpoint.
        if Instant::now() > until && !has_heartbeat(&shared, timeouts)? {
            bail!(
                "--fresh: the first node of --join {} has not started the new job: start it, then \
                 this node",
                join.join(",")
            );
        }
        std::thread::sleep(timeouts.beat);
    }
    Ok(())
}

/// Ends the previous job in the ledger, with a `Note` of this command. Returns `false` if the same
/// command has done so before, because a fleet's nodes start and restart at any time. Only a
/// `--standalone` launcher, which has no late nodes, starts a finished job over again.
fn start_over_in_bucket(config: &Config, is_launcher: bool) -> Result<bool> {
    let folder = Folder::open(&config.checkpoint_folder())?;
    let command = command_digest(config);
    loop {
        let records = folder.history()?;
        let reruns_finished = is_launcher && has_finished(&records);
        // The digest omits the skipped batches, so a rollback that skips others is a new command.
        let is_applied = || {
            !reruns_finished
                && Note::read(&folder).is_some_and(|note| {
                    note.command == command
                        && (note.has_applied(config) || !Start::needs_rollback(config, &folder))
                })
        };
        if is_applied() {
            // The restart would be refused with the advice to run this very command.
            if Start::needs_rollback(config, &folder) && !is_alive(config, &[])? {
                bail!(OUTDATED);
            }
            console::err(&format!(
                "elastic: --fresh: this command has started over in {} already, so its job goes \
                 on; to start over once more, choose another checkpoint.folder",
                folder.root().display()
            ));
            return Ok(false);
        }
        if is_alive(config, &[])? {
            // It may be the job that another node with this command has just created.
            if is_applied() {
                continue;
            }
            return Err(busy_error(config));
        }
        let is_used = !records.is_empty() || !folder.unrecorded()?.is_empty();
        let note = Note::new(config, is_used.then_some(&folder));
        // Another node has appended to the ledger, so the note is outdated.
        if next_seq(&folder.history()?) != next_seq(&records) {
            continue;
        }
        let mut note = note?;
        note.command.clone_from(&command);
        note.apply(config);
        let rollback_to = note.target(&folder);
        initial::check_source(config, rollback_to.as_deref())?;
        if rollback_to.is_none() {
            frozen::check_replaceable(config, &folder)?;
        }
        if records.is_empty() && is_used {
            // The ledger is lost, so first record the checkpoints that the folder holds.
            folder.salvage()?;
            continue;
        }
        let has_assets = folder.dir().exists(assets::FOLDER)?;
        if has_assets && rollback_to.is_none() {
            match copy_aside(folder.dir(), assets::FOLDER) {
                // Another node is copying the assets.
                Err(dcp::Error::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => {
                }
                copied => drop(copied?),
            }
        }
        match folder.start_over(next_seq(&records), &note) {
            Err(Error::Taken { .. }) => continue,
            appended => appended?,
        }
        if is_used {
            let root = folder.root().display();
            console::err(&format!(
                "elastic: the earlier job's checkpoints are kept: `elastic ckpt ls {root}` lists them"
            ));
        }
        return Ok(true);
    }
}

/// Whether the ledger's last era has run to its end.
pub(crate) fn has_finished<T>(records: &[(T, Record)]) -> bool {
    let newest_first = records.iter().rev().map(|(_, record)| record);
    let mut last_era = newest_first.take_while(|it| !matches!(it, Record::Reform { .. }));
    last_era.any(|it| matches!(it, Record::Finish { .. }))
}

/// Identifies a `--fresh` command by what decides the results: the settings, the initial weights
/// and the data. It leaves out what a restart may derive differently.
fn command_digest(config: &Config) -> String {
    let mut normalized = config.clone();
    normalized.model.revision = None;
    if normalized.training.epochs.is_some() {
        normalized.training.steps = 1;
    }
    let keys = &config.checkpoint;
    let parts = serde_json::json!([
        hex::encode(normalized.digest()),
        dataset::digest(config),
        config.training.epochs,
        config.model.pretrained,
        keys.initial_load_path,
        keys.initial_load_model_only,
        keys.initial_load_in_hf,
        keys.load_step,
        keys.exclude_from_loading.0,
    ]);
    Digest::of(parts.to_string().as_bytes()).to_string()
}

/// If this `--fresh` command has already created the job in a bucket, returns `resolved` with that
/// job's data, batch and derived keys. Deriving them anew, on this node or with this release, might
/// give different ones, and the command would then start over again.
pub(crate) fn as_applied(resolved: &Resolved, standalone: Option<u32>) -> Option<Resolved> {
    let config = &resolved.config;
    if dataset::has_own_reader(config) {
        return None;
    }
    let (start, note) = resolved.start_if_applied()?;
    if standalone.is_some() && has_finished(&folder(config).ok()?.history().ok()?) {
        return None;
    }
    let mut resumed = resolved.clone();
    resumed.fit_with(Hardware::Here { nodes: standalone.unwrap_or(1) }, &start);
    // Other settings mean another job, whose data is not worth preparing.
    let changes = resumed.config.changes(&batch::with_derived_keys(start.resumed_job()?, resolved));
    // The schedule's length may follow from the epochs. The digest below covers the rest.
    let is_derived =
        |key: &str| key == "lr_scheduler.total_steps" || super::fitted::KEYS.contains(&key);
    let mut changes = changes.iter().filter(|change| !is_derived(&change.key));
    if changes.any(|change| change.scope == Scope::Identity) {
        return None;
    }
    stages::prepare_for(&mut resumed, &start, standalone).ok()?;
    // A launcher must not fit the job to its weights again.
    resumed.is_fresh = standalone.is_none();
    (command_digest(&resumed.config) == note.command).then_some(resumed)
}

fn busy_error(config: &Config) -> anyhow::Error {
    anyhow!(
        "--fresh: a job is running in {}, or on a node of --join: stop it with `elastic stop`, or \
         leave --fresh out to join it",
        config.job.dump_folder
    )
}

fn is_running(config: &Config, join: &[String]) -> Result<bool> {
    Ok(has_agents(config) || is_alive(config, join)?)
}

/// Probes locks. That can fail a starting agent, so only the node that moves folders calls it.
fn has_agents(config: &Config) -> bool {
    let mut stores = fs::read_dir(nodes(config)).into_iter().flatten().flatten();
    stores.any(|node| restart::is_in_use(&node.path()))
}

/// Whether an agent listens at an address of `join`, or a leader writes heartbeats.
fn is_alive(config: &Config, join: &[String]) -> Result<bool> {
    let timeouts = config.timeouts()?;
    if anybody_listens(join, &timeouts) {
        return Ok(true);
    }
    let folder = folder(config)?;
    Ok(has_job(&folder) && has_heartbeat(&folder, &timeouts)?)
}

fn has_heartbeat(folder: &Folder, timeouts: &Timeouts) -> Result<bool> {
    Ok(remote::runtime()?.block_on(restart::is_running(folder, timeouts)))
}

fn anybody_listens(join: &[String], timeouts: &Timeouts) -> bool {
    let addresses = join.iter().take(MAX_PROBED_ADDRESSES).flat_map(ToSocketAddrs::to_socket_addrs);
    addresses.flatten().any(|to| probe(&to, timeouts.lease).is_ok())
}

fn move_aside(config: &Config) -> Result<()> {
    let (nodes, checkpoints) = (nodes(config), config.checkpoint_folder());
    let earlier = Start::replaced_folder(config)?;
    let note = Note::new(config, earlier.as_ref())?;
    let rollback_to = earlier.as_ref().and_then(|earlier| note.target(earlier));
    initial::check_source(config, rollback_to.as_deref())?;
    let number = unused_number(&[&nodes, &checkpoints]);
    if nodes.exists() {
        set_aside("logs", &nodes, number)?;
    }
    if earlier.is_some_and(|earlier| earlier.root() == checkpoints) {
        set_aside("checkpoints", &checkpoints, number)?;
    }
    let folder = Folder::open(&checkpoints)?;
    folder.dir().replace(FRESH_MARKER, &serde_json::to_vec(&note)?)?;
    Ok(folder.dir().join("ledger").sync()?)
}

fn set_aside(what: &str, path: &Path, number: u32) -> Result<()> {
    let kept = aside(path, number);
    rename(path, &kept)?;
    console::err(&format!("elastic: the earlier job's {what} are kept in {}", kept.display()));
    Ok(())
}

fn unused_number(paths: &[&Path]) -> u32 {
    paths.iter().filter_map(|path| latest_aside(path)).max().map_or(1, |number| number + 1)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to)
        .with_context(|| format!("cannot move {} to {}", from.display(), to.display()))
}

fn nodes(config: &Config) -> PathBuf {
    Path::new(&config.job.dump_folder).join("nodes")
}

pub(crate) fn folder(config: &Config) -> Result<Folder> {
    Ok(Folder::look(Dir::at(&config.checkpoint_folder())?))
}
