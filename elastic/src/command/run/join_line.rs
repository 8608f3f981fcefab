//! The command that adds a node. Its token is printed only if elastic generated it: output often
//! ends up in logs that others can read.

use std::{fs, io::Write, os::unix::fs::OpenOptionsExt, path::Path, sync::OnceLock};

use config::Config;

use crate::cli::RunArgs;

/// File in the node's folder with the whole command, readable by its owner only.
const FILE: &str = "join-line";
/// Exists in the folder of a node that was ever given a token by the user.
const GIVEN: &str = "token-given";

/// Set by the standalone launcher when it has generated its nodes' token.
pub(crate) const GENERATED_TOKEN: &str = "ELASTIC_STANDALONE_GENERATED_TOKEN";

/// The words of a command that was translated into `elastic run`, without this node's own flags.
static TYPED: OnceLock<Vec<String>> = OnceLock::new();

/// Makes the join line repeat this command, instead of the keys that it stands for.
pub(crate) fn repeat(words: Vec<String>) {
    let _ = TYPED.set(words);
}

/// This node's keys for other machines, which may be in another zone and have other GPUs.
pub(crate) fn shared(args: &RunArgs) -> Vec<String> {
    let gpus = crate::machine::gpu_count();
    let has_all_gpus = args.nproc_per_node.is_some_and(|workers| workers as usize == gpus);
    let nproc_per_node = args.nproc_per_node.filter(|_| !has_all_gpus);
    let mut keys = RunArgs { nproc_per_node, ..args.clone() }.keys();
    keys.retain(|key| !key.starts_with("--elastic.failure_domain="));
    keys.extend(has_all_gpus.then(|| "--nproc-per-node=gpu".into()));
    keys
}

/// What another node gives, up to where it joins: the same configuration.
pub(super) fn command(args: &RunArgs, job: &Config) -> String {
    // Fails only for a zero byte, which no argument has.
    let join = |words: &mut dyn Iterator<Item = &str>| shlex::try_join(words).unwrap_or_default();
    if let Some(words) = TYPED.get() {
        return join(&mut words.iter().map(String::as_str));
    }
    let config = args.config.as_ref().map(|path| path.display().to_string());
    // Machines may differ in their number of GPUs.
    let limit = args
        .nproc_per_node
        .filter(|&workers| job.uses_gpus() && (workers as usize) < crate::machine::gpu_count());
    let mut keys = shared(&RunArgs { nproc_per_node: limit, ..args.clone() });
    if job.uses_gpus()
        && !keys.iter().any(|key| key.contains("nproc_per_node"))
        && job.elastic.nproc_per_node == args.nproc_per_node.unwrap_or(1)
    {
        keys.extend(["--nproc-per-node".into(), "gpu".into()]);
    }
    let words = ["elastic", "run"].into_iter();
    join(&mut words.chain(config.as_deref()).chain(keys.iter().map(String::as_str)))
}

/// Says how to add nodes, given the folder of this node and its printable command.
pub(super) fn invite(config: &Config, node_folder: &Path, line: &str) -> String {
    let folder = config.checkpoint_folder();
    if dcp::storage::is_url(&folder) && is_given(node_folder) {
        return "other nodes with the same command and token find this one in the bucket".into();
    }
    if dcp::storage::is_url(&folder) || !config.checkpoint.enable {
        return format!("run this on every other node:\n  {line}");
    }
    let folder = std::path::absolute(&folder).unwrap_or(folder);
    format!("run this on every other node that shares {}:\n  {line}", folder.display())
}

/// Remembers that the token is the user's, also for later starts without `--token`.
pub(super) fn mark_given(folder: &Path) -> Result<(), String> {
    let path = folder.join(GIVEN);
    fs::write(&path, "").map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// In doubt the token counts as the user's, which is never printed.
fn is_given(folder: &Path) -> bool {
    folder.join(GIVEN).try_exists().unwrap_or(true)
}

/// Stores the command, and returns it as it may be printed.
pub(super) fn keep(folder: &Path, line: &str) -> String {
    let mut options = fs::OpenOptions::new();
    let file = options.create(true).truncate(true).write(true).mode(0o600).open(folder.join(FILE));
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        tracing::warn!(%error, "the join line could not be kept");
    }
    redact(folder, line)
}

/// The stored command of a node, as it may be printed.
pub(crate) fn printable(folder: &Path) -> Option<String> {
    Some(redact(folder, fs::read_to_string(folder.join(FILE)).ok()?.trim()))
}

fn redact(folder: &Path, line: &str) -> String {
    match line.split_once(" --token ") {
        Some((start, _)) if is_given(folder) => format!("{start} --token \"$ELASTIC_TOKEN\""),
        _ => line.to_owned(),
    }
}
