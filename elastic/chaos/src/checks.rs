//! Checks a run under faults against the guarantees in `docs/internals/protocol.md`, such as
//! TRAJ-1. The `reference` is a run of the same job without faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Instant,
};

use dcp::{Checkpoint, Dir, Folder, folder::live};
use job::vocabulary::Event;
use job_types::finish::{CHECKSUM_TAG, FinalReport};
use report::node_folders;
use serde::{Deserialize, Serialize};

use crate::{
    Error, Injected,
    injector::Progress,
    local_job::{LocalJob, Step},
    scenario::Kind,
};

/// The result of one check, or of a whole experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The guarantee held.
    Pass,
    /// The guarantee was violated.
    Fail,
    /// The guarantee does not apply to this job, or could not be checked.
    Skipped,
}

/// The result of checking one guarantee.
#[derive(Clone, Debug, Serialize)]
pub struct Check {
    /// The guarantee's label in `docs/internals/protocol.md`.
    pub promise: &'static str,
    /// A short description of the guarantee.
    pub name: &'static str,
    /// Whether it held.
    pub result: Verdict,
    /// The evidence.
    pub detail: String,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

pub(crate) type Finding = (Verdict, String);

/// TRAJ-1: the final digests and the loss of each step equal those of the reference.
pub(crate) fn digests(job: &LocalJob, reference: &LocalJob, faults: &[Injected]) -> Finding {
    if !job.experiment.exact {
        return (Verdict::Skipped, "elastic.reduction = \"fast\" is not reproducible".into());
    }
    let losses: BTreeMap<_, _> =
        reference.steps.iter().map(|line| (line.step, line.loss)).collect();
    let differs =
        job.steps.iter().filter(|line| losses.get(&line.step).is_some_and(|l| *l != line.loss));
    let first = differs.map(|line| line.step).min();
    let digests = |report: FinalReport| {
        [report.weights_sha256, report.state_sha256, report.loss_sha256]
            .map(|digest| digest.replace(CHECKSUM_TAG, ""))
    };
    let [found, expected] =
        [job, reference].map(|job| job.result.clone().map(digests).unwrap_or_default());
    // Corrupted steps have other losses until they are rolled back.
    let corrupted =
        faults.iter().any(|fault| fault.kind == Kind::FlipGradient && fault.took_effect);
    if found == expected && (first.is_none() || corrupted) {
        if found.iter().any(String::is_empty) {
            return (Verdict::Skipped, "this worker program does not report all digests".into());
        }
        let detail = format!("weights {:.16}, state and losses match the reference", found[0]);
        return (Verdict::Pass, detail);
    }
    let pairs = ["weights", "state", "losses"].iter().zip(found.iter().zip(&expected));
    let mut differences: Vec<_> = pairs
        .filter(|(_, (found, expected))| found != expected)
        .map(|(name, (found, expected))| format!("{name} {found:.8} instead of {expected:.8}"))
        .collect();
    differences.extend(first.map(|step| {
        format!("the loss first differs at step {step}, {}", event_before(step, job, faults))
    }));
    (Verdict::Fail, differences.join(", "))
}

/// Describes the last fault or restart before the job computed `step`.
fn event_before(step: u64, job: &LocalJob, faults: &[Injected]) -> String {
    if let Some(stopped) = job.stopped_early.filter(|stopped| *stopped < step) {
        return format!("after the last stop and restart at step {stopped}");
    }
    let earlier = faults.iter().filter(|fault| fault.took_effect && fault.step < Some(step));
    match earlier.max_by_key(|fault| fault.timestamp) {
        Some(fault) => {
            let node = fault.node.map(|node| format!(" {node}")).unwrap_or_default();
            format!("after {}{node} at step {}", fault.name(), fault.step.unwrap_or_default())
        }
        None => "before any fault".into(),
    }
}

/// DATA-1: each sample was read once, in order. Also returns whether a sample log lost lines.
pub(crate) fn samples(job: &LocalJob, reference: &LocalJob) -> (Finding, bool) {
    let (found, expected) = (Reads::of(job), Reads::of(reference));
    let has_gaps = found.has_gaps || expected.has_gaps;
    let finding = match found.compare(&expected, job.result.as_ref().map_or(0, |it| it.step.0)) {
        _ if found.batches.is_empty() && expected.batches.is_empty() && !has_gaps => {
            (Verdict::Skipped, "this worker program writes no sample ledger".into())
        }
        Ok(_) if has_gaps => (
            Verdict::Skipped,
            "a sample ledger lost lines to a failing disk; shorten the outage".into(),
        ),
        Ok(evidence) => (Verdict::Pass, evidence),
        Err(why) => (Verdict::Fail, why),
    };
    (finding, has_gaps)
}

/// The samples of the steps that were not rolled back (GN-5).
#[derive(Default)]
struct Reads {
    first_step: u64,
    micro_batches: u32,
    samples: usize,
    /// Whether a sample log says that lines are missing.
    has_gaps: bool,
    /// A hash of each read, by step and micro-batch.
    batches: BTreeMap<(u64, u32), Vec<u64>>,
}

/// A line of a sample log, in a node's `ledger` folder. Steps count from 0.
#[derive(Deserialize)]
struct Read {
    era: u32,
    generation: u64,
    step: u64,
    micro_batch: u32,
    samples: Vec<u64>,
    sha256: Option<String>,
}

impl Reads {
    fn of(job: &LocalJob) -> Self {
        let mut reads = Self::default();
        // Maps a step to the era and generation whose results were kept from that step on.
        let mut kept_from = BTreeMap::new();
        for event in job.events.iter() {
            match event {
                Event::Sealed { era, generation, restore: resumed_at, .. } => {
                    kept_from.retain(|step, _| *step < resumed_at.0);
                    kept_from.insert(resumed_at.0, (era.0, generation.0));
                }
                Event::Planned { shares: per_rank, .. } => {
                    reads.micro_batches = reads.micro_batches.max(per_rank.iter().sum());
                }
                _ => {}
            }
        }
        reads.first_step = kept_from.keys().next().copied().unwrap_or(0);
        let nodes = node_folders(job.cluster.folder());
        let sample_logs = nodes.iter().flat_map(|node| fs::read_dir(node.join("ledger")));
        for file in sample_logs.flatten().flatten() {
            reads.has_gaps |= file.path().extension().is_some_and(|end| end == "incomplete");
            for line in fs::read(file.path()).unwrap_or_default().split(|byte| *byte == b'\n') {
                reads.has_gaps |= line.starts_with(br#"{"kind":"lines_dropped""#);
                let Ok(read) = serde_json::from_slice::<Read>(line) else { continue };
                let owner = kept_from.range(..=read.step).next_back();
                if owner.is_some_and(|(_, owner)| *owner == (read.era, read.generation)) {
                    reads.samples += read.samples.len();
                    let hash = BuildHasherDefault::<DefaultHasher>::new()
                        .hash_one((read.samples, read.sha256));
                    reads.batches.entry((read.step, read.micro_batch)).or_default().push(hash);
                }
            }
        }
        reads
    }

    fn compare(&self, expected: &Self, steps: u64) -> Result<String, String> {
        if expected.micro_batches == 0 || expected.first_step >= steps {
            return Err("the reference logged no step to compare with".into());
        }
        for step in expected.first_step..steps {
            for batch in 0..expected.micro_batches.max(self.micro_batches) {
                let in_reference = expected.batches.contains_key(&(step, batch));
                let problem = match self.batches.get(&(step, batch)) {
                    None if self.has_gaps => continue,
                    // Under a batch size schedule, both runs end the step's batch here.
                    None if batch > 0 && !in_reference => continue,
                    None => "was never read".into(),
                    Some(reads) if reads.len() > 1 => format!("was read {} times", reads.len()),
                    reads if reads == expected.batches.get(&(step, batch)) => continue,
                    Some(_) if expected.has_gaps && !in_reference => continue,
                    Some(_) => "has other samples than in the reference".to_owned(),
                };
                return Err(format!("micro-batch {batch} of step {} {problem}", step + 1));
            }
        }
        Ok(format!("{} samples, in the order of the reference", self.samples))
    }
}

/// CKPT-1. A checkpoint that was damaged on purpose may stay, as long as it was never loaded.
/// The job must leave the last checkpoint and the exports that the reference leaves.
pub(crate) fn checkpoints(job: &LocalJob, reference: &LocalJob, faults: &[Injected]) -> Finding {
    let damaged = |step: u64| faults.iter().any(|fault| fault.damaged == Some(step));
    let rejected = |step: u64| {
        job.events.iter().any(
            |event| matches!(event, Event::CheckpointDistrusted { step: bad, .. } if bad.0 == step),
        )
    };
    let verify = || -> Result<usize, Box<dyn std::error::Error>> {
        // `damaged` is cleared if the job rejects the checkpoint, so this one was loaded.
        let loaded = faults.iter().find(|fault| fault.took_effect && fault.damaged.is_some());
        if let Some(fault) = loaded {
            return Err(fault.detail.as_str().into());
        }
        let folder = Folder::open(&job.checkpoints())?;
        let records = folder.records()?;
        let last = job.result.as_ref().map_or(0, |report| report.step.0);
        if !live(&records).contains_key(&last)
            && live(&Folder::open(&reference.checkpoints())?.records()?).contains_key(&last)
        {
            return Err(format!("the last step, {last}, has no checkpoint").into());
        }
        if let Some((file, _)) = exports(reference)?.difference(&exports(job)?).next() {
            return Err(format!("the export's {file} is missing or incomplete").into());
        }
        let mut verified = 0;
        for commit in live(&records).into_values().filter(|commit| !damaged(commit.step)) {
            // The ledger keeps the record of a quarantined checkpoint.
            if rejected(commit.step) && !folder.holds(commit)? {
                continue;
            }
            Checkpoint::open(&folder.dir_of(commit).path())?
                .verify_against(&commit.files, &|_, _| ())?;
            verified += 1;
        }
        Ok(verified)
    };
    match verify() {
        Ok(0) => (Verdict::Skipped, "the job has no checkpoint".into()),
        Ok(count) => (Verdict::Pass, format!("{count} checked against the ledger")),
        Err(error) => (Verdict::Fail, error.to_string()),
    }
}

/// The exported files, with the sizes of those that hold weights.
fn exports(job: &LocalJob) -> Result<BTreeSet<(String, Option<u64>)>, dcp::Error> {
    let (root, mut files) = (Dir::at(&job.checkpoints())?, BTreeSet::new());
    for export in root.list()? {
        if export.starts_with("export-") || export.starts_with("adapter-") {
            for name in root.join(&export).list()? {
                let file = format!("{export}/{name}");
                let has_weights = [".safetensors", ".distcp"].iter().any(|end| name.ends_with(end));
                let size = if has_weights { Some(root.open(&file)?.len()) } else { None };
                files.insert((file, size));
            }
        }
    }
    Ok(files)
}

/// STORE-1: if nothing but storage failed, no step was rolled back.
pub(crate) fn steps(job: &LocalJob, faults: &[Injected]) -> Finding {
    let fired = || faults.iter().filter(|fault| fault.took_effect).map(|fault| fault.kind);
    if let Some(kind) = fired().find(|kind| !kind.is_storage()) {
        return (Verdict::Skipped, format!("{kind} also took effect, and may cost steps"));
    }
    if fired().next().is_none() {
        return (Verdict::Skipped, "no storage fault took effect".into());
    }
    let may_have_gaps = fired().any(|kind| kind.is_disk());
    match (rollback(job.events.iter(), &job.steps, may_have_gaps), &job.result) {
        (Some(why), _) => (Verdict::Fail, why),
        (None, None) => (Verdict::Skipped, "the job did not finish".into()),
        (None, Some(report)) => {
            (Verdict::Pass, format!("none of {} steps was rolled back", report.step))
        }
    }
}

/// Describes the first sign of a lost step. After a disk fault, the logs may have `gaps`.
fn rollback<'a>(
    events: impl Iterator<Item = &'a Event>,
    steps: &[Step],
    gaps: bool,
) -> Option<String> {
    let mut in_memory = false;
    for event in events {
        match event {
            Event::Resumed { .. } => in_memory = true,
            Event::JobStopped { .. } => in_memory = false,
            Event::Sealed { restore, tier, at, .. } => {
                let applied = steps.iter().filter(|line| line.seen < at.0).map(|line| line.step);
                if let Some(applied) = applied.max().filter(|applied| *applied > restore.0) {
                    return Some(format!(
                        "the job went back from step {applied} to {restore} ({tier})"
                    ));
                }
                if gaps && in_memory && ["checkpoint", "initial"].contains(&tier.as_str()) {
                    return Some(format!(
                        "the job dropped the state in its memory, and went on from step {restore} \
                         ({tier}); steps that it could not log are lost"
                    ));
                }
            }
            _ => {}
        }
    }
    // The `Sealed` event may be missing, so also look for a step number that goes backwards.
    let mut newest = BTreeMap::new();
    steps.iter().find_map(|line| {
        let (generation, step) = newest.insert(line.node, (line.generation, line.step))?;
        (line.step < step && line.generation != generation)
            .then(|| format!("step {} was computed again after step {step}", line.step))
    })
}

/// Checks that each kind of fault took effect in each of its phases, and that the job outlasted the
/// scenario. A scenario with a fixed duration may end before its last faults fire (`CutOff`).
/// A `Pending` fault never reached its time or step, and a `Due` one did.
pub(crate) fn coverage(faults: &[Injected], has_duration: bool) -> Finding {
    let effective = || faults.iter().filter(|fault| fault.took_effect);
    let tested: BTreeSet<_> = effective().map(Injected::name).collect();
    let is_missing = |fault: &&Injected| match fault.progress {
        Progress::CutOff => tested.is_empty(),
        Progress::Pending if !has_duration => true,
        Progress::Pending | Progress::Due => !tested.contains(&fault.name()),
    };
    let count = format!("{} of {}", effective().count(), faults.len());
    if let Some(fault) = faults.iter().find(is_missing) {
        let advice = match fault.progress {
            _ if fault.at_s.is_some() => "lengthen the fault, or give it another trigger",
            Progress::Pending => "raise training.steps, or let the faults fire earlier",
            Progress::CutOff => "raise the duration, or let the faults fire earlier",
            Progress::Due => "configure the job so that it gets there, or leave this fault out",
        };
        let detail = format!("{count}; {}: {}; {advice}", fault.name(), fault.detail);
        return (Verdict::Skipped, detail);
    }
    let untested: BTreeSet<_> = faults.iter().map(Injected::name).collect();
    let untested: Vec<_> = untested.difference(&tested).map(String::as_str).collect();
    match (tested.is_empty(), untested.is_empty()) {
        (true, _) => (Verdict::Skipped, "the scenario has no fault; add one".into()),
        (_, true) => (Verdict::Pass, count),
        _ => (Verdict::Pass, format!("{count}; the duration ended before {}", untested.join(", "))),
    }
}

/// LIVE-2: no process outlives the job. Call this after waiting for the nodes to exit.
pub(crate) fn leftovers(job: &mut LocalJob) -> Result<Finding, Error> {
    let began = Instant::now();
    while !job.cluster.processes().is_empty() && began.elapsed() < job.experiment.timeouts.fence {
        job.poll()?;
    }
    let left = job.cluster.processes();
    let Some(first) = left.first() else {
        return Ok((Verdict::Pass, "all processes exited".into()));
    };
    let name = fs::read_to_string(format!("/proc/{}/comm", first.pid)).unwrap_or_default();
    let (count, name, pid) = (left.len(), name.trim(), first.pid);
    Ok((Verdict::Fail, format!("{count} outlived the job, such as `{name}` (pid {pid})")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_repeated_or_different_micro_batch_is_named() {
        let reads = |second: Option<Vec<u64>>| {
            let batches =
                [((0, 0), vec![1])].into_iter().chain(second.map(|reads| ((0, 1), reads)));
            Reads { micro_batches: 2, batches: batches.collect(), ..Reads::default() }
        };
        let compare = |second| reads(second).compare(&reads(Some(vec![2])), 1);
        assert!(compare(Some(vec![2])).is_ok());
        assert_eq!(compare(None).unwrap_err(), "micro-batch 1 of step 1 was never read");
        let with_gaps =
            |second| Reads { has_gaps: true, ..reads(second) }.compare(&reads(Some(vec![2])), 1);
        assert!(with_gaps(None).is_ok() && with_gaps(Some(vec![3])).is_err());
        assert!(compare(Some(vec![2, 2])).unwrap_err().ends_with("was read 2 times"));
        assert!(compare(Some(vec![3])).unwrap_err().contains("other samples"));
    }

    #[test]
    fn a_run_passes_only_if_the_faults_that_were_asked_for_took_effect() {
        use Progress::{CutOff, Due, Pending};
        use Verdict::{Pass, Skipped};
        let hit = ("pause", Due, true);
        // The results without and with a duration.
        for (faults, expected) in [
            (&[][..], [Skipped; 2]),
            (&[("pause", CutOff, false)], [Skipped; 2]),
            (&[hit, ("pause", Due, false)], [Pass; 2]),
            (&[hit, ("pause@saving", Due, false)], [Skipped; 2]),
            (&[hit, ("pause", Pending, false)], [Skipped, Pass]),
            (&[hit, ("slow", Pending, false)], [Skipped; 2]),
            (&[hit, ("slow", CutOff, false)], [Pass; 2]),
        ] {
            let result = |&(name, progress, took_effect): &(&str, _, _)| {
                let mut result = Injected::new(&name.parse().unwrap());
                (result.progress, result.took_effect) = (progress, took_effect);
                result
            };
            let results: Vec<_> = faults.iter().map(result).collect();
            assert_eq!([false, true].map(|has| coverage(&results, has).0), expected, "{faults:?}");
        }
    }

    #[test]
    fn a_rollback_is_found_in_the_seals_or_in_the_metrics() {
        use job::plan::Timestamp;
        use job_types::{Era, Generation};
        let (era, generation, at) = (Era(0), Generation(2), Timestamp(100));
        let sealed = |step, tier: &str| {
            let (restore, tier, reason) = (job_types::Step(step), tier.into(), String::new());
            Event::Sealed { era, generation, restore, tier, reason, at }
        };
        let (step, timing) = (job_types::Step(1), Default::default());
        let resumed =
            || Event::Resumed { era, generation, step, timing, incident: None, pause: None, at };
        let line = |generation, step, seen| Step { generation, step, seen, ..Step::default() };
        let find = |events: &[Event], gaps| rollback(events.iter(), &[line(1, 7, 50)], gaps);
        assert_eq!(find(&[resumed(), sealed(7, "live")], true), None);
        assert!(find(&[sealed(5, "checkpoint")], false).unwrap().contains("from step 7 to 5"));
        let reloaded = [resumed(), sealed(7, "checkpoint")];
        assert!(find(&reloaded, false).is_none() && find(&reloaded, true).is_some());
        assert_eq!(
            find(&[resumed(), Event::JobStopped { at }, sealed(7, "checkpoint")], true),
            None
        );
        let again = rollback([].iter(), &[line(1, 7, 50), line(2, 6, 150)], true);
        assert_eq!(again.unwrap(), "step 6 was computed again after step 7");
    }
}
