//! Builds the join line, which adds a node, and the command that resumes a job. Output often ends
//! up in logs that others can read, so a token is printed only to a terminal, and only if elastic
//! generated it. Other secrets are never printed.

use std::{
    env, fs,
    io::{self, IsTerminal, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    sync::OnceLock,
};

use anyhow::{Context, Result};
use common::{print::quoted, secrets};
use settings::{Config, Keys};
use startup::machine;

use crate::{cli::RunArgs, launch::role};

/// File in the node's folder with the whole command, readable by its owner only.
const FILE: &str = "join-line";
/// File in the node's folder with a generated token, readable by its owner only.
const TOKEN_FILE: &str = "join-token";
/// File in the node's folder with the result of [`resuming`].
const RESUME_FILE: &str = "resume-line";
/// Exists in the folder of a node that was ever given a token by the user.
const GIVEN: &str = "token-given";

/// The environment variables that stand for flags of `elastic run`, apart from the token.
const FLAG_VARIABLES: [&str; 3] =
    ["ELASTIC_JOIN", "ELASTIC_HOST_DISCOVERY_SCRIPT", "ELASTIC_NODE_ID"];

/// The words of a command that was translated into `elastic run`, without this node's own flags.
static TYPED: OnceLock<Vec<String>> = OnceLock::new();

/// Makes the join line repeat this command, instead of the keys that it stands for.
pub(crate) fn repeat(words: Vec<String>) {
    let _ = TYPED.set(words);
}

/// This node's keys for other machines, which may be in another zone and have other GPUs.
pub(crate) fn shared(args: &RunArgs) -> Vec<String> {
    let gpus = machine::gpu_count();
    let has_all_gpus = args.nproc_per_node.is_some_and(|workers| workers as usize == gpus);
    let nproc_per_node = args.nproc_per_node.filter(|_| !has_all_gpus);
    let keys = RunArgs { nproc_per_node, ..args.clone() }.keys();
    let mut keys = Keys(&keys).filter(|key| key != "elastic.failure_domain");
    keys.extend(has_all_gpus.then(|| "--nproc-per-node=gpu".into()));
    keys
}

/// The start of the join line: the command and its configuration, without `--join` and `--token`.
pub(crate) fn command(args: &RunArgs, job: &Config) -> String {
    // Fails only for a zero byte, which no argument has.
    let join = |words: &mut dyn Iterator<Item = &str>| shlex::try_join(words).unwrap_or_default();
    if let Some(words) = TYPED.get() {
        return join(&mut words.iter().map(String::as_str));
    }
    let config = args.config.as_ref().map(|path| path.display().to_string());
    // On the CPU, the number of workers is each machine's own choice.
    let nproc_per_node = args.nproc_per_node.filter(|_| job.uses_gpus());
    let keys = shared(&RunArgs { nproc_per_node, ..args.clone() });
    let words = ["elastic", "run"].into_iter();
    join(&mut words.chain(config.as_deref()).chain(keys.iter().map(String::as_str)))
}

/// Says how to add nodes, given the folder of this node and its printable command.
pub(crate) fn invite(config: &Config, node_folder: &Path, line: &str) -> String {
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
pub(crate) fn mark_given(folder: &Path) -> Result<()> {
    let path = folder.join(GIVEN);
    fs::write(&path, "").with_context(|| format!("cannot write {}", path.display()))
}

/// In doubt the token counts as the user's, which is never printed.
fn is_given(folder: &Path) -> bool {
    folder.join(GIVEN).try_exists().unwrap_or(true)
}

/// Stores the command, and returns it as it may be printed.
pub(crate) fn keep(folder: &Path, line: &str) -> String {
    write_private(&folder.join(FILE), line);
    if let Some((_, token)) = line.rsplit_once(" --token ").filter(|_| !is_given(folder)) {
        write_private(&folder.join(TOKEN_FILE), token);
    }
    redact(folder, line)
}

/// The stored command of a node, as it may be printed.
pub(crate) fn printable(folder: &Path) -> Option<String> {
    Some(redact(folder, fs::read_to_string(folder.join(FILE)).ok()?.trim()))
}

/// The `words` of a command line as a user would type them, without the value of `--token`.
pub(crate) fn for_shell(words: &[String]) -> String {
    let flags_end = words.iter().position(|word| word == "--").unwrap_or(words.len());
    let word = |index: usize| match words[index].split_once('=') {
        _ if index < flags_end && words[index - 1] == "--token" => "\"$ELASTIC_TOKEN\"".into(),
        Some(("--token", _)) if index < flags_end => "--token \"$ELASTIC_TOKEN\"".into(),
        // A quote within a URL would keep its secrets from being recognized.
        Some((flag, value)) if !flag.contains("://") => {
            format!("{}={}", quoted(flag), quoted(value))
        }
        _ => quoted(&words[index]),
    };
    format!("elastic {}", Vec::from_iter((1..words.len()).map(word)).join(" "))
}

/// The user's command without `--fresh`, and with the folder that it ran in.
pub(crate) fn resuming() -> String {
    let mut words = Vec::from_iter(env::args_os().map(|word| word.to_string_lossy().into_owned()));
    let end = words.iter().position(|word| word == "--").unwrap_or(words.len());
    words.extract_if(..end, |word| word == "--fresh").for_each(drop);
    let folder = quoted(&env::current_dir().unwrap_or_default().to_string_lossy());
    let assignment = |name| Some(format!("{name}={} ", quoted(&env::var(name).ok()?)));
    let variables = String::from_iter(FLAG_VARIABLES.into_iter().filter_map(assignment));
    let own = format!("cd {folder} && {variables}{}", for_shell(&words));
    role().group().map_or(own, |group| group.resume_command.clone())
}

/// Stores the command that resumes the job, for `elastic resume`.
pub(crate) fn keep_resuming(folder: &Path) {
    write_private(&folder.join(RESUME_FILE), &appender::hide_in_urls(&resuming()));
}

/// The printable resume command of the node in `dump` that the job admitted last.
pub(crate) fn latest_resuming(dump: &Path) -> Option<String> {
    let files = report::node_folders(dump).into_iter().map(|node| node.join(RESUME_FILE));
    let latest = files.max_by_key(|file| file.metadata().and_then(|it| it.modified()).ok())?;
    let line = fs::read_to_string(&latest).ok()?;
    let has_secret = secrets::mask_line(&line.replace("--token \"$ELASTIC_TOKEN\"", "")).is_some();
    Some(if has_secret { format!("sh {}", quoted_path(&latest)) } else { line })
}

fn write_private(path: &Path, line: &str) {
    let mut options = fs::OpenOptions::new();
    let file = options.create(true).truncate(true).write(true).mode(0o600).open(path);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
}

fn redact(folder: &Path, line: &str) -> String {
    let (command, token) = line.rsplit_once(" --token ").unwrap_or((line, ""));
    let token = if is_given(folder) {
        "\"$ELASTIC_TOKEN\"".into()
    } else if io::stdout().is_terminal() && io::stderr().is_terminal() {
        token.into()
    } else {
        format!("\"$(cat {})\"", quoted_path(&folder.join(TOKEN_FILE)))
    };
    match secrets::mask_line(command) {
        Some(masked) => {
            let whole = quoted_path(&folder.join(FILE));
            format!("{masked} --token {token}  # {whole} has it without ***")
        }
        None => format!("{command} --token {token}"),
    }
}

fn quoted_path(path: &Path) -> String {
    quoted(&std::path::absolute(path).unwrap_or_else(|_| path.into()).to_string_lossy())
}
