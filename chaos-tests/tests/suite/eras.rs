//! LG-3: a network that falls into parts of which none has a quorum. All of them try
//! to go on, exactly one does, and the others come to it when the network is whole.

use std::{collections::BTreeSet, fs, thread::sleep, time::Duration};

use chaos_tests::{
    harness::{History, Run, Setup, wall_clock},
    proxy::{BOTH, Condition, Network, Way},
};
use dcp::folder::Record;

use crate::{LIMIT, STEPS, commands::Job, fake, quietly};

const NODES: usize = 3;
/// How often the network falls apart.
const ROUNDS: &str = "ELASTIC_CHAOS_ROUNDS";
/// How long whoever lost is watched while it cannot reach the winner.
const WATCHED: Duration = Duration::from_millis(1000);

/// Who began an era, by the ledger.
fn founders(run: &Run, era: u64) -> Vec<Vec<String>> {
    let folder = dcp::Folder::open(&run.folder().join("checkpoint")).expect("the folder");
    let records = folder.records().expect("the ledger is sound");
    let of_era = |(_, record): (u64, Record)| match record {
        Record::Reform { era: found, founders, .. } if u64::from(found) == era => Some(founders),
        _ => None,
    };
    records.into_iter().filter_map(of_era).collect()
}

fn era(run: &Run) -> Option<u64> {
    let job = &run.status()?["status"]["job"];
    (job["reforming"]["automatic"] == true).then(|| job["era"].as_u64())?
}

#[test]
fn lg_3_of_parts_without_a_quorum_exactly_one_goes_on() {
    check_parts(std::env::var(ROUNDS).ok().and_then(|text| text.parse().ok()).unwrap_or(1));
}

#[test]
#[ignore = "campaign: more rounds"]
fn campaign_lg_3_one_part_goes_on_era_after_era() {
    check_parts(3);
}

fn check_parts(rounds: u64) {
    // Enough for every round.
    let steps = STEPS.max(20 * rounds);
    let expected = quietly(Setup { steps, ..fake("parts-quiet", 1, 0) });
    let arguments = [
        "--elastic.failure_budget_ms=600",
        "--elastic.step_timeout_s=3",
        "--elastic.tensor_transport=tcp",
    ];
    let arguments = arguments.map(str::to_owned).to_vec();
    let mut network = None;
    let setup =
        Setup { arguments, steps, checkpoint_interval: 2, ..fake("parts", NODES as u32, 100) };
    let mut run = Run::start_each(setup, |folder| {
        let proxy = Network::start(NODES, folder).expect("loopback addresses");
        let places = proxy.places();
        network = Some(proxy);
        places
    });
    let network = network.expect("it was started");
    let mut tried = 0;
    for round in 1..=rounds {
        run.settle();
        let next = 1 + run.wait("a shared folder", LIMIT, era);
        (0..NODES).for_each(|node| network.between(&BOTH, &[node], Way::Each, Condition::CUT));
        let resumed = |line: &&serde_json::Value| line["era"] == next;
        run.wait("a step of the next era", LIMIT, |run| {
            run.history().of("resumed").find(resumed).map(|_| ())
        });
        let began = wall_clock();
        sleep(WATCHED);
        let names: Vec<String> = (1..=NODES).map(|node| format!("n{node}")).collect();
        let history = run.wait("further steps of the next era", LIMIT, |run| {
            Some(run.history()).filter(|history| history.steps_of(&names, began).count() > 1)
        });
        let training: BTreeSet<&String> =
            history.steps_of(&names, began).map(|line| &line.node).collect();
        let founders = founders(&run, next);
        assert_eq!(founders.len(), 1, "round {round}: {founders:?} began era {next}");
        let winner = founders[0].iter().collect::<BTreeSet<_>>();
        assert_eq!(training, winner, "round {round}\n{}", run.report());
        assert!(self::founders(&run, next + 1).is_empty(), "round {round}: nobody goes further");
        let log = fs::read_to_string(run.folder().join("run.log")).unwrap_or_default();
        tried += log.matches(&format!("starting era {next} ")).count();
        network.heal();
    }
    run.settle();
    run.hurry();
    let digests = run.finish(LIMIT);
    eprintln!(
        "parts: {rounds} rounds, {tried} tries, {rounds} eras, {:.1} s, {} steps redone",
        run.age(),
        run.history().redone()
    );
    assert_eq!(digests, expected, "TRAJ-1");
}

#[test]
fn lg_3_the_survivor_of_two_nodes_redoes_no_step_in_the_engine() {
    let flags = "--checkpoint.interval 1000000 --lr_scheduler.total_steps 1000000 --training.steps";
    let (mut job, endless) = (Job::real(), format!("{flags} 1000000"));
    job.start(&["a", "b"], "a", &endless);
    job.trains(&["a", "b"]);
    let is_automatic =
        |history: History| history.of("reforming_set").any(|line| line["automatic"] == true);
    job.wait("shared folder", |job| is_automatic(job.history()).then_some(()));
    job.trains(&["b"]);
    job.kill("a");
    let seal = job
        .wait("new era", |job| job.history().of("sealed").find(|line| line["era"] == 1).cloned());
    assert_eq!(seal["tier"], "live");
    let last = job.stop(&["b"]) + 1;
    let steps = job.steps("b");
    assert!(steps.is_sorted_by(|a, b| a["step"].as_u64() < b["step"].as_u64()));

    let (mut quiet, flags) = (Job::real(), format!("{flags} {last}"));
    job.run(&["b"], &flags, 0);
    quiet.run(&["a"], &flags, 0);
    assert_eq!(job.digest("b"), quiet.digest("a"));
}
