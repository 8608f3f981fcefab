//! Runs of the real engine that last as long as a test needs them.

use chaos_tests::harness::{Run, Setup};

use crate::{LIMIT, ONE_LAYER, real};

pub(crate) fn setup(name: &'static str, nodes: u32, arguments: &[&str]) -> Setup {
    let mut setup = Setup { steps: 1_000_000, checkpoint_interval: 100, ..real(name, nodes) };
    let common = ["--lr_scheduler.total_steps=1000000"];
    setup.arguments.extend(common.iter().chain(arguments).map(ToString::to_string));
    if !arguments
        .iter()
        .any(|argument| argument.contains("pipeline") || argument.contains("--model."))
    {
        setup.arguments.extend(ONE_LAYER.map(String::from));
    }
    setup
}

/// The output of a command for this run.
pub(crate) fn ask(run: &Run, command: &[&str]) -> String {
    let output = run.client(command).output();
    String::from_utf8(output.expect("elastic starts").stdout).expect("UTF-8")
}

/// Waits until a generation after `after` trains on so many ranks. Returns it and their nodes.
#[track_caller]
pub(crate) fn trains(run: &mut Run, after: u64, ranks: usize) -> (u64, Vec<String>) {
    run.wait(&format!("step of {ranks} ranks"), LIMIT, |run| {
        std::thread::sleep(std::time::Duration::from_millis(50));
        let history = run.history();
        let (plan, resumed) = (history.of("planned").last()?, history.of("resumed").last()?);
        let mesh: Vec<String> = serde_json::from_value(plan["mesh"].clone()).ok()?;
        let generation = plan["generation"].as_u64()?;
        (generation > after && resumed["generation"] == generation && mesh.len() == ranks)
            .then_some((generation, mesh))
    })
}

/// Stops the job, finishes it on `nodes` nodes, and compares it with a quiet run on as many.
#[track_caller]
pub(crate) fn finish_like_a_quiet_run(mut run: Run, nodes: u32) {
    ask(&run, &["stop"]);
    run.end(LIMIT);
    let steps = run.history().steps.iter().map(|line| line.step).max().unwrap_or(0) + 1;
    run.setup = Setup { steps, nodes, min_nodes: 1, ..run.setup.clone() };
    run.launch();
    assert!(run.end(LIMIT).success(), "{}", run.report());
    let (summary, quiet) = (run.summary(), Run::reference(run.setup.clone(), LIMIT));
    assert_eq!(
        (summary.state_sha256, summary.loss_sha256),
        (Some(quiet.state), Some(quiet.losses))
    );
}
