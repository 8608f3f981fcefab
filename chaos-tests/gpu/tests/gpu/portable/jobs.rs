//! `elastic run` on GPUs: the shipped programs under real signals.

use std::{collections::BTreeSet, fmt::Display, fs, process::Command};

use chaos_tests::harness::{Fault, Random, Run, Setup};
use gpu_tests::{Counter, Counters, machine};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{LIMIT, job, read};

const BFLOAT16_SUMS: &str = "--training.mixed_precision_reduce=bfloat16";

/// Disturbs a job after its first checkpoint. Its digests must be those of one quiet node.
/// Returns the counters of all its processes.
fn check(
    nodes: u32,
    steps: u64,
    arguments: &[&str],
    disturb: impl FnOnce(&mut Run),
) -> Vec<Counters> {
    let counters = TempDir::new().expect("a temporary folder");
    // Workers on real GPUs take longer to start.
    let steps = if machine::is_simulated() { steps } else { 20 * steps };
    let mut quiet = job("gpu-quiet", 1, steps, counters.path());
    let mut setup = Setup { name: "gpu-disturbed", nodes, ..quiet.clone() };
    setup.arguments.extend(arguments.iter().map(|argument| argument.to_string()));
    // The other arguments change no bit.
    quiet.arguments.extend(arguments.contains(&BFLOAT16_SUMS).then(|| BFLOAT16_SUMS.into()));

    let mut run = Run::start_paced(setup);
    run.wait("a checkpoint", LIMIT, |run| run.history().checkpoints().pop());
    disturb(&mut run);
    assert!(run.step() < steps, "the job ended before it was disturbed");
    let digests = run.finish(LIMIT);

    // PEER-1: only a node without peers has to roll back.
    assert_eq!(run.history().tiers().contains(&"checkpoint"), nodes == 1, "{}", run.report());
    let summary: Value = serde_json::from_str(&read(&run, "summary.json")).expect("JSON");
    assert_eq!(summary["backend"], "nccl");
    let log = read(&run, "run.log");
    assert!(log.contains("backend nccl"), "{log}");
    drop(run);
    let counted = Counters::read_all(counters.path());
    counted.iter().for_each(Counters::assert_no_misuse);

    // The default device finds the GPU too.
    quiet.arguments.retain(|argument| !argument.starts_with("--elastic.device"));
    // Tests can share a run that does not name their folder.
    quiet.environment.retain(|(name, _)| *name != "NCCL_DOUBLE_COUNTERS");
    assert_eq!(digests, Run::reference(quiet, LIMIT));
    counted
}

fn restart(run: &mut Run) {
    run.kill_all();
    run.launch();
}

fn visible_gpus(pid: impl Display) -> Option<String> {
    let environment = fs::read_to_string(format!("/proc/{pid}/environ")).ok()?;
    environment.split('\0').find(|pair| pair.starts_with("CUDA_VISIBLE_DEVICES=")).map(Into::into)
}

fn check_kills(kills: usize, arguments: &[&str]) {
    let nodes = machine::gpus().min(3);
    let counters = check(nodes as u32, 25 + 25 * kills as u64, arguments, |run| {
        let mut random = Random::seeded();
        for fault in [Fault::Both, Fault::Worker, Fault::Leader].into_iter().cycle().take(kills) {
            run.settle_mesh(nodes);
            let workers = |run: &Run| -> Vec<_> {
                (1..=nodes).filter_map(|n| Some(run.worker(&format!("n{n}"))?.pid)).collect()
            };
            let before = workers(run);
            let gpus: BTreeSet<_> = before.iter().map(visible_gpus).collect();
            assert_eq!(gpus.len(), nodes, "each node has its own GPU: {gpus:?}");
            run.inject(fault, &mut random);
            let survivors = workers(run).iter().filter(|pid| before.contains(pid)).count();
            assert_eq!(survivors, nodes - 1, "survivors keep their process\n{}", run.report());
        }
    });
    if machine::is_simulated() {
        assert!(counters.iter().filter(|of| of[Counter::NcclSent] > 0).count() >= nodes);
    }
}

#[test]
fn traj_1_a_killed_node_does_not_change_the_digest() {
    check_kills(1, &[]);
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_traj_1_kills_do_not_change_the_digest_of_bfloat16_sums() {
    check_kills(2, &[BFLOAT16_SUMS]);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_gn_6_a_departure_takes_communicators_from_the_background() {
    let nodes = machine::gpus().min(3);
    check(nodes as u32, 50, &[], |run| {
        run.settle_mesh(nodes);
        run.wait("a step of all nodes", LIMIT, |run| {
            let history = run.history();
            let mut resumed = history.of("resumed");
            resumed.any(|line| line["generation"] == history.generation()).then_some(())
        });
        let adopted = |run: &Run| {
            read(run, "nodes/n1/agent.log").matches("were created in the background").count()
        };
        let (before, leaver) = (adopted(run), run.agent(&format!("n{nodes}")).expect("an agent"));
        let status = Command::new("sh").args(["-c", &format!("kill {}", leaver.pid)]).status();
        assert!(status.expect("a shell starts").success());
        run.wait("the next mesh", LIMIT, |run| (adopted(run) > before).then_some(()));
    });
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_nine_kills_do_not_change_the_digest() {
    check_kills(9, &[]);
}

#[test]
fn one_gpu_resumes_from_a_checkpoint_staged_in_pinned_memory() {
    check(1, 20, &["--checkpoint.async_mode=async_with_pinned_mem"], restart);
}

#[test]
fn one_gpu_resumes_with_cpu_offload() {
    check(1, 20, &["--training.enable_cpu_offload=true"], restart);
}
