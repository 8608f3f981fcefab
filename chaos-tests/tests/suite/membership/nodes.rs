//! Nodes that nobody starts again: `elastic run` of each, in one dump folder.

use std::{
    fs,
    net::{SocketAddr, TcpListener, UdpSocket},
    ops::Deref,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use chaos_tests::{
    fake,
    harness::{
        Digests, Fleet, PACE_FILE, Place, code_and_output, dataset, elastic_behind, program,
    },
};
use serde_json::Value;

use crate::STEPS;

const TOKEN: &str = "a token of these tests alone";
const POLL: Duration = Duration::from_millis(50);
/// Of the fake trainer: a run lasts some ten seconds.
const MICRO_BATCH: Duration = Duration::from_millis(20);

/// Dropping it ends every process.
pub(crate) struct Nodes {
    fleet: Fleet,
    /// `elastic.min_nodes`, `elastic.max_nodes` and `elastic.max_failures`.
    pub(crate) limits: [u32; 3],
    /// `training.global_batch_size`.
    pub(crate) batch: i32,
    /// `training.steps`.
    pub(crate) steps: u64,
    /// The soft and hard limit of every node, as `prlimit` takes them.
    pub(crate) open_files: Option<&'static str>,
    /// Of every node.
    pub(crate) environment: Vec<(&'static str, String)>,
    taken: Vec<(UdpSocket, TcpListener)>,
}

impl Nodes {
    pub(crate) fn new(name: &str) -> Self {
        let mut fleet = Fleet::new(name);
        fleet.poll = POLL..=POLL;
        fleet.pace(MICRO_BATCH);
        Self {
            fleet,
            limits: [1, 16, 200],
            batch: 8,
            steps: STEPS,
            open_files: None,
            environment: Vec::new(),
            taken: Vec::new(),
        }
    }

    /// Starts a node that founds the job if it is the first, or joins the others.
    pub(crate) fn start(&mut self, node: &str, environment: &[(&str, &str)]) {
        let mut command = self.command(node);
        command.envs(environment.iter().copied());
        self.join(node, command);
    }

    /// The same with another join token.
    pub(crate) fn start_as(&mut self, node: &str, token: &str) {
        let command = self.command_as(node, token, &[]);
        self.join(node, command);
    }

    /// Starts a node that listens here and is told in its own way where others are.
    pub(crate) fn start_at(&mut self, node: &str, listen: SocketAddr, arguments: &[String]) {
        let mut command = self.command(node);
        command.arg("--listen").arg(listen.to_string()).args(arguments);
        self.launch(node, command);
    }

    /// Starts a node that listens here; its environment says where others are.
    pub(crate) fn start_in(
        &mut self,
        node: &str,
        listen: SocketAddr,
        environment: &[(&str, &str)],
    ) {
        let mut command = self.command(node);
        command.arg("--listen").arg(listen.to_string()).envs(environment.iter().copied());
        self.launch(node, command);
    }

    /// Starts a node in the network namespace of `place`.
    pub(crate) fn start_wired(&mut self, node: &str, place: &Place, join: SocketAddr) {
        let mut command = self.command_as(node, TOKEN, &place.prefix);
        command.args([format!("--listen={}", place.listen), format!("--join={join}")]);
        command.arg("--elastic.tensor_transport=tcp");
        self.launch(node, command);
    }

    /// Asks n1 to admit `node`, in the protocol of the next release.
    pub(crate) fn join_from_the_next_release(&self, node: &str) {
        use transport::control::{Control, Options, PROTOCOL};
        let address = fs::read_to_string(self.path("nodes/n1/address")).expect("an address");
        let address = address.trim().parse().expect("an address");
        let (token, node) = (TOKEN.parse().expect("a token"), job_types::NodeId::new(node));
        let store = job_types::StoreId("1".repeat(32).parse().expect("a UUID"));
        tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
            let options = Options { protocol: PROTOCOL + 1, ..Options::default() };
            let own = "127.0.0.1:0".parse().expect("an address");
            let (control, _events) = Control::bind(own, None, options).expect("a port");
            let limit = Duration::from_secs(30);
            let asked = control.join(address, &token, node.expect("a name"), store, vec![], limit);
            let error = asked.await.expect_err("another release").to_string();
            assert!(error.contains("install the same release"), "{error}");
        });
    }

    /// What a command says about the job, and its exit code.
    pub(crate) fn ask(&self, arguments: &[&str]) -> (Option<i32>, String) {
        code_and_output(&mut self.client(arguments))
    }

    /// The same with further arguments.
    pub(crate) fn start_with(&mut self, node: &str, arguments: &[String]) {
        let mut command = self.command(node);
        command.args(arguments);
        self.join(node, command);
    }

    fn command(&self, node: &str) -> Command {
        self.command_as(node, TOKEN, &[])
    }

    fn command_as(&self, node: &str, token: &str, prefix: &[String]) -> Command {
        let mut prefix = prefix.to_vec();
        if let Some(limits) = self.open_files {
            prefix.extend(["prlimit".into(), format!("--nofile={limits}")]);
        }
        let mut command = elastic_behind(&prefix);
        command
            .envs(self.environment.clone())
            .args(["run", "--node-id", node, "--token", token])
            .arg(format!("--nodes={}:{}", self.limits[0], self.limits[1]))
            .arg(format!("--max-failures={}", self.limits[2]))
            .arg("--summary")
            .arg(self.path(&format!("summary.{node}.json")))
            .arg(format!("--job.dump_folder={}", self.folder().display()))
            .arg(format!("--elastic.worker_bin={}", program("fake-worker").display()))
            .arg("--training.local_batch_size=1")
            .arg(format!("--training.global_batch_size={}", self.batch))
            .args(["--training.seq_len=64", "--training.seed=42", "--checkpoint.interval=20"])
            .arg(format!("--training.steps={}", self.steps))
            .args(["--model.name=llama3", "--model.flavor=byte-1M"])
            .env(fake::PACE, self.path(PACE_FILE));
        command
    }

    fn join(&mut self, node: &str, mut command: Command) {
        command.args(["--listen", "127.0.0.1:0"]);
        let nodes = self.path("nodes");
        let addresses = || {
            let entries = fs::read_dir(&nodes).into_iter().flatten().flatten();
            let others = entries.filter(|entry| entry.file_name() != *node);
            let read = |entry: fs::DirEntry| fs::read_to_string(entry.path().join("address")).ok();
            // The file is empty while it is being written.
            others
                .filter_map(read)
                .filter(|text| !text.is_empty())
                .map(|text| text.trim().to_owned())
                .collect::<Vec<_>>()
        };
        if self.names().next().is_some() || nodes.exists() {
            let found =
                self.wait_for("an address", || Some(addresses()).filter(|all| !all.is_empty()));
            command.args(["--join", &found.join(",")]);
        }
        self.launch(node, command);
    }

    fn launch(&mut self, node: &str, mut command: Command) {
        let given = command
            .get_args()
            .any(|arg| arg.to_string_lossy().starts_with("--training.dataset_path"));
        if !given {
            command.arg(format!("--training.dataset_path={}", dataset().display()));
        }
        self.capture_appending(node, &mut command);
        self.fleet.spawn(node, command.stdin(Stdio::null()).process_group(0));
    }

    /// Kills a node, and somebody else has its port from then on.
    #[track_caller]
    pub(crate) fn kill_and_take_address(&mut self, node: &str) {
        let file = self.path("nodes").join(node).join("address");
        let address = fs::read_to_string(file).expect("it wrote its address");
        self.kill_and_wait(node);
        let address: SocketAddr = address.trim().parse().expect("an address");
        let udp = UdpSocket::bind(address).expect("the port is free");
        self.taken.push((udp, TcpListener::bind(address).expect("the port is free")));
    }

    /// The node's disk is gone.
    pub(crate) fn lose_store(&self, node: &str) {
        fs::remove_dir_all(self.path("nodes").join(node)).expect("it had a store");
    }

    /// A copy of the dataset with other tokens.
    pub(crate) fn other_dataset(&self) -> PathBuf {
        let copy = self.path("other-data");
        fs::create_dir_all(&copy).expect("a folder");
        for entry in fs::read_dir(dataset()).expect("the dataset").flatten() {
            fs::copy(entry.path(), copy.join(entry.file_name())).expect("a copy");
        }
        let path = copy.join("train.tok");
        let mut bytes = fs::read(&path).expect("tokens");
        // In the digest of the payload.
        bytes[40] ^= 1;
        fs::write(&path, bytes).expect("other tokens");
        copy
    }

    /// What `elastic status --json` prints.
    pub(crate) fn status(&self, node: &str) -> Option<Value> {
        let output = self.client(&["status", "--json"]).output().expect("elastic status starts");
        let value: Value = serde_json::from_slice(&output.stdout).ok()?;
        let known = value["agents"].as_array()?.iter().find(|agent| agent["node"] == node)?;
        Some(serde_json::json!({ "status": known }))
    }

    pub(crate) fn checkpoints(&self) -> usize {
        self.history().checkpoints().len()
    }

    #[track_caller]
    pub(crate) fn wait<T>(&self, what: &str, seen: impl Fn(&Self) -> Option<T>) -> T {
        self.wait_for(what, || seen(self))
    }

    /// Waits until these nodes, and no others, train together.
    #[track_caller]
    pub(crate) fn settle(&mut self, nodes: &[&str]) {
        self.wait(&format!("mesh of {nodes:?}"), |run| {
            (run.training_mesh()? == serde_json::json!(nodes)).then_some(())
        });
    }

    /// Waits until these nodes have finished the job together, and gives its digests:
    /// nothing more is done to them.
    #[track_caller]
    pub(crate) fn finish(&mut self, nodes: &[&str]) -> Digests {
        self.settle(nodes);
        self.hurry_to_end(nodes)
    }

    /// Waits until the newest generation trains, with so many ranks.
    #[track_caller]
    pub(crate) fn wait_for_ranks(&mut self, ranks: u32) {
        self.wait(&format!("mesh of {ranks} ranks"), |run| {
            (run.training_mesh()?.as_array()?.len() == ranks as usize).then_some(())
        });
    }

    /// The members of the newest generation, once it trains.
    fn training_mesh(&self) -> Option<Value> {
        let history = self.history();
        // Not by the time at which they were seen: clocks may jump.
        let number = |line: &&Value| ["era", "generation"].map(|part| line[part].as_u64());
        let planned = history.of("planned").max_by_key(number)?;
        let trains = history.of("resumed").any(|line| number(&line) == number(&planned));
        trains.then(|| planned["mesh"].clone())
    }

    /// [`Self::finish`], whoever trains now.
    #[track_caller]
    pub(crate) fn hurry_to_end(&mut self, nodes: &[&str]) -> Digests {
        self.hurry();
        self.exit(nodes, 0);
        let digests = nodes.iter().map(|node| self.digests(&format!("summary.{node}.json")));
        Vec::from_iter(digests).pop().expect("some nodes")
    }
}

/// Addresses that stay free until this test uses them.
pub(crate) fn addresses(count: usize) -> Vec<SocketAddr> {
    (0..count).map(|_| ([127, 0, 0, 1], chaos_tests::ports::reserve()).into()).collect()
}

impl Deref for Nodes {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        &self.fleet
    }
}
