//! Runs a job under faults, runs it again without faults (the reference), and compares the two.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Command,
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

use job::vocabulary::Event;
use serde::Serialize;
use settings::timeouts::Timeouts;

use crate::{
    Check, Injected, Scenario, Verdict, checks, goodput, injector::Injector, local_job::LocalJob,
    lost_steps, outputs, pauses, scenario::Kind,
};

/// A job to test.
pub struct Experiment {
    /// `elastic run CONFIG` with a join token, for the node with this index. The configuration
    /// must fix the global batch and the schedule's length, and use the default checkpoint folder.
    pub command: Arc<dyn Fn(usize) -> Command + Send + Sync>,
    /// `training.steps`.
    pub steps: u64,
    /// `elastic.nproc_per_node`.
    pub workers: u16,
    /// `elastic.min_nodes`.
    pub min_nodes: usize,
    /// `elastic.sdc_check_interval`.
    pub sdc_check_interval: u64,
    /// Whether results are meant to be bit-identical.
    pub exact: bool,
    /// Whether the job reads preemption notices. Otherwise a preemption begins with SIGTERM.
    pub notices: bool,
    /// The job's timeouts.
    pub timeouts: Timeouts,
    /// The longest wait for a step, or for a fault's phase.
    pub timeout: Duration,
    /// Nodes of the reference run.
    pub reference_nodes: usize,
    /// Ends the experiment when set.
    pub interrupted: Arc<AtomicBool>,
    /// Takes progress lines.
    pub log: fn(&str),
}

/// Why there is no verdict.
#[derive(Debug)]
pub enum Error {
    /// The job fails without any fault.
    Job(String),
    /// The harness cannot use a file or port.
    Io(String),
    /// [`Experiment::interrupted`] was set.
    Interrupted,
}

impl From<String> for Error {
    fn from(why: String) -> Self {
        Self::Io(why)
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::Io(error.to_string())
    }
}

/// The result of an experiment.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// `Fail` if any check failed, `Skipped` if the faults that were asked for did not take effect
    /// or a check lacks evidence, and otherwise `Pass`.
    pub verdict: Verdict,
    /// The guarantees.
    pub checks: Vec<Check>,
    /// The faults, in the order of the scenario.
    pub faults: Vec<Injected>,
    /// Useful over available node time, from the first step to the last recovery.
    pub goodput: f64,
    /// The length of that period in seconds.
    pub duration_s: f64,
    /// The last step.
    pub steps: u64,
    /// Restores in that period, counted by the source of the state, such as `checkpoint`.
    pub recoveries: BTreeMap<String, usize>,
    /// The scenario's seed.
    pub seed: u64,
}

/// Runs the job in `run` and `reference` below `folder`, which must be absolute and have neither.
/// Also writes `scenario.toml` there. No process is left behind. With the URL of an unused prefix
/// as `bucket`, the checkpoints go to `run` and `reference` below it.
pub fn run(
    experiment: &Experiment,
    scenario: &Scenario,
    folder: &Path,
    bucket: Option<&str>,
) -> Result<Outcome, Error> {
    let kinds = || scenario.faults.iter().map(|fault| fault.kind);
    let proxied = scenario.faults.iter().any(|fault| fault.silent || fault.kind.needs_proxy());
    let nodes = (scenario.nodes, scenario.capacity());
    let mut job = LocalJob::new(experiment, folder.join("run"), nodes, proxied)?;
    job.bucket = bucket.map(|url| format!("{url}/run"));
    // In a rehearsal, a script also records its files and variables for comparison.
    job.is_rehearsal = experiment.exact && kinds().any(|kind| kind == Kind::Stop);
    if kinds().any(|kind| kind.is_disk()) {
        job.intercept_disk()?;
    }
    let file = folder.join("scenario.toml");
    scenario.write(&file)?;
    let mut injector = Injector::new(scenario);
    injector.tick(&mut job, &[])?;
    job.launch(Vec::new())?;
    let launched = Instant::now();
    let started = job.wait(&mut |job, new| injector.tick(job, new), |job| !job.steps.is_empty());
    let started = match started {
        // Blame the storage outage only if the job can take one step without it.
        Err(Error::Job(why)) if job.outage_at.is_some() => {
            job.kill();
            experiment.reference(folder, bucket, "reference", 1, false)?;
            Err(Error::Job(why))
        }
        other => Ok(other?),
    };

    injector.begin();
    job.conditions.startup = launched.elapsed();
    let mut available = 0.0;
    let first_step = job.max_step;
    let survived = started.and_then(|()| inject(&mut job, &mut injector, &mut available));
    let duration_s = injector.elapsed().as_secs_f64();
    injector.keep_only_outages(&mut job);
    scenario.replay(&injector.results).write(&file)?;
    let ((kept_steps, step_node_seconds), recoveries) = costs(&job, first_step, &injector.results);

    let survived = survived.and_then(|()| {
        job.finish_early(&mut |job, new| injector.tick(job, new))?;
        job.wait_for_exit(&mut |job, new| injector.tick(job, new))
    });
    let faults = injector.finish(&mut job);
    let survived = match survived {
        Err(Error::Job(why)) => Err(why),
        other => Ok(other?),
    };
    let (mut checks, has_gaps) = experiment.check(&mut job, survived, &faults, (folder, bucket))?;
    let (result, detail) = checks::coverage(&faults, scenario.duration.is_some());
    checks.push(Check { promise: "FAULTS", name: "the faults took effect", result, detail });
    let result = if has_gaps { Verdict::Skipped } else { result };
    let failed = checks.iter().any(|check| check.result == Verdict::Fail);
    Ok(Outcome {
        verdict: if failed { Verdict::Fail } else { result },
        checks,
        faults,
        // Steps are timed by the workers and availability by polling, which may differ a little.
        goodput: layouts::cost::goodput(kept_steps, step_node_seconds, available),
        duration_s,
        steps: job.max_step,
        recoveries,
        seed: scenario.seed,
    })
}

impl Experiment {
    /// Runs the reference and all checks. Also returns whether a sample log lost lines.
    fn check(
        &self,
        job: &mut LocalJob,
        survived: Result<(), String>,
        faults: &[Injected],
        (folder, bucket): (&Path, Option<&str>),
    ) -> Result<(Vec<Check>, bool), Error> {
        let skipped = || (Verdict::Skipped, "the job did not finish".to_owned());
        let has_finished = survived.is_ok();
        let leftovers = if has_finished { checks::leftovers(job)? } else { skipped() };
        job.kill();
        let mut has_gaps = false;
        let mut outputs = None;
        let [finished, digests, samples, checkpoints] = match survived {
            Err(why) => [(Verdict::Fail, why), skipped(), skipped(), skipped()],
            Ok(()) => {
                let steps = job.result.as_ref().map_or(0, |report| report.step.0);
                let run = |name| self.reference(folder, bucket, name, steps, job.is_rehearsal);
                let reference = run("reference")?;
                outputs = outputs::check(job, &reference, || run("second-reference"))?;
                let samples;
                (samples, has_gaps) = checks::samples(job, &reference);
                [
                    (Verdict::Pass, format!("finished at step {steps}")),
                    checks::digests(job, &reference, faults),
                    samples,
                    checks::checkpoints(job, &reference, faults),
                ]
            }
        };
        let check = |promise, name, (result, detail)| Check { promise, name, result, detail };
        let mut checks = vec![
            check("LIVE-1", "training continues", finished),
            check("TRAJ-1", "equal digests", digests),
            check("DATA-1", "each sample exactly once", samples),
            check("CKPT-1", "checkpoints verify", checkpoints),
            check("LIVE-2", "no leftover process", leftovers),
        ];
        checks.extend(outputs.map(|found| check("OUTPUTS", "equal files and variables", found)));
        if faults.iter().any(|fault| fault.kind.is_storage()) {
            let finding = checks::steps(job, faults);
            checks.push(check("STORE-1", "storage faults cost no step", finding));
        }
        let lost = lost_steps::check(job.events.iter(), &job.steps, faults);
        checks.push(check("GRAY-1", "only deaths cost steps", lost));
        let run = pauses::Run {
            steps: &job.steps,
            faults,
            conditions: &job.conditions,
            budget: self.timeouts.budget,
            has_bucket: bucket.is_some(),
        };
        let pauses = run.check(job.events.iter());
        // Only pauses that ended were measured, so a job that is stuck must not pass.
        let pauses = if has_finished || pauses.0 == Verdict::Fail { pauses } else { skipped() };
        checks.push(check("LIVE-4", "pauses are bounded", pauses));
        Ok((checks, has_gaps))
    }

    /// Runs the job without faults for `steps` steps, in the subfolder `name`.
    fn reference(
        &self,
        folder: &Path,
        bucket: Option<&str>,
        name: &str,
        steps: u64,
        is_rehearsal: bool,
    ) -> Result<LocalJob<'_>, Error> {
        (self.log)(&format!("running the {} to step {steps}", name.replace('-', " ")));
        let nodes = self.reference_nodes;
        let proxied = false;
        let mut job = LocalJob::new(self, folder.join(name), (nodes, nodes), proxied)?;
        job.bucket = bucket.map(|url| format!("{url}/{name}"));
        job.is_rehearsal = is_rehearsal;
        job.launch(vec![
            format!("--training.steps={steps}"),
            format!("--checkpoint.interval={}", steps.max(1)),
            format!("--elastic.min_nodes={}", self.min_nodes.min(nodes)),
        ])?;
        job.wait(&mut |_, _| Ok(()), |_| false)?;
        job.wait_for_exit(&mut |_, _| Ok(()))?;
        job.kill();
        Ok(job)
    }
}

/// Plays the scenario and waits for the last recovery. Adds up the `available` node-seconds.
fn inject(job: &mut LocalJob, injector: &mut Injector, available: &mut f64) -> Result<(), Error> {
    let (mut polled, mut has_wound_down) = (Instant::now(), false);
    while job.result.is_none() && !(has_wound_down && injector.has_recovered(job)) {
        let has_steps_left = job.latest.step < job.experiment.steps;
        let events = job.poll()?;
        let is_done = injector.is_done(job);
        let nodes = job.all().filter(|node| job.is_wanted(*node) || job.is_running(*node)).count();
        let elapsed = std::mem::replace(&mut polled, Instant::now()).elapsed();
        if has_steps_left {
            *available += nodes as f64 * elapsed.as_secs_f64();
        }
        injector.tick(job, &events)?;
        if is_done && !std::mem::replace(&mut has_wound_down, true) {
            injector.wind_down(job);
            for node in job.all() {
                if !job.is_present(node) && job.wanted().count() < job.experiment.min_nodes {
                    job.add(node);
                }
            }
        }
    }
    Ok(())
}

/// Returns [`goodput::useful`] for the steps after `first`, and [`Outcome::recoveries`].
fn costs(job: &LocalJob, first: u64, faults: &[Injected]) -> ((u64, f64), BTreeMap<String, usize>) {
    let (mut saves, mut recoveries) = (BTreeSet::new(), BTreeMap::new());
    for event in job.events.iter().skip_while(|event| !matches!(event, Event::Resumed { .. })) {
        match event {
            Event::CheckpointCommitted { step, .. } => _ = saves.insert(step.0),
            Event::Sealed { tier, .. } => *recoveries.entry(tier.clone()).or_default() += 1,
            _ => {}
        }
    }
    let end = |f: &Injected| if f.ended == 0 { actors::clock::timestamp().0 } else { f.ended };
    let periods: Vec<_> = faults.iter().filter_map(|f| Some((f.timestamp?, end(f)))).collect();
    (goodput::useful(&job.steps, first, &periods, &saves), recoveries)
}
