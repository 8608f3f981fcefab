//! MEM-2: a node joins, is lost or gets a notice, and then allocations of libtorch or of NCCL fail.
//! The job ends with the quiet digest, or with its last step saved and the true cause.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    thread,
    time::Duration,
};

use actors::breakpoint;
use chaos::Place;
use chaos_tests::harness::{Digests, Fleet, Random, Run, Setup, cached, run_command};
use gpu_tests::{Counter::PeakAllocated, Counters};
use job::activity::Phase;
use nix::sys::signal::Signal;

use crate::support::{LIMIT, job};

const STEPS: u64 = 60;
const SHORTAGE: &str = "has too little memory";
const FATAL: &str = "out of GPU memory: ";
/// A step takes this long until the mesh changes, so that a join is worth its pause.
const PACE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    Join,
    Loss,
    /// For so many of three nodes.
    Notice(usize),
}

#[derive(Clone, Copy, Debug)]
enum Refusal {
    /// At this stage of any communicator, except one of the last mesh's size after a join.
    Nccl(&'static str),
    /// From the transfer on, so many allocations succeed. After that, a GPU gives this percentage
    /// of what one rank alone needs.
    Allocator(usize, i64),
}

#[derive(Clone, Copy, Debug)]
struct Draw {
    change: Change,
    refusal: Refusal,
    is_everywhere: bool,
    sharding: &'static str,
}

/// A job whose state outweighs its activations, and that saves only if it must.
fn setup(sharding: &str, folder: &std::path::Path) -> Setup {
    let mut setup = job("gpu-unfit-mesh", 1, STEPS, folder);
    (setup.seq_len, setup.micro_batches, setup.checkpoint_interval) = (2, 6, 1_000);
    setup.arguments.retain(|it| !it.contains("sharding"));
    setup.arguments.push(format!("--parallelism.sharding={sharding}"));
    for name in ["NCCL_DOUBLE_REFUSALS", breakpoint::VARIABLE] {
        setup.environment.push((name, folder.display().to_string()));
    }
    setup
}

/// The digests of one rank without faults, and the most bytes that it allocates.
fn quiet() -> (Digests, i64) {
    const FILE: &str = "quiet.json";
    let shared = cached("gpu-unfit-mesh", |shared| {
        let folder = tempfile::tempdir().expect("a temporary file");
        let digests = Run::start(setup("zero3", folder.path())).finish(LIMIT);
        let peaks = Counters::read_all(folder.path()).into_iter().map(|it| it[PeakAllocated]);
        let quiet = serde_json::to_vec(&(digests, peaks.max().expect("a rank"))).expect("JSON");
        fs::write(shared.join(FILE), quiet).expect("a temporary file");
    });
    serde_json::from_slice(&fs::read(shared.join(FILE)).expect(FILE)).expect("JSON")
}

const NODES: [&str; 3] = ["n1", "n2", "n3"];

struct Trial {
    fleet: Fleet,
    setup: Setup,
    places: Vec<Place>,
}

impl Trial {
    fn new(draw: Draw) -> Self {
        let fleet = Fleet::new("gpu-unfit-mesh").with_dump_folder("run");
        let place = |_| {
            let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, chaos_tests::ports::reserve()));
            Place { prefix: Vec::new(), listen, advertise: None, tensor_port: 0 }
        };
        let setup = setup(draw.sharding, fleet.folder());
        Self { fleet, setup, places: NODES.map(place).into() }
    }

    fn start(&mut self, index: usize) {
        let node = NODES[index];
        let fleet = &mut self.fleet;
        let notice = fleet.path(&format!("{node}.notice"));
        let mut command = run_command(&self.setup, fleet.folder(), &[]);
        command
            .args(["--node-id", node])
            .args(Place::arguments(&self.places[..=index], index))
            .arg(format!("--job.dump_folder={}", fleet.cluster().folder().display()))
            .arg(format!("--summary={}", fleet.path(&format!("{node}.json")).display()))
            .arg(format!("--elastic.preemption_notice=file:{}", notice.display()))
            .env("ELASTIC_TOKEN", "a-token-for-this-test-only")
            .env("ELASTIC_MACHINE_ID", node);
        fleet.capture(node, &mut command);
        fleet.spawn(node, &mut command);
    }

    /// Creates a file in one step, since the job may read it at any time.
    fn publish(&self, name: &str, text: &str) {
        self.fleet.write("draft", text);
        fs::rename(self.fleet.path("draft"), self.fleet.path(name)).expect("a temporary file");
    }

    /// Lets the job train slowly until `is_done`.
    fn pace_until(&self, what: &str, is_done: impl Fn() -> bool) {
        self.fleet.wait_for(what, || {
            thread::sleep(PACE);
            self.fleet.write(&breakpoint::name(Phase::Computing), "");
            assert_eq!(self.fleet.exit_status(NODES[0]), None, "before {what}\n{}", self.output());
            is_done().then_some(())
        });
    }

    /// The signal keeps the nodes from training on until their deadline.
    fn preempt(&self, nodes: &[&str]) {
        nodes.iter().for_each(|node| self.publish(&format!("{node}.notice"), "600"));
        let is_warned = |node: &&str| self.fleet.console(node).contains("preemption notice");
        self.pace_until("the notices", || nodes.iter().all(is_warned));
        nodes.iter().for_each(|node| self.fleet.signal(node, Signal::SIGTERM));
    }

    fn release(&self, phase: Phase) {
        fs::remove_file(self.fleet.path(&breakpoint::name(phase))).expect("a breakpoint");
    }

    fn has_trained_on(&self, ranks: usize) -> bool {
        let history = self.fleet.history();
        let plan = history.of("planned").last();
        plan.is_some_and(|plan| plan["mesh"].as_array().is_some_and(|mesh| mesh.len() == ranks))
            && history.steps.iter().any(|line| line.generation == history.generation())
    }

    fn refuse(&self, prefix: &str, text: &str, is_everywhere: bool) {
        let nodes = self.fleet.names().take(if is_everywhere { NODES.len() } else { 1 });
        for worker in nodes.filter_map(|node| self.fleet.worker(node)) {
            self.publish(&format!("{prefix}{}", worker.pid), text);
        }
    }

    fn output(&self) -> String {
        self.fleet.names().map(|node| self.fleet.console(node)).collect()
    }
}

/// Returns the nodes' output.
fn check(draw: Draw) -> String {
    eprintln!("{draw:?}");
    let (quiet, peak) = quiet();
    let mut trial = Trial::new(draw);
    let before = if draw.change == Change::Join { 2 } else { 3 };
    trial.fleet.write(&breakpoint::name(Phase::Computing), "");
    (0..before).for_each(|index| trial.start(index));
    trial.pace_until("the first mesh", || trial.has_trained_on(before));
    if let Refusal::Nccl(stage) = draw.refusal {
        let fits = if draw.change == Change::Join { before } else { 0 };
        trial.refuse("nccl.", &format!("{stage} {fits}"), draw.is_everywhere);
    }
    let generation = trial.fleet.history().generation();
    let transfer = breakpoint::name(Phase::Resharding);
    trial.fleet.write(&transfer, "");
    match draw.change {
        Change::Join => trial.start(2),
        Change::Loss => trial.fleet.kill_and_wait(NODES[2]),
        Change::Notice(count) => trial.preempt(&NODES[3 - count..]),
    }
    trial.pace_until("the change", || trial.fleet.history().generation() > generation);
    if let Refusal::Allocator(allocations, percent) = draw.refusal {
        trial.pace_until("the transfer", || !trial.fleet.read(&transfer).is_empty());
        trial.refuse("", &format!("{allocations} {}", peak * percent / 100), draw.is_everywhere);
    }
    trial.release(Phase::Resharding);
    trial.release(Phase::Computing);

    let fleet = &trial.fleet;
    let has_ended = || trial.output().contains(FATAL) || fleet.exit_status(NODES[0]).is_some();
    fleet.wait_for("the end", || has_ended().then_some(()));
    let output = trial.output();
    let history = fleet.history();
    let mut forbidden = vec!["panic", "frame #", "are redone", "NCCL_SOCKET_IFNAME"];
    forbidden.extend((draw.change != Change::Loss).then_some("connection"));
    assert!(!forbidden.iter().any(|text| output.contains(text)), "{draw:?}\n{output}");
    if output.contains(FATAL) {
        // Once a node has failed, the others may go on.
        let plans = history.of("planned").filter(|plan| plan.to_string().contains(SHORTAGE));
        let last = plans.last().and_then(|plan| plan["generation"].as_u64());
        let steps = history.steps.iter().filter(|line| Some(line.generation) < last);
        let step = steps.map(|line| line.step).max().expect("a step");
        assert!(history.checkpoints().iter().any(|it| *it >= step), "{draw:?}\n{output}");
    } else {
        fleet.exit(&NODES[..1], 0);
        assert_eq!(fleet.digests("n1.json"), quiet, "{draw:?}\n{output}");
    }
    if let Change::Notice(count) = draw.change {
        fleet.exit_with_any(
            &NODES[3 - count..],
            if output.contains(FATAL) { &[75, 76, 3] } else { &[75] },
        );
    }
    output
}

const AFTER_A_LOSS: Draw = Draw {
    change: Change::Loss,
    refusal: Refusal::Nccl("start"),
    is_everywhere: true,
    sharding: "zero3",
};

#[test]
fn a_joiner_stands_by_if_nccl_has_no_room_for_it() {
    let output = check(Draw { change: Change::Join, ..AFTER_A_LOSS });
    assert!(
        output.contains("has too little memory, so the job goes on with fewer ranks"),
        "{output}"
    );
    assert!(!output.contains(FATAL), "{output}");
}

#[test]
fn the_survivors_of_a_loss_save_without_nccl() {
    let output = check(AFTER_A_LOSS);
    assert!(output.contains("out of GPU memory: Failed to CUDA calloc"), "{output}");
}

#[test]
fn a_shard_that_does_not_fit_the_gpu_is_saved_from_host_memory() {
    let refusal = Refusal::Allocator(0, 1);
    let output = check(Draw { change: Change::Notice(2), refusal, ..AFTER_A_LOSS });
    assert!(output.contains("out of GPU memory: CUDA out of memory"), "{output}");
}

#[test]
#[ignore = "campaign: 50 jobs"]
fn campaign_a_mesh_that_does_not_fit_ends_with_the_quiet_digest_or_a_saved_step() {
    use Change::*;
    let mut random = Random::seeded();
    let changes = [Join, Loss, Notice(1), Join, Notice(2)];
    let outputs = changes.into_iter().cycle().take(50).map(|change| {
        let allocations = [random.below(12), random.below(300)][random.below(2)];
        let refusal = match random.below(6) {
            0 => Refusal::Nccl("start"),
            1 => Refusal::Nccl("connect"),
            _ => Refusal::Allocator(allocations, 10 + random.below(91) as i64),
        };
        let sharding = ["auto", "zero3", "zero3", "zero1", "none"][random.below(5)];
        check(Draw { change, refusal, is_everywhere: random.below(2) == 1, sharding })
    });
    let (failed, others): (Vec<_>, Vec<_>) = outputs.partition(|output| output.contains(FATAL));
    let failed = failed.len();
    let paused = others.iter().filter(|it| it.contains(SHORTAGE)).count();
    eprintln!("of 50 jobs, {paused} have only paused, and in {failed} a node has failed");
    assert!(paused >= 10 && paused + failed >= 30, "too few refusals took effect");
}
