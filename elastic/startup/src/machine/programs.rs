//! The programs that a node runs: its worker, and its health command.

use std::{
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use common::process;
use settings::Config;

/// The path of the worker program. The engine's is by default in this executable's folder.
pub fn worker_program(config: &Config) -> Result<PathBuf> {
    match &config.elastic.worker_bin {
        Some(path) => Ok(path.into()),
        None if config.is_script() => Ok(process::THIS_PROGRAM.into()),
        None => process::beside().context("cannot find this program"),
    }
}

/// Checks that this machine has the program of `elastic.health_command`.
pub fn check_health_command(config: &Config) -> Result<()> {
    let Some(text) = &config.elastic.health_command else { return Ok(()) };
    let setting = format!("elastic.health_command = {text:?}");
    let program = shlex::split(text).and_then(|words| words.into_iter().next());
    let program =
        program.with_context(|| format!("{setting}: must be a command with balanced quotes"))?;
    let runs = |path: &Path| {
        path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
    };
    let exists = match std::env::var_os("PATH") {
        _ if program.contains('/') => runs(Path::new(&program)),
        Some(folders) => std::env::split_paths(&folders).any(|it| runs(&it.join(&program))),
        None => true,
    };
    ensure!(exists, "{setting}: {program} is not an executable file");
    Ok(())
}

/// Longest time for the worker program to answer a query.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs a command of the worker program and returns its stdout and stderr.
pub fn query(program: &Path, arguments: &[&str]) -> Result<[String; 2]> {
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let pid = rustix::process::Pid::from_child(&child);
    let (tell, told) = mpsc::channel();
    thread::spawn(move || tell.send(child.wait_with_output()));
    let Ok(output) = told.recv_timeout(PATIENCE) else {
        // Nobody has waited for it yet: it is still that process.
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        bail!("no answer within {} s", PATIENCE.as_secs());
    };
    let output = output?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    ensure!(output.status.success(), "{}: {}", output.status, text(&output.stderr));
    Ok([text(&output.stdout), text(&output.stderr)])
}
