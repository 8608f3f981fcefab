//! Trackers, the webhook and `checkpoint.command`, against servers on loopback.

mod backlog;
mod silence;

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
};

use nix::{sys::signal, unistd::Pid};
use serde_json::{Value, json};

use crate::{
    STEPS,
    commands::{Job, assert_says},
    quiet,
    restarts::run_past_recovery_save,
};

const SECRET: &str = "secret-of-the-webhook";
const TRACKERS: &str = "--metrics.enable_wandb --metrics.enable_mlflow";

/// Records what the bridge to wandb calls.
const WANDB_DOUBLE: &str = r#"
import json
class Recorder:
    def __init__(self, id):
        self.id, self.config, self.resumed = id, self, False
    def __getattr__(self, name):
        def record(*args, **kwargs):
            with open("wandb.jsonl", "a") as file:
                file.write(json.dumps([self.id, name, args, kwargs]) + "\n")
        return record
def init(id, **kwargs):
    return Recorder(id)
Settings = dict
"#;

/// A webhook's receiver, and as much of an MLflow server as a job needs.
pub(crate) struct Server {
    address: String,
    requests: Arc<Mutex<Vec<(String, Value)>>>,
}

impl Server {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Self { address, requests: Arc::default() };
        let requests = Arc::clone(&server.requests);
        std::thread::spawn(move || {
            listener.incoming().flatten().for_each(|stream| _ = answer(&stream, &requests));
        });
        server
    }

    /// Makes this server the webhook and the MLflow server of a node.
    pub(crate) fn receive(&self, node: &mut Command) {
        aim(node, &self.address);
    }

    pub(crate) fn alerts(&self, event: &str) -> Vec<Value> {
        self.bodies(SECRET).into_iter().filter(|alert| alert["event"] == event).collect()
    }

    fn bodies(&self, path: &str) -> Vec<Value> {
        let requests = self.requests.lock().unwrap();
        requests.iter().filter(|it| it.0.ends_with(path)).map(|it| it.1.clone()).collect()
    }
}

fn answer(mut stream: &TcpStream, requests: &Mutex<Vec<(String, Value)>>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head = Vec::from_iter(head);
    let path = head.first()?.split(' ').nth(1)?;
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    let mut requests = requests.lock().unwrap();
    let has_run = requests.iter().any(|it| it.0.ends_with("runs/create"));
    if let Some(name) = head.iter().find_map(|line| line.strip_prefix("x-mlflow-workspace: ")) {
        requests.push(("workspace".into(), name.into()));
    }
    requests.push((path.into(), serde_json::from_slice(&body).unwrap_or_default()));
    let latest = requests.iter().rev().find_map(|it| it.1.get("metrics"));
    let run = json!({"info": {"run_id": "run"}, "data": {"metrics": latest}});
    let runs = Vec::from_iter(has_run.then_some(&run));
    let answer =
        json!({"experiment": {"experiment_id": "1"}, "run": run, "runs": runs}).to_string();
    write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{answer}", answer.len()).ok()
}

/// No client may try its default host.
fn stay_local(command: &mut Command) -> &mut Command {
    command.env("NO_PROXY", "127.0.0.1").envs([
        ("WANDB_MODE", "offline"),
        ("WANDB_ERROR_REPORTING", "false"),
        ("MLFLOW_DISABLE_TELEMETRY", "true"),
        ("MLFLOW_MODEL_CATALOG_URI", ""),
    ])
}

fn aim(node: &mut Command, address: &str) {
    stay_local(node).env("ELASTIC_WEBHOOK_URL", format!("http://{address}/{SECRET}"));
    node.env("MLFLOW_TRACKING_URI", format!("http://{address}"));
}

/// Starts a node whose `wandb` is a module with this source.
fn start(job: &mut Job, node: &str, flags: &str, address: &str, wandb: &str) {
    fs::create_dir_all(job.path(node)).unwrap();
    job.write(&format!("{node}/wandb.py"), wandb);
    let mut command = job.command(node, "a", flags);
    aim(command.env("PYTHONPATH", job.path(node)).env_remove("ELASTIC_PYTHON"), address);
    job.spawn(node, &mut command);
}

fn add_keys(job: &Job, keys: &str) {
    job.write("job.toml", format!("{}\n{keys}", job.read("job.toml")));
}

fn mentions(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| mentions(&entry.path(), text)),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains(text),
    }
}

/// Kills the node with rank 0, and returns the others.
fn kill_rank_0(job: &mut Job, nodes: [&'static str; 3]) -> Vec<&'static str> {
    let is_first = |node: &&str| job.steps(node).last().is_some_and(|step| step["rank"] == 0);
    let (first, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(is_first);
    job.kill(first[0]);
    job.trains(&others);
    others
}

#[test]
fn mlflow_uses_the_given_workspace_run_and_certificates() {
    let (mut job, server) = (Job::fake(), Server::start());
    job.write("pace", "0");
    let mut command = job.command("a", "a", "--metrics.enable_mlflow");
    server.receive(command.env("MLFLOW_TRACKING_SERVER_CERT_PATH", "missing.pem"));
    job.spawn("a", &mut command);
    assert_says(&job.exit(&["a"], 2), "MLFLOW_TRACKING_SERVER_CERT_PATH = missing.pem");
    let mut job = Job::fake();
    job.write("pace", "0");
    let mut command = job.command("a", "a", "--metrics.enable_mlflow");
    server.receive(command.envs([("MLFLOW_WORKSPACE", "team"), ("MLFLOW_RUN_ID", "run")]));
    job.spawn("a", &mut command);
    job.exit(&["a"], 0);
    assert!(!server.bodies("runs/get?run_id=run").is_empty());
    assert!(server.bodies("runs/create").is_empty() && !server.bodies("log-batch").is_empty());
    assert!(server.bodies("workspace").len() > server.bodies("log-batch").len());
}

#[test]
fn a_job_that_loses_rank_0_stays_one_run_and_reports_the_failure_and_its_end() {
    let (mut job, server, nodes) = (Job::fake(), Server::start(), ["a", "b", "c"]);
    add_keys(&job, "job.description = '<!channel> & co'");
    job.write("pace", "100000");
    let flags = format!("{TRACKERS} --min-nodes 2 --metrics.log_freq 2");
    nodes.iter().for_each(|node| start(&mut job, node, &flags, &server.address, WANDB_DOUBLE));
    job.trains(&nodes);
    let metrics = || {
        let batches = server.bodies("log-batch").into_iter();
        Vec::from_iter(batches.filter_map(|batch| batch["metrics"].as_array().cloned()).flatten())
    };
    job.wait("a point", |job| {
        metrics().pop().filter(|_| job.read("wandb.jsonl").contains("\"log\""))
    });
    let others = kill_rank_0(&mut job, nodes);
    job.write("pace", "0");
    let said = job.exit(&others, 0);
    assert_eq!(job.digest(others[0]), quiet().state);

    assert_eq!(server.bodies("runs/create").len(), 1);
    assert!(server.bodies("runs/search").len() >= 2);
    assert_eq!(server.bodies("runs/update").pop().unwrap()["status"], "FINISHED");
    let is_last = |it: &Value| it["key"] == "throughput_tps" && it["step"] == STEPS;
    assert!(metrics().iter().any(is_last));
    let calls: Vec<Value> =
        job.read("wandb.jsonl").lines().flat_map(serde_json::from_str).collect();
    assert!(calls.iter().all(|call| call[0] == calls[0][0]), "{calls:?}");
    assert!(calls.iter().filter(|call| call[1] == "update").count() >= 2, "{calls:?}");
    assert!(calls.iter().any(|call| call[1] == "log" && call[2][0]["step"] == STEPS));
    assert_eq!(calls.iter().filter(|call| call[3]["exit_code"] == 0).count(), 1);

    assert!(["failure", "rollback"].iter().any(|event| !server.alerts(event).is_empty()));
    let [finished] = &server.alerts("finished")[..] else { panic!("not one alert of the end") };
    assert_says(&finished["text"].to_string(), "[&lt;!channel&gt; &amp; co] finished at step 400");
    assert!(!said.contains(SECRET) && !mentions(&job.path("outputs"), SECRET));
}

#[test]
fn trackers_show_a_redone_step_once() {
    let (mut job, server) = (Job::fake(), Server::start());
    let flags =
        format!("{TRACKERS} --training.steps 60 --checkpoint.no_enable --metrics.log_freq 20");
    let logged = |job: &Job| {
        let batches = server.bodies("log-batch");
        let points = batches.iter().filter_map(|batch| batch["metrics"].as_array()).flatten();
        let mlflow = points.filter(|it| it["key"] == "lr").filter_map(|it| it["step"].as_u64());
        let calls = job.read("wandb.jsonl");
        let calls = calls.lines().flat_map(serde_json::from_str::<Value>);
        [Vec::from_iter(mlflow), calls.filter_map(|call| call[2][0]["step"].as_u64()).collect()]
    };
    job.write("pace", "200000");
    start(&mut job, "a", &flags, &server.address, WANDB_DOUBLE);
    job.wait("a point", |job| logged(job).iter().all(|steps| !steps.is_empty()).then_some(()));
    job.trains(&["a"]);
    job.kill_nodes();
    // A new host has only the server's word.
    let _ = fs::remove_file(job.path("outputs/.mlflow-step"));
    job.write("pace", "0");
    start(&mut job, "a", &flags, &server.address, WANDB_DOUBLE);
    job.exit(&["a"], 0);
    assert!(job.steps("a").len() > 60);
    assert_eq!(logged(&job), [[1, 20, 40, 60]; 2]);
}

#[test]
fn a_password_in_a_url_reaches_no_console_log_or_summary() {
    let (mut job, server) = (Job::fake(), Server::start());
    let login = format!("me:{SECRET}@");
    let flags = format!("--print-config --job.description http://{login}host");
    assert_says(&job.run(&["a"], &flags, 0), "secrets in URLs are hidden");
    for (flag, endpoint) in [
        (format!("--checkpoint.folder s3://{login}bucket/run"), "http://".to_owned()),
        (format!("--checkpoint.folder s3://bucket/run?sig={SECRET}"), "http://".to_owned()),
        (format!("--checkpoint.initial_load_path s3://{login}bucket/run"), "http://".to_owned()),
        ("--checkpoint.folder s3://bucket/run".to_owned(), login.clone()),
    ] {
        let mut command = job.command("a", "a", &flag);
        stay_local(&mut command).env("AWS_ENDPOINT_URL", endpoint + &server.address);
        job.spawn("a", command.envs([("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]));
        let said = job.exit(&["a"], 2);
        assert!(said.contains("bucket/run") && !mentions(&job.path(""), SECRET), "{said}");
    }
}

#[test]
fn a_divergence_and_its_rollback_reach_the_webhook() {
    let (mut job, server) = (Job::real(), Server::start());
    let flags = "--optimizer.lr 1000 --training.steps 400 --training.max_rollbacks 1";
    start(&mut job, "a", flags, &server.address, "");
    job.exit(&["a"], 3);
    let events = Vec::from_iter(server.bodies(SECRET).iter().map(|alert| alert["event"].clone()));
    assert_eq!(events[..2], ["divergence", "rollback"], "{events:?}");
}

#[test]
fn destinations_that_hang_or_are_missing_cost_a_job_that_has_trained_only_warnings() {
    // It never answers.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut job = Job::fake();
    add_keys(&job, "checkpoint.command = 'sleep 600'");
    let address = listener.local_addr().unwrap().to_string();
    let missing = "raise ImportError('No module named wandb')";
    start(&mut job, "a", TRACKERS, &address, missing);
    assert_says(&job.exit(&["a"], 2), "metrics.enable_wandb: No module named wandb: install wandb");
    assert_says(&job.run(&["a"], "--metrics.enable_mlflow", 2), "MLFLOW_TRACKING_URI is not set");
    job.start(&["a"], "a", "");
    job.trains(&["a"]);
    job.kill_and_wait("a");

    job.write("pace", "0");
    start(&mut job, "a", TRACKERS, &address, missing);
    for words in ["finished: step 400", "metrics.enable_wandb has no effect"] {
        job.wait(words, |job| job.read("a.out").contains(words).then_some(()));
    }
    job.wait("the report", |job| {
        job.terminate("a");
        job.read("a.out").contains("MLflow: points that failed or were dropped").then_some(())
    });
    let said = job.exit(&["a"], 0);
    assert_eq!(job.digest("a"), quiet().state);
    assert_says(&said, "the webhook: alerts that failed or were dropped: ");
    assert_says(&said, "checkpoint.command: step 20: killed, because this node exits");
    assert!(!said.contains(SECRET), "{said}");
}

#[test]
fn the_command_gets_each_checkpoint_once_and_permanent_ones_stay() {
    let mut job = Job::fake();
    job.write("note.sh", r#"test -f "$1/.metadata" && echo "$ELASTIC_CHECKPOINT_STEP" >>steps"#);
    add_keys(&job, "checkpoint.command = 'sh note.sh {checkpoint}'\ncheckpoint.folder = 'a $b; c'");
    let flags = "--checkpoint.permanent_interval 100 --lr_scheduler.total_steps 100000";
    job.run(&["a"], &format!("{flags} --training.steps 110"), 0);
    job.write("pace", "1000");
    job.start(&["a"], "a", &format!("{flags} --training.steps 100000"));
    job.wait("step 120", |job| job.read("steps").contains("120").then_some(()));
    job.terminate("a");
    job.exit_with_any(&["a"], &[75, 130]);
    // This restart replays the node's log.
    job.start(&["a"], "a", &format!("{flags} --training.steps 100000"));
    let exists = |job: &Job, step: u64| job.path(&format!("outputs/a $b; c/step-{step}")).exists();
    job.trains(&["a"]);
    job.wait("a deletion", |job| (exists(job, 300) && !exists(job, 220)).then_some(()));
    assert_eq!([80, 100, 120, 200].map(|step| exists(&job, step)), [false, true, false, true]);
    job.kill_nodes();
    let steps = noted_steps(&job);
    assert_eq!(steps[..7], [20, 40, 60, 80, 100, 110, 120]);
    assert!(steps.is_sorted_by(|a, b| a < b), "{steps:?}");
}

#[test]
fn a_command_that_cannot_start_keeps_its_checkpoints_waiting() {
    let mut job = Job::fake();
    job.write("note.sh", r#"echo "$ELASTIC_CHECKPOINT_STEP" >>steps"#);
    add_keys(&job, "checkpoint.command = './sh note.sh'");
    job.start(&["a"], "a", "--training.steps 40");
    job.wait("a warning", |job| job.read("a.out").contains("cannot start").then_some(()));
    std::os::unix::fs::symlink("/bin/sh", job.path("sh")).unwrap();
    job.exit(&["a"], 0);
    assert_eq!(noted_steps(&job), [20, 40]);
}

/// A job whose `checkpoint.command` appends each step to the file `steps`.
fn job_with_command() -> Job {
    let job = Job::fake();
    job.write("note.sh", r#"echo "$ELASTIC_CHECKPOINT_STEP" >>steps"#);
    add_keys(&job, "checkpoint.command = 'sh note.sh'");
    job
}

fn noted_steps(job: &Job) -> Vec<u64> {
    job.read("steps").lines().flat_map(str::parse).collect()
}

#[test]
#[ignore = "the first recovery checkpoint takes two minutes"]
fn campaign_the_command_gets_a_last_checkpoint_that_was_saved_for_recovery() {
    let mut job = job_with_command();
    run_past_recovery_save(&mut job, "stop", 0);
    assert_eq!(job.checkpoints().len(), 1);
    assert_eq!(noted_steps(&job), job.checkpoints());
}

/// Starts node `a` with the PID 1, as in a container.
fn start_in_container(job: &mut Job, server: &Server, flags: &str) {
    let node = job.command("a", "a", flags);
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--pid", "--mount-proc", "--kill-child"]);
    command.arg(node.get_program()).args(node.get_args()).current_dir(job.path(""));
    command.envs(node.get_envs().filter_map(|(key, value)| Some((key, value?))));
    server.receive(&mut command);
    job.capture("a", command.stdin(Stdio::null()));
    job.spawn("a", &mut command);
}

#[test]
#[ignore = "needs user namespaces"]
fn a_restarted_container_repeats_no_alert_and_no_command() {
    let (mut job, server) = (job_with_command(), Server::start());
    let flags = "--training.steps 100000 --checkpoint.interval 1 --checkpoint.keep_latest_k 0";
    job.write("pace", "7000");
    start_in_container(&mut job, &server, flags);
    // The node leads again before it has replayed a log of this length.
    for count in [50, 100, 150] {
        job.wait("checkpoints", |job| (noted_steps(job).len() > count).then_some(()));
    }
    job.write("pace", "50000");
    // A stop cuts a long backlog short, and the interrupted command then runs again.
    job.wait("a short backlog", |job| {
        (*noted_steps(job).last()? + 2 >= job.steps("a").len() as u64).then_some(())
    });
    job.stop(&["a"]);
    start_in_container(&mut job, &server, flags);
    job.stop(&["a"]);
    let steps = noted_steps(&job);
    assert!(steps.is_sorted_by(|a, b| a < b), "{steps:?}");
    assert_eq!(server.alerts("stopped").len(), 2);
}

/// The Python of the environment with wandb, MLflow and LitGPT.
pub(crate) fn tools_python() -> PathBuf {
    let tools = std::env::var_os("ELASTIC_TEST_TOOLS").expect("see scripts/tools_venv.sh");
    Path::new(&tools).join("bin/python")
}

/// Runs a script of `oracles` with that Python in the job's folder.
#[track_caller]
pub(crate) fn oracle(job: &Job, name: &str, argument: impl AsRef<std::ffi::OsStr>) {
    let mut python = Command::new(tools_python());
    python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("oracles").join(name)).arg(argument);
    python.current_dir(job.path("")).env_remove("LD_LIBRARY_PATH").env("HF_HUB_OFFLINE", "1");
    assert!(stay_local(&mut python).status().expect("Python starts").success());
}

/// A process group that ends with the test.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        let _ = signal::killpg(Pid::from_raw(self.0.id().cast_signed()), signal::SIGKILL);
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs wandb and an MLflow server"]
fn campaign_the_real_trackers_show_one_run() {
    let (mut job, address) = (Job::real(), crate::membership::addresses(1)[0]);
    let mut server = Command::new(tools_python());
    server.args([
        "-m",
        "mlflow",
        "server",
        "--workers=1",
        "--backend-store-uri=sqlite:///mlflow.db",
    ]);
    server.args(["--host=127.0.0.1", &format!("--port={}", address.port())]);
    server.env("MLFLOW_SERVER_ENABLE_JOB_EXECUTION", "false").stdout(Stdio::null());
    let _server =
        Group(stay_local(&mut server).current_dir(job.path("")).process_group(0).spawn().unwrap());
    let uri = format!("http://127.0.0.1:{}", address.port());
    let is_up = || TcpStream::connect(("127.0.0.1", address.port())).is_ok();
    assert!((0..600).any(|_| is_up() || {
        std::thread::sleep(std::time::Duration::from_secs(1));
        false
    }));
    // Other hosts extend the job, and then make it diverge and roll back.
    let diverges = "--optimizer.lr 1e30 --job.reconfigure --training.max_rollbacks 1";
    for (node, steps, flags, code) in [("a", 10, "", 0), ("b", 20, "", 0), ("c", 200, diverges, 3)]
    {
        let flags = format!("{TRACKERS} --metrics.log_freq 1 --training.steps {steps} {flags}");
        let mut command = job.command(node, node, &flags);
        command.env("MLFLOW_TRACKING_URI", &uri).env("ELASTIC_PYTHON", tools_python());
        job.spawn(node, stay_local(command.env_remove("LD_LIBRARY_PATH")));
        let said = job.exit(&[node], code);
        assert!(!said.contains("warning"), "{said}");
    }
    oracle(&job, "trackers.py", uri);
}

#[test]
fn div_2_a_loss_that_explodes_reaches_the_webhook_while_the_job_runs() {
    let (mut job, server) = (Job::real(), Server::start());
    let flags = "--optimizer.lr 160 --optimizer.weight_decay 0 --lr_scheduler.warmup_steps 400 \
                 --training.steps 1000000 --lr_scheduler.total_steps 1000000 --checkpoint.no_enable \
                 --training.max_high_loss_steps 10";
    start(&mut job, "a", flags, &server.address, "");
    let alert = job.wait("an alert", |_| server.alerts("divergence").pop());
    assert_says(&alert["text"].to_string(), "the loss had fallen to");
}

#[test]
fn a_worker_that_cannot_use_the_gpus_is_refused() {
    let mut job = Job::fake();
    // The double's driver shows GPUs, which this job's worker cannot use.
    let double = chaos_tests::harness::elastic().with_file_name("deps/libnccl_double.so");
    std::os::unix::fs::symlink(double, job.path("libcuda.so.1")).unwrap();
    let mut command = job.command("a", "a", "--elastic.device auto");
    job.spawn("a", command.env("LD_LIBRARY_PATH", job.path("")).env("CUDA_VISIBLE_DEVICES", "0"));
    assert_says(&job.exit(&["a"], 2), "To train on the CPU, add --elastic.device cpu");
}

#[test]
fn every_command_names_a_bucket_that_hangs_and_gives_up() {
    // It never answers.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let mut job = Job::fake();
    let mut commands = vec![("run", job.command("run", "run", "--checkpoint.folder s3://b/job"))];
    for name in ["status", "stop", "events", "ckpt ls"] {
        let mut command = job.elastic(&format!("{name} s3://b/job"));
        job.capture(name, &mut command);
        commands.push((name, command));
    }
    for (name, command) in &mut commands {
        stay_local(command).env("AWS_ENDPOINT_URL", &endpoint);
        job.spawn(name, command.envs([("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]));
    }
    for (name, _) in commands {
        let (code, said) = job.ended(name);
        assert_ne!(code, Some(0), "{said}");
        // One wait of 30 s has three such lines, and a second one would double them.
        let reports = said.matches("s3://b does not answer").count();
        assert!((1..6).contains(&reports), "{name}: {said}");
        assert_says(&said, "has been unavailable for");
    }
}
