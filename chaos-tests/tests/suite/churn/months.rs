//! One agent lives through what months of spot nodes bring: lost quorums, mesh changes and eras.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    net::SocketAddr,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use chaos::Resources;
use job_types::{NodeId, StoreId};
use nix::sys::signal::Signal::{SIGCONT, SIGKILL, SIGSTOP};
use serde_json::Value;
use transport::control::{Control, Options};

use crate::{LIMIT, membership::Nodes};

const ANY_PORT: &str = "127.0.0.1:0";
const TOKEN: &str = "a token of these tests alone";

/// A job whose first node stays. Every other node has a new name.
struct Job {
    nodes: Nodes,
    budget_ms: u32,
    started: usize,
    /// The first node's events. Reading the whole history for each wait would take too long.
    events: Option<BufReader<File>>,
    /// The nodes of the newest plan, and whether they train.
    mesh: usize,
    trains: bool,
    mesh_changes: usize,
    era: u64,
    checkpoints: usize,
}

/// What the first node and the checkpoint folder hold.
#[derive(Debug)]
struct Footprint {
    agent: Resources,
    store_bytes: u64,
    /// The largest control message: it has the state with which the era began.
    welcome_bytes: usize,
    ledger_records: usize,
    other_files: usize,
}

impl Job {
    fn new(name: &str, budget_ms: u32, batch: i32) -> Self {
        let mut nodes = Nodes::new(name);
        nodes.steps = 100_000_000;
        nodes.batch = batch;
        nodes.limits[2] = 1_000_000;
        nodes.pace(Duration::from_millis(4));
        let mut job = Self {
            nodes,
            budget_ms,
            started: 0,
            events: None,
            mesh: 0,
            trains: false,
            mesh_changes: 0,
            era: 0,
            checkpoints: 0,
        };
        job.start_node();
        let events = job.nodes.path("nodes/n1/events.jsonl");
        job.events = Some(BufReader::new(job.nodes.wait("events", |_| File::open(&events).ok())));
        job.wait_for_mesh(1);
        job
    }

    fn address(&self) -> Option<SocketAddr> {
        fs::read_to_string(self.nodes.path("nodes/n1/address")).ok()?.trim().parse().ok()
    }

    fn start_node(&mut self) -> String {
        self.started += 1;
        let name = format!("n{}", self.started);
        let mut arguments = vec![
            format!("--elastic.failure_budget_ms={}", self.budget_ms),
            "--checkpoint.keep_latest_k=2".into(),
        ];
        arguments.extend(self.address().map(|address| format!("--join={address}")));
        self.nodes.start_at(&name, ANY_PORT.parse().unwrap(), &arguments);
        name
    }

    fn wait_for_mesh(&mut self, nodes: usize) {
        let began = Instant::now();
        let mut line = String::new();
        while self.mesh != nodes || !self.trains {
            assert!(began.elapsed() < LIMIT, "no mesh of {nodes} in {:?}", self.nodes.folder());
            self.events.as_mut().unwrap().read_line(&mut line).unwrap();
            if !line.ends_with('\n') {
                sleep(Duration::from_millis(3));
                continue;
            }
            let event: Value = serde_json::from_str(&std::mem::take(&mut line)).unwrap();
            match event["kind"].as_str().unwrap() {
                "planned" => {
                    self.mesh = event["mesh"].as_array().unwrap().len();
                    self.trains = false;
                }
                "resumed" => {
                    self.trains = true;
                    self.mesh_changes += 1;
                    self.era = event["era"].as_u64().unwrap();
                }
                "checkpoint_committed" => self.checkpoints += 1,
                _ => {}
            }
        }
    }

    fn wait_for_voters(&mut self, count: usize) -> Vec<String> {
        self.nodes.wait("voters", |nodes| {
            let voters = nodes.status("n1")?["status"]["voters"].take();
            serde_json::from_value::<Vec<String>>(voters).ok().filter(|all| all.len() == count)
        })
    }

    /// So many nodes join, train and vanish. Two take the quorum with them.
    fn visit(&mut self, count: usize) {
        let visitors = Vec::from_iter((0..count).map(|_| self.start_node()));
        self.wait_for_mesh(1 + count);
        if count == 2 {
            self.wait_for_voters(3);
        } else {
            // A new worker changes the mesh far more cheaply than a new node. After a third crash,
            // its agent would wait before the next start.
            for _ in 0..2 {
                let workers = self.nodes.cluster().workers(&visitors[0]);
                workers.iter().for_each(|worker| _ = worker.signal(SIGKILL));
                self.trains = false;
                self.wait_for_mesh(2);
            }
        }
        visitors.iter().for_each(|name| self.nodes.kill_and_wait(name));
        self.wait_for_mesh(1);
        visitors.iter().for_each(|name| self.nodes.lose_store(name));
    }

    fn welcome_bytes(&self) -> usize {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let (control, _events) =
                Control::bind(ANY_PORT.parse().unwrap(), None, Options::default()).unwrap();
            let name = NodeId::new("newcomer").unwrap();
            let store = StoreId(uuid::Uuid::new_v4());
            let token = TOKEN.parse().unwrap();
            let joined =
                control.join(self.address().unwrap(), &token, name, store, Vec::new(), LIMIT);
            joined.await.unwrap().welcome.len()
        })
    }

    /// The agent returns its free memory every ten seconds, and gathers megabytes of it in between.
    fn settled_resources(&self) -> Resources {
        let samples = (0..120).map(|_| {
            sleep(Duration::from_millis(100));
            self.nodes.agent("n1").unwrap().resources().unwrap()
        });
        let mut samples = Vec::from_iter(samples);
        let kib = samples.iter().map(|sample| sample.kib).min().unwrap();
        // Connections to departed nodes may still be open in the first samples.
        Resources { kib, ..samples.pop().unwrap() }
    }

    fn footprint(&mut self) -> Footprint {
        let folder = self.nodes.folder();
        // The leader prunes the addresses of departed nodes every ten seconds.
        let names = self.nodes.wait("pruned addresses", |_| {
            let names =
                Vec::from_iter(files(&folder.join("checkpoint")).into_iter().map(|it| it.0));
            let addresses = names.iter().filter(|name| name.starts_with(".node-")).count();
            (addresses <= 1 + super::SPARE_ADDRESSES).then_some(names)
        });
        let agent = self.settled_resources();
        let is_record = |name: &&String| name.trim_end_matches(".json").parse::<u64>().is_ok();
        let ledger_records = names.iter().filter(is_record).count();
        let stores = files(&folder.join("nodes/n1")).into_iter().filter(|it| it.0.contains("redb"));
        let footprint = Footprint {
            agent,
            store_bytes: stores.map(|(_, bytes)| bytes).sum(),
            welcome_bytes: self.welcome_bytes(),
            ledger_records,
            other_files: names.len() - ledger_records,
        };
        eprintln!("{} mesh changes, era {}: {footprint:?}", self.mesh_changes, self.era);
        // This reads the events so far.
        self.visit(1);
        footprint
    }
}

/// The name and size of every file below a folder.
fn files(folder: &Path) -> Vec<(String, u64)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(file) if file.is_file() => {
                found.push((entry.file_name().into_string().unwrap(), file.len()))
            }
            _ => found.extend(files(&entry.path())),
        }
    }
    found
}

#[test]
fn links_between_non_voters_close_when_the_quorum_is_back() {
    let mut job = Job::new("few-links", 1200, 7);
    job.nodes.pace(Duration::from_millis(100));
    let joiners = Vec::from_iter((0..6).map(|_| job.start_node()));
    job.wait_for_mesh(7);
    let voters = job.wait_for_voters(5);
    let cluster = job.nodes.cluster();
    let learner =
        cluster.agent(joiners.iter().find(|name| !voters.contains(name)).unwrap()).unwrap();
    // Each link has two TCP connections.
    let wait_for_links = |count: usize| {
        job.nodes.wait(&format!("{count} links"), |_| {
            (learner.resources()?.descriptors.get("tcp") == Some(&(2 * count))).then_some(())
        });
    };
    wait_for_links(5);
    let voters = Vec::from_iter(voters.iter().map(|name| cluster.agent(name).unwrap()));
    assert!(voters.iter().all(|agent| agent.signal(SIGSTOP)));
    wait_for_links(6);
    assert!(voters.iter().all(|agent| agent.signal(SIGCONT)));
    wait_for_links(5);
}

#[test]
#[ignore = "takes minutes"]
fn campaign_2000_mesh_changes_and_50_eras_leave_nothing_behind() {
    let mut job = Job::new("months", 360, 3);
    // The job keeps its latest 1,000 incidents, so it may grow until then.
    let [young, old] = [1100, 1900].map(|mesh_changes| {
        while job.mesh_changes < mesh_changes {
            job.visit(1);
        }
        job.footprint()
    });
    // A leader first prunes addresses ten seconds into its era, and these eras are usually shorter.
    // Without a quorum a node dials every address, so each series starts from a pruned folder.
    let [early, .., late] = [10, 20, 30, 40, 50].map(|era| {
        while job.era < era {
            job.visit(2);
        }
        job.footprint()
    });
    assert!(job.mesh_changes >= 2000);
    // Dialing takes about 25 MiB at its peak, and the agent must return most of that.
    assert!(late.agent.kib < old.agent.kib + (12 << 10), "memory after lost quorums");
    for (before, after) in [(young, old), (early, late)] {
        assert_eq!(after.agent.grown(&before.agent, 8), [""; 0]);
        assert!(after.agent.kib < before.agent.kib + (4 << 10), "memory");
        assert!((1..8 << 20).contains(&after.store_bytes), "Raft store");
        assert!(after.welcome_bytes < 512 << 10, "join message");
        assert!(after.other_files < 64, "files");
        // The ledger records each commit, each deletion and each era.
        assert!(after.ledger_records <= 2 * job.checkpoints + job.era as usize + 1, "ledger");
    }
}
