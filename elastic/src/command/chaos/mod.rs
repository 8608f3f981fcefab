//! `elastic chaos`: runs the user's job under faults, and gives a verdict.

#[cfg(feature = "bench")]
mod hardware;
mod schedule;
mod setup;
#[cfg(feature = "bench")]
mod simulate;

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader},
    path::Path,
};

use anyhow::{Context, Result};
use chaos::{Check, Error, Experiment, Outcome, Scenario, Verdict, scenario::Kind};
use common::exit::Exit;
use startup::machine;

use super::{counted, page, print_line};
use crate::{
    cli::{ChaosArgs, RunArgs},
    command::ExitError,
};

/// The verdict of a run that broke no guarantee, but did not test what was asked.
const INCONCLUSIVE: &str = "inconclusive";
const MAX_WARNINGS: usize = 20;

pub(super) fn run(args: &ChaosArgs) -> Result<Exit, ExitError> {
    let ChaosArgs { config, dump_folder, overrides, .. } = args.clone();
    let run = RunArgs { config, dump_folder, overrides, ..RunArgs::default() };
    let simulated =
        args.simulation.simulate.then(|| args.simulation.gpu.unwrap_or(layouts::cost::GPUS[0]));
    let context = startup::Context {
        // The trial is a new job in a folder of its own.
        fresh: true,
        trains: true,
        is_trial: true,
        hardware: startup::Hardware::Planned(simulated),
        ..Default::default()
    };
    let loaded = startup::Resolved::load_for(run.config.as_deref(), &run.keys(), context);
    let mut resolved = loaded.map_err(ExitError::usage)?;
    args.json.iter().chain(&args.report).try_for_each(|path| check_output(path))?;
    if args.simulation.simulate {
        #[cfg(not(feature = "bench"))]
        return Err(ExitError::msg(Exit::Usage, "--simulate needs the Cargo feature `bench`"));
        #[cfg(feature = "bench")]
        return simulate::run(args, &resolved);
    }
    resolved.notes.extend(super::worker::check_engine(&resolved.config)?);
    machine::choose_device(&mut resolved.config).map_err(ExitError::usage)?;
    resolved.notes.iter().for_each(|note| eprintln!("elastic: note: {note}"));
    let scenario = schedule::choose(args, &resolved.config)?;
    let bucket = schedule::bucket(args, &resolved.config, &scenario)?;
    let bucket = bucket.map(|url| format!("{url}/chaos-{}", uuid::Uuid::new_v4().simple()));
    let (experiment, folder) = setup::prepare(args, resolved, &scenario)?;
    let dump = folder.join("run");
    print_line(&format!(
        "testing {} with {}, seed {}; watch from another terminal:\n  elastic dashboard --dump-folder {}",
        counted(scenario.nodes, "node"),
        counted(scenario.faults.len(), "fault"),
        scenario.seed,
        dump.display()
    ));
    bucket.iter().for_each(|url| print_line(&format!("checkpoints: {url}")));
    let outcome =
        chaos::run(&experiment, &scenario, &folder, bucket.as_deref()).map_err(no_verdict)?;
    repeat_warnings(&dump);
    summarize(&outcome);
    let mut json = serde_json::json!(outcome);
    let file = folder.join("scenario.toml").display().to_string();
    print_line(&format!("scenario: {file}"));
    json["folder"] = folder.display().to_string().into();
    json["scenario"] = file.into();
    json["bucket"] = bucket.clone().into();
    if outcome.verdict == Verdict::Skipped {
        json["verdict"] = INCONCLUSIVE.into();
    }
    write_json(args, &json)?;
    if let Some(path) = &args.report {
        page::write(&dump, path, Some(json))
            .map_err(|error| ExitError::new(Exit::DoNotRequeue, error))?;
    }
    if outcome.verdict == Verdict::Skipped {
        print_line(&format!("verdict: {INCONCLUSIVE}"));
        let skipped = outcome.checks.iter().filter(|check| check.result == Verdict::Skipped);
        let why: Vec<_> = skipped.map(|it| format!("\n  {}: {}", it.name, it.detail)).collect();
        return Err(inconclusive(&format!("it could not check:{}", why.concat())));
    }
    let broken = promises(&outcome, Verdict::Fail);
    if broken.is_empty() {
        print_line(&match promises(&outcome, Verdict::Skipped).join(", ").as_str() {
            "" => "verdict: pass".into(),
            skipped => format!("verdict: pass (not checked: {skipped})"),
        });
        return Ok(Exit::Finished);
    }
    if args.shrink {
        let quiet = Experiment { log: |_| (), ..experiment };
        shrink(&quiet, &scenario, &outcome, &folder, bucket).map_err(no_verdict)?;
    }
    print_line(&format!("verdict: fail ({})", broken.join(", ")));
    Ok(Exit::Failed)
}

/// Prints the run's warnings, which may be about state that no check compares, such as a metric.
fn repeat_warnings(dump: &Path) {
    let Ok(log) = fs::File::open(dump.join("run.log")) else { return };
    let mut warnings = Vec::new();
    for line in BufReader::new(log).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        let Some((_, warning)) = line.split_once("elastic: warning: ") else { continue };
        if warnings.len() < MAX_WARNINGS && !warnings.iter().any(|known| known == warning) {
            warnings.push(warning.to_owned());
        }
    }
    if !warnings.is_empty() {
        print_line(&format!("\nthe run warned:\n  {}", warnings.join("\n  ")));
    }
}

fn summarize(outcome: &Outcome) {
    print_line("");
    for Check { promise, name, result, detail } in &outcome.checks {
        print_line(&format!("{result:<7} {promise} {name}: {detail}"));
    }
    print_line(&format!(
        "\nrestores: {}\ngoodput: {:.1}% of the available node time in {:.0} s",
        tiers(&outcome.recoveries),
        100.0 * outcome.goodput,
        outcome.duration_s,
    ));
}

fn tiers(recoveries: &BTreeMap<String, usize>) -> String {
    let counts: Vec<_> = recoveries.iter().map(|(tier, count)| format!("{count} {tier}")).collect();
    if counts.is_empty() { "none".into() } else { counts.join(", ") }
}

/// The labels of the guarantees whose check had this `result`.
fn promises(outcome: &Outcome, result: Verdict) -> Vec<&'static str> {
    let checks = outcome.checks.iter().filter(|check| check.result == result);
    checks.map(|check| check.promise).collect()
}

/// Searches for fewer faults that still fail. `shrunk.toml` always holds the best scenario so far.
fn shrink(
    experiment: &Experiment,
    scenario: &Scenario,
    outcome: &Outcome,
    folder: &Path,
    bucket: Option<String>,
) -> Result<(), Error> {
    let (file, scratch) = (folder.join("shrunk.toml"), folder.join("shrinking"));
    // Pin each fault to the node that it hit.
    let mut scenario = scenario.replay(&outcome.faults);
    let bucket = bucket.map(|url| format!("{url}/shrinking"));
    if outcome.faults.iter().any(|fault| fault.at_s.is_some()) {
        // Drop the faults that never fired, except added nodes: other faults may name those.
        let is_added = |kind| kind == Kind::AddNode;
        let mut kept = outcome.faults.iter().map(|it| it.at_s.is_some() || is_added(it.kind));
        scenario.faults.retain(|_| kept.next() == Some(true));
    }
    scenario.write(&file)?;
    let smallest = chaos::shrink(scenario, |smaller| {
        let rerun = chaos::run(experiment, smaller, &scratch, bucket.as_deref())?;
        let found = promises(&rerun, Verdict::Fail);
        fs::remove_dir_all(&scratch)?;
        if let Some(url) = &bucket {
            let removed = dcp::Dir::at(Path::new(url)).and_then(|dir| dir.remove(""));
            removed.map_err(|error| error.to_string())?;
        }
        let fails = promises(outcome, Verdict::Fail).iter().all(|promise| found.contains(promise));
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
fn check_output(path: &Path) -> Result<()> {
    let existed = path.symlink_metadata().is_ok();
    (path.parent().map_or(Ok(()), fs::create_dir_all))
        .and_then(|()| fs::File::options().create(true).append(true).open(path))
        .and_then(|_| if existed { Ok(()) } else { fs::remove_file(path) })
        .with_context(|| format!("cannot write {}", path.display()))
}

fn write_json(args: &ChaosArgs, json: &serde_json::Value) -> Result<(), ExitError> {
    let Some(path) = &args.json else { return Ok(()) };
    fs::write(path, format!("{json:#}\n"))
        .with_context(|| format!("cannot write {}", path.display()))
        .map_err(|error| ExitError::new(Exit::DoNotRequeue, error))
}

fn inconclusive(why: &str) -> ExitError {
    ExitError::msg(Exit::DoNotRequeue, format!("this run is {INCONCLUSIVE}; {why}"))
}

fn no_verdict(error: Error) -> ExitError {
    match error {
        Error::Job(why) => {
            ExitError::msg(Exit::DoNotRequeue, format!("even without faults, {why}"))
        }
        Error::Io(why) => ExitError::msg(Exit::DoNotRequeue, why),
        Error::Interrupted => {
            ExitError::msg(Exit::Interrupted, "interrupted; all nodes were killed")
        }
    }
}
