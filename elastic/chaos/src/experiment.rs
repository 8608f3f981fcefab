//! A run under faults, its reference run, and the verdict.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Command,
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

use job::{command::Event, timeouts::Timeouts};
use serde::Serialize;

use crate::{
    Check, Injected, Scenario, Verdict, checks, goodput, injector::Injector, local_job::LocalJob,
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
    /// See [`Experiment::interrupted`].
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
    /// `Fail` if any check failed, and otherwise `Pass`.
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
    /// How often the state was restored from each tier in that period.
    pub recoveries: BTreeMap<String, usize>,
    /// The scenario's seed.
    pub seed: u64,
    /// The scenario with the nodes that were hit.
    #[serde(skip)]
    pub replay: Scenario,
}

impl Experiment {
    /// Runs the job in `run` and `reference` below `folder`, which must be absolute and have
    /// neither. Also writes `scenario.toml` there. No process is left behind.
    ///
    /// # Errors
    /// If there is no verdict.
    pub fn run(&self, scenario: &Scenario, folder: &Path) -> Result<Outcome, Error> {
        let proxied = scenario.faults.iter().any(|fault| fault.kind.needs_proxy());
        let nodes = (scenario.nodes, scenario.capacity());
        let mut job = LocalJob::new(self, folder.join("run"), nodes, proxied)?;
        let file = folder.join("scenario.toml");
        scenario.write(&file)?;
        job.launch(Vec::new());
        job.wait(|job| !job.steps.is_empty())?;

        let (mut injector, mut available, first) = (Injector::new(scenario), 0.0, job.furthest);
        let survived = inject(&mut job, &mut injector, &mut available);
        let duration_s = injector.began.elapsed().as_secs_f64();
        let faults = injector.finish(&mut job);
        let mut replay = scenario.clone();
        for (fault, result) in replay.faults.iter_mut().zip(&faults) {
            fault.node = result.node.filter(|_| fault.kind.has_node());
        }
        replay.write(&file)?;
        let (useful, recoveries) = costs(&job, first, &faults);

        let survived = match survived.and_then(|()| job.finish_early()) {
            Err(Error::Job(why)) => Err(why),
            other => Ok(other?),
        };
        let checks = self.check(&mut job, survived, &faults, folder)?;
        let failed = checks.iter().any(|check| check.result == Verdict::Fail);
        Ok(Outcome {
            verdict: if failed { Verdict::Fail } else { Verdict::Pass },
            checks,
            faults,
            // Steps are timed by the workers and availability by polling, which may differ a little.
            goodput: if available > 0.0 { (useful / available).min(1.0) } else { 0.0 },
            duration_s,
            steps: job.furthest,
            recoveries,
            seed: scenario.seed,
            replay,
        })
    }

    fn check(
        &self,
        job: &mut LocalJob,
        survived: Result<(), String>,
        faults: &[Injected],
        folder: &Path,
    ) -> Result<Vec<Check>, Error> {
        let skipped = || (Verdict::Skipped, "the job did not finish".to_owned());
        let leftovers = if survived.is_ok() { checks::leftovers(job)? } else { skipped() };
        job.kill();
        let [finished, digests, samples, checkpoints] = match survived {
            Err(why) => [(Verdict::Fail, why), skipped(), skipped(), skipped()],
            Ok(()) => {
                let steps = job.result.as_ref().map_or(0, |report| report.step.0);
                let reference = self.reference(folder, steps)?;
                [
                    (Verdict::Pass, format!("finished at step {steps}")),
                    checks::digests(job, &reference, faults),
                    checks::samples(job, &reference),
                    checks::checkpoints(job, faults),
                ]
            }
        };
        let check = |promise, name, (result, detail)| Check { promise, name, result, detail };
        Ok(vec![
            check("LIVE-1", "training continues", finished),
            check("TRAJ-1", "equal digests", digests),
            check("DATA-1", "each sample exactly once", samples),
            check("CKPT-1", "checkpoints verify", checkpoints),
            check("LIVE-2", "no leftover process", leftovers),
        ])
    }

    fn reference(&self, folder: &Path, steps: u64) -> Result<LocalJob<'_>, Error> {
        (self.log)(&format!("running the reference to step {steps}"));
        let nodes = self.reference_nodes;
        let mut job = LocalJob::new(self, folder.join("reference"), (nodes, nodes), false)?;
        job.launch(vec![
            format!("--training.steps={steps}"),
            format!("--checkpoint.interval={}", steps.max(1)),
            format!("--elastic.min_nodes={}", self.min_nodes.min(nodes)),
        ]);
        job.wait(|_| false)?;
        job.kill();
        Ok(job)
    }
}

/// Plays the scenario and waits for the last recovery. Adds up the `available` node-seconds.
fn inject(job: &mut LocalJob, injector: &mut Injector, available: &mut f64) -> Result<(), Error> {
    let (mut polled, mut is_over) = (Instant::now(), false);
    while job.result.is_none() && !(is_over && injector.has_recovered(job)) {
        let has_steps_left = job.latest.step < job.experiment.steps;
        let (events, is_done) = (job.poll()?, injector.is_done(job));
        let nodes = job.all().filter(|node| job.is_wanted(*node) || job.is_running(*node)).count();
        let elapsed = std::mem::replace(&mut polled, Instant::now()).elapsed();
        if has_steps_left {
            *available += nodes as f64 * elapsed.as_secs_f64();
        }
        injector.tick(job, &events)?;
        if is_done && !std::mem::replace(&mut is_over, true) {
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

/// Useful node-seconds after step `first`, and recoveries by tier.
fn costs(job: &LocalJob, first: u64, faults: &[Injected]) -> (f64, BTreeMap<String, usize>) {
    let (mut saves, mut recoveries) = (BTreeSet::new(), BTreeMap::new());
    for event in job.events.iter().skip_while(|event| !matches!(event, Event::Resumed { .. })) {
        match event {
            Event::CheckpointCommitted { step, .. } => _ = saves.insert(step.0),
            Event::Sealed { tier, .. } => *recoveries.entry(tier.clone()).or_default() += 1,
            _ => {}
        }
    }
    let periods: Vec<_> = faults.iter().filter_map(|f| Some((f.timestamp?, f.ended))).collect();
    (goodput::useful(&job.steps, first, &periods, &saves), recoveries)
}
