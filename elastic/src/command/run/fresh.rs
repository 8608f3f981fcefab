//! `--fresh`: moves the previous job aside, and deletes nothing (RES-2).
//!
//! Every node may run the same command. Only the first one moves shared folders, and only while
//! no job runs in them. The others wait until it has.

use std::{
    fs,
    net::{TcpStream, ToSocketAddrs},
    path::{Path, PathBuf},
    time::Instant,
};

use actors::agent::{Options, restart};
use config::Config;
use dcp::{Dir, Folder};
use job::timeouts::Timeouts;

use super::initial;
use crate::console;

/// In the checkpoint folder of a job that `--fresh` started.
const MARKER: &str = "ledger/.fresh";

/// So many addresses of `--join` are probed.
const PROBED: usize = 8;

/// For the launcher of `--standalone`.
pub(crate) fn start_anew(config: &Config) -> Result<(), String> {
    check_movable(config)?;
    if is_running(config, &[])? { Err(running(config)) } else { move_aside(config) }
}

/// For a single node, before it opens any file or port.
pub(super) fn prepare_node(config: &Config, options: &Options) -> Result<(), String> {
    check_movable(config)?;
    let Options { join, timeouts, checkpoint_folder, .. } = options;
    if options.founds && !is_running(config, join)? {
        return move_aside(config);
    }
    let until = Instant::now() + timeouts.join * 6;
    while !options.founds && !is_alive(config, join)? {
        // The first node also writes heartbeats while it prepares the initial checkpoint.
        if Instant::now() > until && !has_heartbeat(&folder(config)?, timeouts)? {
            return Err(format!(
                "--fresh: the first node of --join {} has not started the new job: start it, then \
                 this node",
                join.join(",")
            ));
        }
        std::thread::sleep(timeouts.beat);
    }
    let (folder, own) = (folder(config)?, super::node_folder(config, &options.node));
    let is_previous = has_job(&folder) && !checkpoint_folder.join(MARKER).exists();
    if is_previous || restart::is_in_use(&own) {
        return Err(running(config));
    }
    console::err("elastic: --fresh: the new job has been started already, so this node joins it");
    // The first node cannot move a folder on this node's own disk.
    if restart::is_of_another_job(&own, &folder) {
        let nodes = nodes(config);
        let aside = old(&nodes, unused_number(&[&nodes]));
        fs::create_dir_all(&aside).map_err(|error| super::uncreatable(&aside, &error))?;
        rename(&own, &aside.join(options.node.as_str()))?;
    }
    Ok(())
}

fn check_movable(config: &Config) -> Result<(), String> {
    if !dcp::storage::is_url(&config.checkpoint_folder()) {
        return Ok(());
    }
    Err(format!(
        "--fresh cannot move {0} aside, because a bucket has no rename: choose another prefix and \
         another dump folder instead. To roll back, add --checkpoint.initial_load_path {0}/step-N \
         --checkpoint.no_initial_load_model_only",
        config.checkpoint.folder.trim_end_matches('/')
    ))
}

fn running(config: &Config) -> String {
    format!(
        "--fresh: a job is running in {}, or on a node of --join: stop it with `elastic stop`, or \
         leave --fresh out to join it",
        config.job.dump_folder
    )
}

/// Only the node that moves folders probes locks: a probe could fail an agent that is starting.
fn is_running(config: &Config, join: &[String]) -> Result<bool, String> {
    let mut stores = fs::read_dir(nodes(config)).into_iter().flatten().flatten();
    Ok(stores.any(|node| restart::is_in_use(&node.path())) || is_alive(config, join)?)
}

/// Whether an agent listens at an address of `join`, or a leader writes heartbeats.
fn is_alive(config: &Config, join: &[String]) -> Result<bool, String> {
    let timeouts = config.timeouts().map_err(|error| error.to_string())?;
    if anybody_listens(join, &timeouts) {
        return Ok(true);
    }
    let folder = folder(config)?;
    Ok(has_job(&folder) && has_heartbeat(&folder, &timeouts)?)
}

fn has_heartbeat(folder: &Folder, timeouts: &Timeouts) -> Result<bool, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.map_err(|error| format!("cannot start the runtime: {error}"))?;
    Ok(runtime.block_on(restart::is_running(folder, timeouts)))
}

fn anybody_listens(join: &[String], timeouts: &Timeouts) -> bool {
    let addresses = join.iter().take(PROBED).flat_map(ToSocketAddrs::to_socket_addrs);
    addresses.flatten().any(|to| TcpStream::connect_timeout(&to, timeouts.lease).is_ok())
}

fn has_job(folder: &Folder) -> bool {
    folder.record_digest(0).is_ok()
}

fn move_aside(config: &Config) -> Result<(), String> {
    let (nodes, checkpoints) = (nodes(config), config.checkpoint_folder());
    // Otherwise an interrupted `--fresh` may have moved the job already.
    let is_used = has_job(&folder(config)?) || initial::latest_step(&checkpoints).is_some();
    let moved = || latest_aside(&checkpoints).map(|(_, path)| path);
    initial::check_source(config, is_used.then(|| checkpoints.clone()).or_else(moved))?;
    let number = unused_number(&[&nodes, &checkpoints]);
    for (what, path, moves) in
        [("logs", &nodes, nodes.exists()), ("checkpoints", &checkpoints, is_used)]
    {
        if moves {
            let aside = old(path, number);
            rename(path, &aside)?;
            let aside = aside.display();
            console::err(&format!("elastic: the earlier job's {what} are kept in {aside}"));
        }
    }
    Folder::open(&checkpoints).map_err(|error| error.to_string())?;
    let marker = checkpoints.join(MARKER);
    fs::write(&marker, "").map_err(|error| format!("cannot write {}: {error}", marker.display()))
}

/// Where `path` was moved last, and the number in that name.
pub(super) fn latest_aside(path: &Path) -> Option<(u32, PathBuf)> {
    let siblings = fs::read_dir(path.parent()?).ok()?.flatten();
    let numbered = siblings.filter_map(|entry| {
        let number = entry.file_name().to_str()?.rsplit_once(".old-")?.1.parse().ok()?;
        Some((number, old(path, number))).filter(|(_, aside)| aside.exists())
    });
    numbered.max()
}

fn unused_number(paths: &[&Path]) -> u32 {
    paths.iter().filter_map(|path| latest_aside(path)).max().map_or(1, |(number, _)| number + 1)
}

fn old(path: &Path, number: u32) -> PathBuf {
    path.with_extension(format!("old-{number}"))
}

fn rename(from: &Path, to: &Path) -> Result<(), String> {
    fs::rename(from, to)
        .map_err(|error| format!("cannot move {} to {}: {error}", from.display(), to.display()))
}

fn nodes(config: &Config) -> PathBuf {
    Path::new(&config.job.dump_folder).join("nodes")
}

fn folder(config: &Config) -> Result<Folder, String> {
    Dir::at(&config.checkpoint_folder()).map(Folder::look).map_err(|error| error.to_string())
}
