//! `elastic chaos`: runs the user's job under faults, and gives a verdict.

mod schedule;
mod setup;
#[cfg(feature = "bench")]
mod simulate;

use std::{collections::BTreeMap, fs, path::Path};

use chaos::{Check, Error, Experiment, Outcome, Verdict};

use super::{counted, fail, page, print_line};
use crate::{
    cli::{ChaosArgs, RunArgs},
    exit::Exit,
};

type Failure = (Exit, String);

pub(super) fn run(args: &ChaosArgs) -> Exit {
    test(args).unwrap_or_else(|(exit, why)| fail(exit, &why))
}

fn test(args: &ChaosArgs) -> Result<Exit, Failure> {
    let ChaosArgs { config, dump_folder, overrides, .. } = args.clone();
    let run = RunArgs { config, dump_folder, overrides, ..RunArgs::default() };
    let mut resolved = run.load().map_err(|error| usage(error.to_string()))?;
    args.json.iter().chain(&args.report).try_for_each(|path| check_output(path)).map_err(usage)?;
    if args.simulation.simulate {
        #[cfg(not(feature = "bench"))]
        return Err(usage("--simulate needs the Cargo feature `bench`".into()));
        #[cfg(feature = "bench")]
        return simulate::run(args, &resolved.config);
    }
    resolved.notes.extend(resolved.config.resolve_device());
    resolved.notes.iter().for_each(|note| eprintln!("elastic: note: {note}"));
    let scenario = schedule::choose(args, &resolved.config).map_err(usage)?;
    let (experiment, folder) = setup::prepare(args, resolved, &scenario).map_err(usage)?;
    let dump = folder.join("run");
    print_line(&format!(
        "testing {} with {}, seed {}; watch from another terminal:\n  elastic dashboard --dump-folder {}",
        counted(scenario.nodes, "node"),
        counted(scenario.faults.len(), "fault"),
        scenario.seed,
        dump.display()
    ));
    let outcome = experiment.run(&scenario, &folder).map_err(no_verdict)?;
    summarize(&outcome);
    let mut json = serde_json::json!(outcome);
    let file = folder.join("scenario.toml").display().to_string();
    print_line(&format!("scenario: {file}"));
    (json["folder"], json["scenario"]) = (folder.display().to_string().into(), file.into());
    write_json(args, &json)?;
    if let Some(path) = &args.report {
        page::write(&dump, path, Some(json)).map_err(|why| no_verdict(why.into()))?;
    }
    let broken = broken(&outcome);
    if broken.is_empty() {
        print_line("verdict: pass");
        return Ok(Exit::Finished);
    }
    if args.shrink {
        shrink(Experiment { log: |_| (), ..experiment }, &outcome, &folder).map_err(no_verdict)?;
    }
    print_line(&format!("verdict: fail ({})", broken.join(", ")));
    Ok(Exit::Failed)
}

fn summarize(outcome: &Outcome) {
    print_line("");
    for Check { promise, name, result, detail } in &outcome.checks {
        print_line(&format!("{result:<7} {promise} {name}: {detail}"));
    }
    let effective = outcome.faults.iter().filter(|fault| fault.took_effect).count();
    print_line(&format!(
        "\n{effective} of {} took effect; restores: {}\ngoodput: {:.1}% of the available node time in {:.0} s",
        counted(outcome.faults.len(), "fault"),
        tiers(&outcome.recoveries),
        100.0 * outcome.goodput,
        outcome.duration_s,
    ));
    if effective == 0 {
        eprintln!(
            "elastic: warning: no fault took effect, so this run says nothing about failures: \
             raise training.steps, or let the faults fire earlier"
        );
    }
}

fn tiers(recoveries: &BTreeMap<String, usize>) -> String {
    let counts: Vec<_> = recoveries.iter().map(|(tier, count)| format!("{count} {tier}")).collect();
    if counts.is_empty() { "none".into() } else { counts.join(", ") }
}

fn broken(outcome: &Outcome) -> Vec<&'static str> {
    let failed = outcome.checks.iter().filter(|check| check.result == Verdict::Fail);
    failed.map(|check| check.promise).collect()
}

/// `shrunk.toml` always holds the smallest failing scenario so far.
fn shrink(experiment: Experiment, outcome: &Outcome, folder: &Path) -> Result<(), Error> {
    let (file, scratch) = (folder.join("shrunk.toml"), folder.join("shrinking"));
    let (mut scenario, mut results) = (outcome.replay.clone(), outcome.faults.iter());
    if outcome.faults.iter().any(|fault| fault.at_s.is_some()) {
        // Other faults may name a node that was never added.
        let is_added = |kind| kind == chaos::scenario::Kind::AddNode;
        scenario
            .faults
            .retain(|_| results.next().is_some_and(|f| f.at_s.is_some() || is_added(f.kind)));
    }
    scenario.write(&file)?;
    let smallest = chaos::shrink(scenario, |smaller| {
        let found = broken(&experiment.run(smaller, &scratch)?);
        fs::remove_dir_all(&scratch)?;
        let fails = broken(outcome).iter().all(|promise| found.contains(promise));
        if fails {
            smaller.write(&file)?;
        }
        let result = if fails { "reproduced" } else { "not reproduced" };
        print_line(&format!("shrinking: {result} with {}", counted(smaller.faults.len(), "fault")));
        Ok::<_, Error>(fails)
    })?;
    print_line(&format!(
        "shrunk to {}: {}",
        counted(smallest.faults.len(), "fault"),
        file.display()
    ));
    Ok(())
}

/// Finds a bad path before the run instead of after it.
fn check_output(path: &Path) -> Result<(), String> {
    let existed = path.symlink_metadata().is_ok();
    (path.parent().map_or(Ok(()), fs::create_dir_all))
        .and_then(|()| fs::File::options().create(true).append(true).open(path))
        .and_then(|_| if existed { Ok(()) } else { fs::remove_file(path) })
        .map_err(|error| format!("cannot write {}: {error}", path.display()))
}

fn write_json(args: &ChaosArgs, json: &serde_json::Value) -> Result<(), Failure> {
    let Some(path) = &args.json else { return Ok(()) };
    fs::write(path, format!("{json:#}\n"))
        .map_err(|error| no_verdict(format!("cannot write {}: {error}", path.display()).into()))
}

fn usage(why: String) -> Failure {
    (Exit::Usage, why)
}

fn no_verdict(error: Error) -> Failure {
    match error {
        Error::Job(why) => (Exit::DoNotRequeue, format!("even without faults, {why}")),
        Error::Io(why) => (Exit::DoNotRequeue, why),
        Error::Interrupted => (Exit::Interrupted, "interrupted; all nodes were killed".into()),
    }
}
