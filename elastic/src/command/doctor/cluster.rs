//! `elastic doctor --cluster`: checks every node, then trains the same model without faults, with a
//! killed worker and with a frozen node. All nodes judge the same outcomes, so they reach the same
//! verdict. They exchange results through files, as a [`Rendezvous`]. A [`Line`] is the result of
//! one check: `Line::new` marks it as ok, or with the given [`Mark`] if the check found a problem.

use std::{
    collections::BTreeMap,
    env, fs,
    io::Write,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{ArgGroup, Args};
use common::exit::Exit;
use dcp::Dir;
use job_types::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use settings::{Config, schema::Device};
use startup::machine;
use transport::{
    collective::{Gpu, Libraries},
    control::JoinToken,
};

use super::{
    DoctorArgs, Line, Mark, ask, check_machine, exit,
    fault::Fault,
    rendezvous::Rendezvous,
    trial::{self, Outcome},
    verdict::Verdict,
};
use crate::{
    cli::RunArgs,
    command::{ExitError, counted, init::sums, print_line, worker::check_engine},
};

/// The longest wait for the other nodes' results, once they have all arrived.
const GATHER_TIMEOUT: Duration = Duration::from_secs(120);
const REPORTED_ENV_PREFIXES: [&str; 6] = ["NCCL_", "CUDA_", "PYTORCH_", "FI_", "OFI_", "UCX_"];
const SECRETS: [&str; 5] = ["TOKEN", "SECRET", "PASSWORD", "CREDENTIAL", "_KEY"];
/// Set to 1, it makes NCCL send through host memory between the GPUs of a machine.
const NO_P2P: &str = "NCCL_P2P_DISABLE";
/// The stage that repeats a job that has hung, with that setting.
const WITHOUT_P2P: &str = "training-without-p2p";
/// Keys that the test jobs set themselves, from the user's values.
const DERIVED_KEYS: [&str; 6] = [
    "job.dump_folder",
    "job.script_args",
    "checkpoint.folder",
    "elastic.min_nodes",
    "elastic.max_nodes",
    "elastic.nproc_per_node",
];

#[derive(Clone, Debug, Args)]
#[group(requires = "cluster")]
#[command(next_help_heading = "Cluster", group = ArgGroup::new("size"))]
pub(super) struct ClusterArgs {
    /// Test all nodes together: measure their links, train, kill a worker, freeze a node, compare
    /// the results, and write OUTPUT_FOLDER/doctor-report.json. Start it on each node, like a job.
    #[arg(long, requires = "size")]
    pub(super) cluster: bool,
    /// Test this machine as N nodes, which divide its GPUs.
    #[arg(long, value_name = "N", group = "size", value_parser = clap::value_parser!(u32).range(1..=256),
        conflicts_with_all = ["join", "listen", "advertise", "tensor_port", "node_id"])]
    standalone: Option<u32>,
    /// Number of nodes to wait for.
    #[arg(long, visible_alias = "nodes", value_name = "N", group = "size")]
    min_nodes: Option<u32>,
    /// Addresses of the nodes; the first creates the jobs. Not needed under srun or on a bucket.
    #[arg(long, value_name = "HOST:PORT,…")]
    join: Option<String>,
    /// Join token; ELASTIC_TOKEN by default.
    #[arg(long)]
    token: Option<String>,
    /// Name of this node; the host name by default.
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
    /// Address at which other nodes reach this one, if it differs from --listen.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Port for the first worker's CPU collectives.
    #[arg(long, value_name = "PORT")]
    tensor_port: Option<u16>,
    /// Number of workers on this node; one for each GPU by default.
    #[arg(long, value_name = "K")]
    nproc_per_node: Option<u32>,
    /// Output folder (job.dump_folder). Nodes that do not share it need a shared --checkpoint.folder.
    #[arg(long, value_name = "FOLDER")]
    dump_folder: Option<String>,
    /// Time limit for the nodes to arrive, and for each test job [default: 600].
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: Option<u64>,
}

/// What a machine tells the others about itself.
#[derive(Serialize, Deserialize)]
struct Machine {
    checks: Vec<Line>,
    workers: u32,
    /// The bytes of the machine's smallest GPU; `None` if it trains on the CPU.
    gpu_memory: Option<u64>,
    #[serde(default)]
    lacks_bfloat16: bool,
    /// The built-in engine cannot load this machine's torch.
    #[serde(default)]
    lacks_engine: bool,
    details: Value,
}

struct Doctor<'a> {
    args: &'a DoctorArgs,
    config: Config,
    node: NodeId,
    token: Option<String>,
    timeout: Duration,
    lines: Vec<Line>,
    /// The file of the test job, and the keys that it needs.
    job: (PathBuf, Vec<String>),
    /// All nodes' results of each stage of the test, for the report.
    stages: BTreeMap<&'static str, Value>,
}

pub(super) fn run(args: &DoctorArgs) -> Result<Exit, ExitError> {
    let mut doctor = Doctor::new(args)?;
    // An interrupted run must not leave an earlier report to be taken for its own.
    let path = doctor.output("doctor-report.json");
    let _ = [&path, &path.with_extension("txt")].map(fs::remove_file);
    // A watchdog: every wait has a deadline, but a call to the driver or a file system may hang.
    let limit = 4 * doctor.timeout + 6 * GATHER_TIMEOUT;
    thread::spawn(move || {
        thread::sleep(limit);
        Line::fail("cluster", "the GPU driver or a file system hangs".into()).print();
        std::process::exit(1);
    });
    if let Err(error) = doctor.check() {
        doctor.add([Line::new("cluster", Mark::Fail, Err(error))]);
    }
    let written =
        doctor.write_report(&path).with_context(|| format!("cannot write {}", path.display()));
    written.map_err(ExitError::failed)?;
    let summary = path.with_extension("txt");
    print_line(&format!("summary to paste into a bug report: {}", summary.display()));
    print_line(&format!("report to attach to a bug: {}", path.display()));
    Ok(exit(&doctor.lines))
}

impl<'a> Doctor<'a> {
    fn new(args: &'a DoctorArgs) -> Result<Self> {
        let ClusterArgs { standalone, min_nodes, nproc_per_node, .. } = args.cluster;
        let keys = RunArgs {
            dump_folder: args.cluster.dump_folder.clone(),
            min_nodes: min_nodes.or(standalone),
            nproc_per_node,
            overrides: args.overrides.clone(),
            ..RunArgs::default()
        };
        let resolved = startup::Resolved::load(None, &keys.keys())?;
        let mut config = resolved.config;
        // A machine whose GPUs do not work must fail its checks, and not pass on its CPUs.
        if super::machine::needs_gpus(&config) {
            config.elastic.device = Device::Cuda;
        }
        if config.uses_gpus() && !resolved.origins.contains_key("elastic.nproc_per_node") {
            let gpus = startup::machine::equal_gpus();
            config.elastic.nproc_per_node = (gpus / standalone.unwrap_or(1)).max(1);
        }
        let token = args.cluster.token.clone().or_else(|| env::var("ELASTIC_TOKEN").ok());
        if token.is_none() && min_nodes > Some(1) {
            bail!("give all nodes the same --token or ELASTIC_TOKEN");
        }
        token.as_deref().map(str::parse::<JoinToken>).transpose()?;
        let named = args.cluster.node_id.clone().or_else(|| env::var("ELASTIC_NODE_ID").ok());
        let name =
            named.unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into());
        let node = NodeId::new(name).map_err(|error| anyhow!("{error}: set --node-id"))?;
        let timeout = Duration::from_secs(args.cluster.timeout.unwrap_or(600));
        let (lines, job, stages) = Default::default();
        Ok(Self { args, config, node, token, timeout, lines, job, stages })
    }

    /// Returns after the first stage that finds a problem.
    fn check(&mut self) -> Result<()> {
        let (nodes, standalone) = (self.config.elastic.min_nodes, self.args.cluster.standalone);
        let own = self.machine();
        self.lines.clone_from(&own.checks);
        self.stages.insert("machines", json!({ self.node.as_str(): own }));
        let root = Dir::at(&self.config.checkpoint_folder())?;
        let count = standalone.map_or(nodes as usize, |_| 1);
        if count > 1 {
            print_line(&format!("waiting for {count} nodes in {}", root.path().display()));
        }
        let group = Rendezvous::meet(root.join("doctor"), self.node.as_str(), count, self.timeout)?;
        let machines = self.gather(&group, "machines", &own)?;
        let name = self.node.to_string();
        for (node, machine) in machines.iter().filter(|(node, _)| **node != name) {
            for line in machine.checks.iter().filter(|line| line.mark == Mark::Fail) {
                self.add([Line { text: format!("node {node}: {}", line.text), ..line.clone() }]);
            }
        }
        let differs = |(_, of): &(_, &Machine)| of.details["keys"] != own.details["keys"];
        if let Some((node, other)) = machines.iter().find(differs) {
            let (ours, theirs) = (&own.details["keys"], &other.details["keys"]);
            let text =
                format!("{name} has {ours}, but {node} has {theirs}: most settings must be equal");
            self.add([Line::note("keys", text)]);
        }
        if self.has_failed() {
            return Ok(());
        }
        let ranks = machines.values().map(|machine| machine.workers).sum();
        let gpu_memory = machines.values().map(|machine| machine.gpu_memory).min().flatten();
        let folder = self.output(&format!("doctor-{}-{name}", group.id));
        let cannot_write = || format!("cannot write to {}", folder.display());
        fs::create_dir_all(&folder).with_context(cannot_write)?;
        self.job = match machines.values().any(|machine| machine.lacks_engine) {
            true => write_script(&folder, ranks, gpu_memory),
            false => {
                let is_old = machines.values().any(|machine| machine.lacks_bfloat16);
                write_job(&folder, ranks, gpu_memory, if is_old { "float16" } else { "bfloat16" })
            }
        }
        .with_context(cannot_write)?;
        let workers = counted(ranks as usize, gpu_memory.map_or("CPU worker", |_| "GPU"));
        print_line(&format!(
            "training on {workers}; until all checks pass, logs are in {}",
            folder.display()
        ));

        let outcomes = self.train(&group, &folder, "training", None)?;
        let baseline = Verdict::new(&outcomes);
        self.add(baseline.kernels());
        self.add(baseline.nccl_times("at the start"));
        self.add(baseline.bandwidth().map(|found| Line::new("links", Mark::Note, found)));
        self.add(baseline.problems("training"));
        if !self.has_failed() {
            self.add([Line::new("training", Mark::Fail, baseline.training(ranks))]);
        }
        if outcomes.values().any(|outcome| !outcome.step_micros.is_empty()) {
            self.add([Line::new("speed", Mark::Note, baseline.speed(self.estimate(ranks)))]);
        }
        let uses_p2p = |of: &Machine| of.details["environment"][NO_P2P] != "1";
        if self.has_failed()
            && baseline.has_hung(standalone.is_some())
            && gpu_memory.is_some()
            && machines.values().any(uses_p2p)
        {
            let outcomes = self.train(&group, &folder, WITHOUT_P2P, None)?;
            let retry = Verdict::new(&outcomes);
            self.add(retry.nccl_times("without P2P"));
            self.add([without_p2p(&retry, ranks)]);
        }
        if self.has_failed() {
            return Ok(());
        }

        let outcomes = self.train(&group, &folder, "recovery", Some(Fault::Kill))?;
        let killed = Verdict::new(&outcomes);
        self.add(killed.nccl_times("with the kill"));
        self.add(killed.problems("recovery"));
        if !self.has_failed() {
            self.add([Line::new("recovery", Mark::Fail, killed.recovery())]);
            self.add(killed.lost_state().map(|text| Line::note("recovery", text)));
            self.add([Line::new("digests", Mark::Fail, killed.digests(&baseline))]);
        }
        if self.has_failed() {
            return Ok(());
        }

        // Without a peer copy, the job would only wait for the frozen node.
        if nodes > 1 && killed.lost_state().is_none() {
            let lines = self.freeze(&group, &folder, &baseline);
            let has_passed = lines.iter().all(|line| line.mark == Mark::Ok);
            self.add(lines);
            if !has_passed || self.has_failed() {
                return Ok(());
            }
        }
        let _ = fs::remove_dir_all(folder);
        Ok(())
    }

    /// Trains through the freeze of a node. A cluster that fails this can still train, so its
    /// problems are notes.
    fn freeze(&mut self, group: &Rendezvous, folder: &Path, baseline: &Verdict) -> Vec<Line> {
        let outcomes = match self.train(group, folder, "freeze", Some(Fault::Freeze)) {
            Ok(outcomes) => outcomes,
            Err(error) => return vec![Line::new("freeze", Mark::Note, Err(error))],
        };
        let frozen = Verdict::new(&outcomes);
        self.add(frozen.nccl_times("with the freeze"));
        let problems = frozen.problems("freeze");
        if problems.is_empty() {
            let found = frozen.freeze().and_then(|found| frozen.digests(baseline).map(|_| found));
            return vec![Line::new("freeze", Mark::Note, found)];
        }
        problems.into_iter().map(|line| Line { mark: Mark::Note, ..line }).collect()
    }

    fn machine(&self) -> Machine {
        let standalone = self.args.cluster.standalone;
        let workers = self.config.elastic.nproc_per_node * standalone.unwrap_or(1);
        let variables = env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            let is_relevant = REPORTED_ENV_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            let is_secret = SECRETS.iter().any(|word| name.contains(word));
            (is_relevant && !is_secret).then(|| (name, value.to_string_lossy().into_owned()))
        });
        let mut details = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "commit": crate::version::COMMIT.get(),
            "kernel": rustix::system::uname().release().to_string_lossy(),
            "driver": fs::read_to_string("/proc/driver/nvidia/version").ok(),
            "host_memory": machine::memory(),
            "environment": variables.collect::<BTreeMap<_, _>>(),
            "keys": self.user_keys(),
        });
        report::redact(&mut details);
        let listen = standalone.is_none().then_some(self.args.listen);
        let lacks_engine = check_engine(&self.config).is_err();
        let mut checks = check_machine(&self.config, lacks_engine, listen);
        let gpus = Gpu::list(&Libraries::default()).ok().filter(|_| self.config.uses_gpus());
        let gpus = gpus.unwrap_or_default();
        if gpus.len() > workers as usize {
            let text = format!("only {workers} of {} are tested: see --nproc-per-node", gpus.len());
            let line = Line::note("GPUs", text);
            line.print();
            checks.push(line);
        }
        let lacks_bfloat16 = gpus.iter().any(|gpu| gpu.capability < (8, 0));
        let gpu_memory = machine::gpu_memory(workers).filter(|_| self.config.uses_gpus());
        Machine { checks, workers, gpu_memory, lacks_bfloat16, lacks_engine, details }
    }

    /// Runs the job named `stage` on all nodes.
    fn train(
        &mut self,
        group: &Rendezvous,
        folder: &Path,
        stage: &'static str,
        fault: Option<Fault>,
    ) -> Result<BTreeMap<String, Outcome>> {
        let tests = if self.config.elastic.min_nodes > 1 { 3 } else { 2 };
        let (test, faults) = match fault {
            None if stage == WITHOUT_P2P => (1, "again, with NCCL_P2P_DISABLE=1"),
            None => (1, "without faults"),
            Some(Fault::Kill) => (2, "through a killed worker"),
            Some(Fault::Freeze) => (3, "through a frozen node"),
        };
        print_line(&format!("test {test} of {tests}: training {faults}"));
        // One node fewer with a fault, so that the job reshards instead of waiting.
        let min_nodes = (self.config.elastic.min_nodes - u32::from(fault.is_some())).max(1);
        let (flags, dump) = (&self.args.cluster, folder.join(stage));
        let checkpoints = group.folder(stage).path_of("checkpoint");
        // A relative folder would be taken as relative to the dump folder.
        let checkpoints = match dcp::storage::is_url(&checkpoints) {
            true => checkpoints,
            false => std::path::absolute(checkpoints)?,
        };
        let networked = flags.standalone.is_none();
        let values = [
            ("--dump-folder", Some(dump.display().to_string())),
            ("--checkpoint.folder", Some(checkpoints.display().to_string())),
            ("--min-nodes", Some(min_nodes.to_string())),
            // Testing one node of a scheduler's many is no mistake.
            ("--max-nodes", (self.config.elastic.min_nodes == 1).then(|| "1".into())),
            ("--nproc-per-node", Some(self.config.elastic.nproc_per_node.to_string())),
            ("--standalone", flags.standalone.map(|nodes| nodes.to_string())),
            ("--node-id", networked.then(|| self.node.to_string())),
            ("--listen", networked.then(|| self.args.listen.to_string())),
            ("--join", flags.join.clone()),
            ("--advertise", flags.advertise.clone()),
            ("--tensor-port", flags.tensor_port.map(|port| port.to_string())),
        ];
        let mut command = Command::new(program()?);
        command.arg("run").args(self.job_arguments());
        for (flag, value) in values {
            command.args(value.iter().flat_map(|value| [flag, value]));
        }
        // Other users can read the arguments of a process.
        command.envs(self.token.iter().map(|token| ("ELASTIC_TOKEN", token)));
        // The planned fault must not alert anyone.
        command.env_remove("ELASTIC_WEBHOOK_URL");
        if stage == WITHOUT_P2P {
            command.env(NO_P2P, "1");
        }
        let is_stopped = || group.is_stopped(stage);
        let outcome = trial::run(command, &dump, fault, self.timeout, is_stopped)
            .with_context(|| format!("cannot run a job in {}", dump.display()))
            .inspect_err(|_| group.stop(stage))?;
        if outcome.error.is_some() {
            group.stop(stage);
        }
        self.gather(group, stage, &outcome)
    }

    fn gather<T: Serialize + DeserializeOwned>(
        &mut self,
        group: &Rendezvous,
        stage: &'static str,
        value: &T,
    ) -> Result<BTreeMap<String, T>> {
        let (all, missing) = group.all_gather(stage, value, self.timeout.min(GATHER_TIMEOUT))?;
        self.stages.insert(stage, json!(all));
        let silent = |node| Line::fail("cluster", format!("node {node} has stopped answering"));
        self.add(missing.into_iter().map(silent));
        Ok(all)
    }

    /// The seconds of a step, according to `elastic plan`.
    fn estimate(&self, ranks: u32) -> Result<f64> {
        ensure!(self.config.uses_gpus(), "`elastic plan` has no estimate for CPUs");
        let nodes = self.config.elastic.min_nodes;
        let sizes = [format!("--nodes={nodes}"), format!("--gpus-per-node={}", ranks / nodes)];
        let job = self.job_arguments();
        let words =
            ["plan", "--json"].into_iter().chain(sizes.iter().chain(&job).map(String::as_str));
        let [plan, _stderr] = ask(program()?, &words.collect::<Vec<_>>())?;
        let plan: Value = serde_json::from_str(&plan).unwrap_or_default();
        plan["estimated_step"]["seconds"].as_f64().context("`elastic plan` has no estimate")
    }

    fn job_arguments(&self) -> Vec<String> {
        let (file, keys) = &self.job;
        // A script would otherwise choose its own device.
        let device = self.config.uses_gpus().then(|| "--elastic.device=cuda".to_owned());
        let keys = overridden(&overridden(keys, &self.user_keys()), device.as_slice());
        [vec![file.display().to_string()], keys].concat()
    }

    /// The user's `--section.key` arguments, without [`DERIVED_KEYS`] and their values.
    fn user_keys(&self) -> Vec<String> {
        settings::Keys(&self.args.overrides).filter(|key| !DERIVED_KEYS.contains(&key))
    }

    fn output(&self, name: &str) -> PathBuf {
        Path::new(&self.config.job.dump_folder).join(name)
    }

    fn add(&mut self, lines: impl IntoIterator<Item = Line>) {
        self.lines.extend(lines.into_iter().inspect(Line::print));
    }

    fn has_failed(&self) -> bool {
        self.lines.iter().any(|line| line.mark == Mark::Fail)
    }

    /// Writes the report, and beside it the versions, the variables and the findings as text.
    fn write_report(&self, path: &Path) -> std::io::Result<()> {
        let (passed, findings) = (!self.has_failed(), &self.lines);
        let mut report = json!({ "passed": passed, "findings": findings, "stages": self.stages });
        report::redact(&mut report);
        let details = &report["stages"]["machines"][self.node.as_str()]["details"];
        let details = details.as_object().into_iter().flatten();
        let mut summary =
            String::from_iter(details.map(|(name, value)| format!("{name}: {value}\n")));
        let findings: Vec<Line> = Deserialize::deserialize(&report["findings"])?;
        summary.extend(findings.iter().map(Line::text));
        self.write(&path.with_extension("txt"), summary)?;
        self.write(path, format!("{report:#}\n"))
    }

    /// Writes atomically, because nodes may share the folder.
    fn write(&self, path: &Path, text: String) -> std::io::Result<()> {
        let text = self.token.as_ref().map(|token| text.replace(token, "[token]")).unwrap_or(text);
        fs::create_dir_all(&self.config.job.dump_folder)?;
        let mut file = tempfile::Builder::new()
            .permissions(fs::Permissions::from_mode(0o666))
            .tempfile_in(&self.config.job.dump_folder)?;
        file.write_all(text.as_bytes())?;
        Ok(file.persist(path).map(drop)?)
    }
}

/// Whether the job that has hung trains without peer-to-peer transfers.
fn without_p2p(verdict: &Verdict, ranks: u32) -> Line {
    let text = match verdict.problems("training").is_empty() && verdict.training(ranks).is_ok() {
        true => "cures it: set that on every node, or turn ACS or the IOMMU off",
        false => "does not cure it",
    };
    Line::note("P2P", format!("{NO_P2P}=1 {text}"))
}

/// The `keys`, with `others` in place of those of the same name. A job refuses a repeated key.
fn overridden(keys: &[String], others: &[String]) -> Vec<String> {
    let kept = settings::Keys(keys).filter(|key| settings::Keys(others).get(key).is_none());
    [kept, others.to_vec()].concat()
}

fn program() -> Result<PathBuf> {
    env::current_exe().context("cannot find this program")
}

/// Writes the test job, with `sums()` as its text. Timeouts and peer copies keep their defaults.
fn write_job(
    folder: &Path,
    ranks: u32,
    gpu_memory: Option<u64>,
    dtype: &str,
) -> std::io::Result<(PathBuf, Vec<String>)> {
    let [dim, heads, kv_heads, hidden, layers, seq_len, steps] = match gpu_memory {
        Some(..20_000_000_000) => [1024, 8, 2, 3584, 4, 2048, 40],
        // Llama 8B's layers take 7 GB each with activations, and one GPU may have to hold them all.
        Some(memory) => [4096, 32, 8, 14336, (memory / 10_000_000_000).min(8), 8192, 40],
        // These steps take milliseconds, and the job must not end before the kill.
        None => [64, 2, 2, 128, 2, 32, 200],
    };
    let path = |name| json!(folder.join(name).to_string_lossy());
    let (text, cache, batch) = (path("text.txt"), path("cache"), 2 * ranks);
    let job = format!(
        r#"model = {{ dim = {dim}, n_heads = {heads}, n_kv_heads = {kv_heads}, hidden_dim = {hidden}, n_layers = {layers} }}
optimizer.lr = 1e-4
lr_scheduler.warmup_steps = 10
parallelism.sharding = "FULL_SHARD"
checkpoint.enable = false
elastic.probe_links = "always"
[training]
dataset_path = {text}
dataset_cache_folder = {cache}
mixed_precision_param = "{dtype}"
seq_len = {seq_len}
local_batch_size = 1
global_batch_size = {batch}
steps = {steps}
"#
    );
    fs::write(folder.join("text.txt"), sums().repeat(1 + ranks as usize / 8))?;
    fs::write(folder.join("job.toml"), job)?;
    Ok((folder.join("job.toml"), Vec::new()))
}

/// Like [`write_job`], as a script. The model is small: each worker builds it whole in host memory.
fn write_script(
    folder: &Path,
    ranks: u32,
    gpu_memory: Option<u64>,
) -> std::io::Result<(PathBuf, Vec<String>)> {
    // The width, the layers, the tokens of a sample, and the steps.
    let sizes = if gpu_memory.is_some() { "2048 4 8192 100" } else { "64 2 32 200" };
    let keys = [
        format!("--job.script_args={sizes} {}", 2 * ranks),
        "--checkpoint.enable=false".into(),
        "--elastic.probe_links=always".into(),
    ];
    fs::write(folder.join("train.py"), include_str!("trial.py"))?;
    Ok((folder.join("train.py"), keys.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(keys: &str, others: &str, expected: &str) {
        let words = |text: &str| Vec::from_iter(text.split_whitespace().map(String::from));
        assert_eq!(overridden(&words(keys), &words(others)), words(expected));
    }

    #[test]
    fn a_test_job_gets_each_key_once() {
        let (cuda, steps) = ("--elastic.device=cuda", "--training.steps 9");
        check(cuda, cuda, cuda);
        check(cuda, "", cuda);
        check(&format!("--elastic.device auto {steps}"), cuda, &format!("{steps} {cuda}"));
        check("--checkpoint.enable=false", "--checkpoint.enable", "--checkpoint.enable");
    }
}
