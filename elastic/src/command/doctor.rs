//! `elastic doctor`: checks what a node needs, and says what to do about each problem.

mod cluster;
mod fault;
mod machine;
mod rendezvous;
mod trial;
mod verdict;

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use common::error::describe;
use serde::{Deserialize, Serialize};
use transport::collective::Gpu;

pub(super) use machine::shared_memory;

use common::exit::Exit;
use settings::Config;
use startup::{machine::query, python};

use super::{
    ExitError, bytes, counted, fail, print,
    worker::{check_engine, prepare_engine},
};

/// Arguments of `elastic doctor`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Every setting is also a flag, as with `elastic run`.")]
pub(crate) struct DoctorArgs {
    /// Configuration file or script of the job.
    #[arg(value_name = "CONFIG", conflicts_with = "cluster")]
    config: Option<PathBuf>,
    /// Address for control connections.
    #[arg(long, value_name = "ADDR:PORT", default_value = "0.0.0.0:29400")]
    listen: SocketAddr,
    #[command(flatten)]
    cluster: cluster::ClusterArgs,
    #[arg(skip)]
    pub(super) overrides: Vec<String>,
}

/// The text of a check that passed, or the problem that it found.
type Finding = Result<String>;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mark {
    Ok,
    Note,
    Fail,
}

/// The result of one check.
#[derive(Clone, Serialize, Deserialize)]
struct Line {
    mark: Mark,
    check: String,
    text: String,
}

impl Line {
    fn new(check: &str, on_error: Mark, finding: Finding) -> Self {
        match finding {
            Ok(text) => Self { mark: Mark::Ok, check: check.into(), text },
            Err(error) => Self { mark: on_error, check: check.into(), text: describe(error) },
        }
    }

    fn note(check: &str, text: String) -> Self {
        Self { mark: Mark::Note, check: check.into(), text }
    }

    fn fail(check: &str, text: String) -> Self {
        Self { mark: Mark::Fail, check: check.into(), text }
    }

    fn text(&self) -> String {
        let mark = ["ok", "note", "FAIL"][self.mark as usize];
        format!("{mark:<5}{:<12}{}\n", self.check, appender::hide_passwords(&self.text))
    }

    fn print(&self) {
        print(&self.text());
    }
}

pub(super) fn run(args: &DoctorArgs) -> Result<Exit, ExitError> {
    if args.cluster.cluster {
        return cluster::run(args);
    }
    let config =
        startup::load(args.config.as_deref(), &args.overrides).map_err(ExitError::usage)?;
    // If no job is given and the built-in engine is missing, check only what scripts need.
    let is_script = config.is_script() || args.config.is_none() && check_engine(&config).is_err();
    Ok(exit(&check_machine(&config, is_script, Some(args.listen))))
}

fn exit(lines: &[Line]) -> Exit {
    match lines.iter().filter(|line| line.mark == Mark::Fail).count() {
        0 => Exit::Finished,
        problems => fail(Exit::Failed, &format!("found {}", counted(problems, "problem"))),
    }
}

/// Runs the checks of this machine, and prints each result as soon as it is known.
fn check_machine(config: &Config, is_script: bool, listen: Option<SocketAddr>) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut report = |name: &str, required: bool, finding: Finding| {
        let line = Line::new(name, if required { Mark::Fail } else { Mark::Note }, finding);
        line.print();
        lines.push(line);
    };
    let gpus = machine::gpus(config);
    let uses_gpus = gpus.is_ok();
    report("libtorch", !is_script, libtorch(config, uses_gpus));
    let package = package();
    let has_package = package.is_ok();
    report("Python", is_script, package);
    report("GPUs", machine::needs_gpus(config), gpus);
    if uses_gpus && has_package {
        report("CUDA", is_script, machine::torch());
    }
    report("NCCL", uses_gpus, nccl(config));
    if uses_gpus {
        let keys = &config.elastic;
        let (found, is_too_small) = shared_memory(keys.nproc_per_node);
        report("memory", is_too_small && keys.min_nodes.max(keys.nproc_per_node) > 1, found);
    }
    if uses_gpus && let Some(warning) = Gpu::rdma_warning() {
        report("RDMA", false, Err(anyhow!(warning)));
    }
    if let Some(listen) = listen {
        report("ports", true, ports(listen));
    }
    report("checkpoints", true, checkpoints(&config.checkpoint_folder()));
    lines
}

fn last_line(text: &str) -> &str {
    let line = text.lines().next_back().unwrap_or_default();
    line.rsplit("refused: ").next().unwrap_or(line)
}

/// Returns the stdout and stderr of `program`. An error keeps only its last line: the cause.
fn ask(program: impl AsRef<Path>, arguments: &[&str]) -> Result<[String; 2]> {
    query(program.as_ref(), arguments).map_err(|error| anyhow!("{}", last_line(&describe(error))))
}

fn ask_engine(config: &Config, command: &str) -> Result<[String; 2]> {
    let mut config = config.clone();
    config.job.script = None;
    let worker = startup::machine::worker_program(&config)?;
    ask(&worker, &[command]).with_context(|| worker.display().to_string())
}

fn libtorch(config: &Config, uses_gpus: bool) -> Finding {
    let note = if config.elastic.worker_bin.is_none() { prepare_engine()? } else { None };
    let [device, stderr] = ask_engine(config, "device").map_err(|error| {
        anyhow!(
            "{}. Keep elastic-worker next to elastic. If cargo built it, add the lib folder of torch \
             2.11 to LD_LIBRARY_PATH",
            describe(error)
        )
    })?;
    ensure!(!uses_gpus || device == "cuda", "{}", last_line(&stderr));
    let note = note.map(|note| format!("; {note}")).unwrap_or_default();
    Ok(format!("elastic-worker loads it; the default device is {device}{note}"))
}

fn package() -> Finding {
    let python = PathBuf::from(python());
    let code = "import _elastic.native, importlib.metadata as m; print(m.version('torch'))";
    match ask(&python, &["-c", code]) {
        Ok([version, _]) => Ok(format!("{} has elastic and torch {version}", python.display())),
        Err(error) => bail!(
            "{}: {}. For elastic.fit, install the Python package elastic-train",
            python.display(),
            describe(error)
        ),
    }
}

/// NCCL comes with libtorch, so only the worker or torch can load the right one.
fn nccl(config: &Config) -> Finding {
    let code = "import torch; print(*torch.cuda.nccl.version(), sep='.')";
    let [version, _] = if config.elastic.worker_bin.is_none() && prepare_engine().is_err() {
        ask(python(), &["-c", code])?
    } else {
        ask_engine(config, "nccl")?
    };
    Ok(format!("version {version}"))
}

fn ports(address: SocketAddr) -> Finding {
    let taken = |protocol: &str, error: std::io::Error| {
        anyhow!(
            "cannot bind {protocol} {address}: {error}. Free it, or choose another with --listen"
        )
    };
    UdpSocket::bind(address).map_err(|error| taken("UDP", error))?;
    TcpListener::bind(address).map_err(|error| taken("TCP", error))?;
    Ok(format!("{address} is free; other nodes must reach it over UDP and TCP"))
}

/// Runs the probe that a job starts with. A folder that does not exist yet is not created.
fn checkpoints(folder: &Path) -> Finding {
    let probe = || -> Result<String> {
        if dcp::storage::is_url(folder) {
            dcp::Folder::open(folder)?;
            return Ok(String::new());
        }
        let absolute = std::path::absolute(folder)?;
        let existing = absolute.ancestors().find(|path| path.exists()).unwrap_or(&absolute);
        dcp::Folder::open(tempfile::tempdir_in(existing)?.path())?;
        let disk = rustix::fs::statvfs(existing)?;
        Ok(format!(", {} free", bytes(disk.f_bavail.saturating_mul(disk.f_frsize))))
    };
    match probe() {
        Ok(free) => Ok(format!("{} is writable{free}; all nodes must share it", folder.display())),
        Err(error) => {
            bail!("{}: {}. Choose another checkpoint.folder", folder.display(), describe(error))
        }
    }
}
