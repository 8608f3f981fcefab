//! What a node records for people and machines: the committed events and the
//! steps of its ranks as JSON lines, each with the node's own clock, and where
//! the process stands, for its log.

mod background;
mod history;
mod rotation;
pub mod stacks;

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::Path,
};

use appender::{Appender, LogFile};
use job::{
    failure::FailureKind,
    incident::LastStep,
    plan::Timestamp,
    report::Progress,
    vocabulary::{Broken, Event},
};
use job_types::{Era, NodeId, Step};
use serde::Serialize;

use crate::clock;

pub use background::worker_log;
pub use history::{HISTORY_FILE, read_history};
pub(crate) use history::{MAX_HISTORY_BYTES, write_history};
pub use rotation::LogReader;

/// The node's record files.
#[derive(Debug)]
pub struct Recorder {
    node: NodeId,
    events: Appender,
    metrics: Appender,
    newest: Step,
    recalled: Option<LastStep>,
}

#[derive(Serialize)]
struct EventLine<'a> {
    /// The era of the replicated log, and the place in it.
    log: u32,
    index: u64,
    /// Microseconds since the Unix epoch when this node applied it.
    seen: u64,
    /// That node. Events have a `node` of their own, the one they are about.
    seen_by: &'a NodeId,
    #[serde(flatten)]
    event: &'a Event,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure_kind: Option<FailureKind>,
}

#[derive(Serialize)]
struct StepLine<'a> {
    seen: u64,
    node: &'a NodeId,
    rank: u32,
    #[serde(flatten)]
    progress: &'a Progress,
    tokens_per_s: f64,
    #[serde(flatten)]
    in_job: Option<InJob>,
}

#[derive(Serialize)]
struct InJob {
    era: Era,
    /// On the job's clock.
    at: Timestamp,
    tokens_seen: Option<u64>,
}

#[derive(Serialize)]
struct TurnedAway {
    port: &'static str,
    #[serde(flatten)]
    counts: BTreeMap<&'static str, u64>,
}

#[derive(Serialize)]
struct ObservedLine<'a, T> {
    seen: u64,
    node: &'a NodeId,
    kind: &'static str,
    #[serde(flatten)]
    what: &'a T,
}

#[derive(Serialize)]
struct StacksLine {
    seen: u64,
    kind: &'static str,
    #[serde(flatten)]
    stacks: stacks::Stacks,
}

const TURNED_AWAY: &str = "turned_away";

/// The kind of a record of [`Recorder::broke`].
pub const COLLECTIVE_BROKE: &str = "collective_broke";

impl Recorder {
    /// Opens or continues the files `events.jsonl` and `metrics.jsonl`.
    ///
    /// # Errors
    /// Names the file.
    pub fn open(folder: &Path, node: NodeId) -> io::Result<Self> {
        for path in [EVENTS, METRICS].map(|name| folder.join(name)) {
            LogFile::text(&path).open().map_err(|error| {
                io::Error::new(error.kind(), format!("cannot open {}: {error}", path.display()))
            })?;
        }
        Self::configured(folder, node, None)
    }

    /// [`Self::open`], with logs that rotate at `rotate_mib`.
    /// The files need not be writable yet.
    pub(crate) fn configured(
        folder: &Path,
        node: NodeId,
        rotate_mib: Option<u64>,
    ) -> io::Result<Self> {
        let max_bytes = rotate_mib.map_or(u64::MAX, |mib| mib << 20);
        let open = |name, gap| {
            let path = folder.join(name);
            Appender::file(&path, rotation::LogWriter::new(&path, max_bytes), gap)
        };
        let recalled = last_step(folder);
        Ok(Self {
            node,
            events: open(EVENTS, Some(appender::gap_line as fn(u64) -> Vec<u8>))?,
            newest: recalled.map_or(Step(0), |last| last.step),
            recalled,
            // Readers expect a step in every line. The step numbers show a gap.
            metrics: open(METRICS, None)?,
        })
    }

    /// The newest step in the records, of whichever process start.
    #[must_use]
    pub fn newest(&self) -> Step {
        self.newest
    }

    /// The last step in the records when they were opened.
    pub(crate) fn recalled(&self) -> Option<LastStep> {
        self.recalled
    }

    /// Records a committed event.
    pub(crate) fn committed(
        &mut self,
        era: Era,
        index: u64,
        event: &Event,
        failure_kind: Option<FailureKind>,
    ) {
        let (log, seen_by) = (era.0, &self.node);
        let line =
            EventLine { log, index, seen: clock::timestamp().0, seen_by, event, failure_kind };
        write(&self.events, &line);
    }

    /// Records who was turned away at one of this node's ports so far, by reason
    /// (SEC-1). It is this node's own observation and no fact of the group.
    pub fn turned_away(&mut self, port: &'static str, counts: &[(&'static str, u64)]) {
        let counts = counts.iter().copied().collect();
        self.observed(TURNED_AWAY, &TurnedAway { port, counts });
    }

    /// Records how a rank on this node saw a generation's collectives end. Other ranks
    /// saw it in their way.
    pub fn broke(&mut self, broken: &Broken) {
        self.observed(COLLECTIVE_BROKE, broken);
    }

    /// Records an observation of this node.
    pub(crate) fn observed(&mut self, kind: &'static str, what: &impl Serialize) {
        let (seen, node) = (clock::timestamp().0, &self.node);
        write(&self.events, &ObservedLine { seen, node, kind, what });
    }

    pub(crate) fn stacks(&mut self, mut stacks: stacks::Stacks) {
        stacks.node = Some(self.node.clone());
        write(&self.events, &StacksLine { seen: clock::timestamp().0, kind: stacks::KIND, stacks });
    }

    /// Records a step of a rank on this node.
    pub fn step(&mut self, rank: u32, progress: &Progress) {
        self.write_step(rank, progress, None);
    }

    /// [`Self::step`], with the step's place in the job's history.
    pub(crate) fn step_in(&mut self, era: Era, rank: u32, progress: &Progress, last: LastStep) {
        let in_job = InJob { era, at: last.at, tokens_seen: last.tokens_seen };
        self.write_step(rank, progress, Some(in_job));
    }

    fn write_step(&mut self, rank: u32, progress: &Progress, in_job: Option<InJob>) {
        self.newest = self.newest.max(progress.step);
        let tokens_per_s = tokens_per_s(progress);
        let seen = clock::timestamp().0;
        write(
            &self.metrics,
            &StepLine { seen, node: &self.node, rank, progress, tokens_per_s, in_job },
        );
    }
}

/// Of all ranks together, in this step.
#[must_use]
pub fn tokens_per_s(progress: &Progress) -> f64 {
    progress.tokens as f64 / (progress.micros.max(1) as f64 / 1e6)
}

const EVENTS: &str = "events.jsonl";
const METRICS: &str = "metrics.jsonl";

/// The last whole line of a node's metrics log.
pub(crate) fn last_step(folder: &Path) -> Option<LastStep> {
    let step = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).ok()?;
        let at = Timestamp(line["at"].as_u64().or(line["seen"].as_u64()).unwrap_or(0));
        Some(LastStep::new(at, Step(line["step"].as_u64()?), line["tokens_seen"].as_u64()))
    };
    let last = |path: &Path| tail(path).ok()?.lines().rev().take(LAST_LINES).find_map(step);
    let metrics = folder.join(METRICS);
    last(&metrics).or_else(|| last(&rotation::segments(&metrics).ok()?.pop_last()?.1))
}

/// A crash may have torn the very last one.
const LAST_LINES: usize = 8;

fn tail(path: &Path) -> io::Result<String> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(16 << 10)))?;
    file.take(32 << 10).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn write(file: &Appender, line: &impl Serialize) {
    match serde_json::to_string(line) {
        Ok(line) => file.append((line + "\n").as_bytes()),
        Err(error) => tracing::warn!(%error, "an event could not be recorded"),
    }
}

#[cfg(test)]
mod tests {
    use job_types::Incarnation;

    use super::*;

    #[test]
    fn a_record_says_who_saw_it_and_whom_it_is_about() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let name = |name| NodeId::new(name).expect("a good name");
        let mut recorder = Recorder::open(folder.path(), name("n1")).expect("a writable folder");
        let (incarnation, at) = (Incarnation(2), Timestamp(3));
        recorder.committed(
            Era(0),
            7,
            &Event::NodeLeaving { node: name("n2"), incarnation, at },
            None,
        );
        drop(recorder);
        let line = std::fs::read_to_string(folder.path().join("events.jsonl")).expect("a record");
        assert_eq!(line.matches("\"node\":").count(), 1, "{line}");
        let line: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!((&line["seen_by"], &line["node"]), (&"n1".into(), &"n2".into()));
    }
}
