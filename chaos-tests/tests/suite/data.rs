//! DATA-1: no sample is skipped and none counts twice, as an outsider recomputes
//! it from the ledgers of the real engine and the token file.

use std::{
    path::Path,
    process::{Command, Output},
};

use chaos_tests::harness::{Fault, Random, Run, Setup, elastic};

use crate::{LIMIT, SHORT_STEP_TIMEOUT, brief, quiet_real, quiet_shallow, shallow};

/// Replays the ledgers along the official history, also with another seed.
fn replay(run: &Run, further: &[&str]) -> Output {
    Command::new("python3")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("oracles/replay.py"))
        .arg(run.folder())
        .args(["--final-step", &run.setup.steps.to_string()])
        .args(further)
        .output()
        .expect("python3 starts")
}

#[track_caller]
fn check(run: &Run) {
    let output = replay(run, &[]);
    let text = String::from_utf8_lossy(&output.stdout);
    eprint!("{text}");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}{errors}{}", run.report());
    // The oracle would notice.
    let other = replay(run, &["--seed", "43"]);
    assert_eq!(other.status.code(), Some(1), "another order passes");
}

#[test]
fn data_1_kills_skip_and_repeat_no_sample() {
    let expected = quiet_shallow();
    let mut random = Random::seeded();
    let mut faults = [Fault::Worker, Fault::Agent, Fault::Both, Fault::Leader];
    random.shuffle(&mut faults);
    let mut run = Run::start_paced(shallow("real-kills", 4));
    run.wait_for_all_nodes();
    for fault in faults {
        std::thread::sleep(random.pause(0, 200));
        run.inject(fault, &mut random);
    }
    let digests = run.finish(LIMIT);
    eprintln!("real-kills: {:.1} s, tiers {:?}", run.age(), run.history().tiers_counted());
    check(&run);
    assert_eq!(digests, expected);
}

#[test]
#[ignore = "campaign: `recovery` kills everything with the fake trainer"]
fn campaign_data_1_the_death_of_everything_skips_and_repeats_no_sample() {
    let expected = quiet_real();
    let arguments = vec![SHORT_STEP_TIMEOUT.into()];
    let mut run = Run::start_paced(Setup { min_nodes: 3, arguments, ..brief("real-all", 4) });
    run.wait_for_all_nodes();
    let saved = run.wait("checkpoint", LIMIT, |run| run.history().checkpoints().last().copied());
    run.wait_step(saved + 2, LIMIT);
    run.kill_all();
    run.setup.nodes = 3;
    run.launch();
    let digests = run.finish(LIMIT);
    let history = run.history();
    let meshes = history.of("planned").filter_map(|line| line["mesh"].as_array().map(Vec::len));
    let meshes: Vec<usize> = meshes.collect();
    assert!(meshes.contains(&4), "four nodes wrote the checkpoint: {meshes:?}");
    assert_eq!(meshes.last(), Some(&3), "three went on: {meshes:?}");
    eprintln!(
        "real-all: {:.1} s, tiers {:?}, {} steps redone",
        run.age(),
        history.tiers(),
        history.redone()
    );
    check(&run);
    assert!(history.tiers().contains(&"checkpoint"), "three nodes read what four wrote");
    assert!(history.redone() >= 1, "steps after the checkpoint were lost and redone");
    assert_eq!(&digests, expected);
}

#[test]
fn each_text_of_a_record_is_trained_on_or_named() {
    crate::hugging_face::python("columns.py", &[&elastic(), "0..53".as_ref()]);
}
