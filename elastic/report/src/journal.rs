//! Merges the logs of a job's nodes. Every node logs every event and every rank logs every step,
//! so a few nodes' files tell the whole history.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use actors::{
    agent::folder::record::JobRecord,
    observer::{HISTORY_FILE, LogReader, read_history},
};
use job::{curve::Point, incident::History, overview::Overview, vocabulary::Event};
use serde::Deserialize;

use crate::{About, observations::Observations};

/// The number of nodes whose events are always read. More are read if a generation is missing.
const READERS: usize = 8;

/// The folders of the nodes in a dump folder, by name.
#[must_use]
pub fn node_folders(dump: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dump.join("nodes")).into_iter().flatten().flatten();
    let mut folders: Vec<_> = entries.map(|entry| entry.path()).filter(|p| p.is_dir()).collect();
    folders.sort();
    folders
}

/// The newest copy of the job's history in a dump folder. It may cover more than the logs there.
#[must_use]
pub fn latest_history(dump: &Path) -> Option<History> {
    let mut nodes = node_folders(dump);
    let modified = |node: &PathBuf| node.join(HISTORY_FILE).metadata().ok()?.modified().ok();
    nodes.sort_by_cached_key(|node| Reverse(modified(node)));
    nodes.iter().take(READERS).filter_map(|node| read_history(node)).max_by_key(History::version)
}

/// The committed events of a job, each once.
#[derive(Debug, Default)]
pub struct Events {
    readers: BTreeMap<PathBuf, LogReader>,
    entries: BTreeMap<Position, Vec<Event>>,
    pub(crate) observations: Observations,
}

/// An event's position in the Raft log. Each era has its own log, so `log` is the era.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct Position {
    #[serde(default)]
    log: u32,
    index: u64,
}

impl Events {
    /// Reads the new lines of the log in a node's folder, and returns the events not seen before.
    /// Torn lines and unknown kinds are skipped. Fails if a file cannot be read, and names it.
    pub fn read(&mut self, node: &Path) -> io::Result<Vec<Event>> {
        let mut new = Vec::new();
        let reader = self.readers.entry(node.to_owned());
        reader.or_insert_with(|| LogReader::new(node.join("events.jsonl"))).read(|line| {
            let Ok(position) = serde_json::from_str(line) else {
                return self.observations.read(line);
            };
            // A job that finishes right after a restore has no last loss.
            let line = line.replace("\"loss\":null", "\"loss\":0");
            let Ok(event) = serde_json::from_str::<Event>(&line) else { return };
            let entry = self.entries.entry(position).or_default();
            if !entry.contains(&event) {
                new.push(event.clone());
                entry.push(event);
            }
        })?;
        Ok(new)
    }

    /// Iterates over the events in commit order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.with_eras().map(|(_, event)| event)
    }

    pub(crate) fn with_eras(&self) -> impl DoubleEndedIterator<Item = (u32, &Event)> {
        self.entries.iter().flat_map(|(at, events)| events.iter().map(|event| (at.log, event)))
    }

    /// Whether no era or generation is missing. Eras count from 0, and their generations from 1.
    fn is_complete(&self) -> bool {
        let mut last = (0, 0);
        for (era, event) in self.with_eras() {
            if era == last.0 + 1 && last != (0, 0) {
                last = (era, 0);
            }
            if let Event::Planned { generation, .. } = event {
                last.1 += 1;
                if last != (era, generation.0) {
                    return false;
                }
            }
        }
        last != (0, 0)
    }
}

/// A line of `metrics.jsonl`.
#[derive(Debug, Deserialize)]
pub(crate) struct Step {
    /// When the step ended. `at`, on the job's clock, replaces this host time if it was logged.
    pub(crate) seen: u64,
    at: Option<u64>,
    generation: u64,
    pub(crate) step: u64,
    /// None if it is not finite.
    pub(crate) loss: Option<f32>,
    /// None if it is not finite or not logged. Some trainers log zero instead.
    pub(crate) grad_norm: Option<f32>,
    pub(crate) learning_rate: Option<f32>,
    pub(crate) tokens: u64,
    pub(crate) micros: u64,
    /// Set if this is a point of the record's curve, which covers all steps since the previous one.
    #[serde(skip)]
    pub(crate) sample: Option<Sample>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) peak_loss: Option<f32>,
}

impl From<&Point> for Step {
    fn from(point: &Point) -> Self {
        Self {
            seen: point.at.0,
            at: Some(point.at.0),
            generation: point.generation.0,
            step: point.step.0,
            loss: point.loss,
            grad_norm: point.grad_norm,
            learning_rate: point.learning_rate,
            tokens: point.tokens,
            micros: point.micros,
            sample: Some(Sample { peak_loss: point.peak_loss }),
        }
    }
}

#[derive(Debug)]
struct Metrics {
    reader: LogReader,
    by_generation: BTreeMap<u64, Vec<Step>>,
}

/// What the nodes of a dump folder have logged so far.
#[derive(Debug)]
pub struct Journal {
    /// The dump folder, or `None` if the job's logs are not available.
    dump: Option<PathBuf>,
    /// The last part of `dump`, or of the checkpoint folder.
    pub(crate) folder: Option<String>,
    pub(crate) about: Option<About>,
    pub(crate) events: Events,
    pub(crate) history: Option<History>,
    metrics: BTreeMap<String, Metrics>,
    pub(crate) record: Option<JobRecord>,
    /// What a fine-tuned model has answered to held-out prompts.
    pub answers: Vec<job_types::answers::Answer>,
    /// The status that a node of the running job has reported.
    pub(crate) live: Option<Overview>,
    /// The points of the record's curve.
    pub(crate) recorded_steps: Vec<Step>,
}

impl Journal {
    /// Reads the logs in a dump folder. Fails if a file cannot be read, and names it.
    pub fn read(dump: &Path) -> io::Result<Self> {
        let full = dump.canonicalize().unwrap_or_default();
        let mut journal = Self { dump: Some(dump.to_owned()), ..Self::without_logs(&full) };
        journal.refresh()?;
        Ok(journal)
    }

    /// Reads what was logged since the last read. Fails if a file cannot be read, and names it.
    pub fn refresh(&mut self) -> io::Result<()> {
        let Some(dump) = self.dump.clone() else { return Ok(()) };
        let mut nodes = node_folders(&dump);
        let log = |node: &PathBuf| node.join("events.jsonl").metadata();
        nodes.sort_by_cached_key(|node| Reverse(log(node).and_then(|log| log.modified()).ok()));
        let about = nodes.iter().take(READERS).find_map(|node| About::read(node));
        if let (Some(old), Some(new)) = (&self.about, &about)
            && old.job != new.job
        {
            // `--fresh` started another job here.
            (self.events, self.metrics) = Default::default();
        }
        self.about = about.or(self.about.take());
        let job = self.about.as_ref().map(|about| &about.job);
        self.history = latest_history(&dump).filter(|found| job == Some(&found.job.to_string()));
        if let Some(record) = self.record.take() {
            self.set_record(record);
        }
        // After the most recent logs, the longest ones are the likeliest to fill a gap.
        if let Some(others) = nodes.get_mut(READERS..) {
            others.sort_by_cached_key(|node| Reverse(log(node).map_or(0, |log| log.len())));
        }
        for batch in nodes.chunks(READERS) {
            for node in batch {
                self.events.read(node)?;
            }
            if self.events.is_complete() {
                break;
            }
        }
        // Only nodes that have had rank 0 log validations and storage outages.
        let rank_0_nodes = self.events.iter().filter_map(|event| match event {
            Event::Planned { mesh, .. } => Some(dump.join("nodes").join(mesh.first()?.as_str())),
            _ => None,
        });
        let rank_0_nodes: BTreeSet<_> = rank_0_nodes.collect();
        for node in nodes.iter().filter(|node| rank_0_nodes.contains(*node)) {
            self.events.read(node)?;
        }
        self.open_metrics_of_one_node_per_mesh(&dump, &nodes);
        self.metrics.values_mut().try_for_each(|Metrics { reader, by_generation }| {
            reader.read(|line| {
                let Ok(mut step) = serde_json::from_str::<Step>(line) else { return };
                step.seen = step.at.unwrap_or(step.seen);
                let steps = by_generation.entry(step.generation).or_default();
                if steps.last().is_none_or(|last| last.step != step.step) {
                    steps.push(step);
                }
            })
        })
    }

    fn open_metrics_of_one_node_per_mesh(&mut self, dump: &Path, folders: &[PathBuf]) {
        let local: BTreeSet<&str> =
            folders.iter().filter_map(|folder| folder.file_name()?.to_str()).collect();
        for event in self.events.iter() {
            let Event::Planned { mesh, .. } = event else { continue };
            let mut names = mesh.iter().map(job_types::NodeId::as_str);
            if !names.clone().any(|name| self.metrics.contains_key(name))
                && let Some(name) = names.find(|name| local.contains(name))
            {
                let reader = LogReader::new(dump.join("nodes").join(name).join("metrics.jsonl"));
                self.metrics
                    .insert(name.into(), Metrics { reader, by_generation: BTreeMap::new() });
            }
        }
    }

    /// The steps of a generation in the era that lasted `from`..`to`. Older logs name no era.
    pub(crate) fn steps(&self, generation: u64, (from, to): (u64, u64)) -> &[Step] {
        let logged = self.metrics.values().filter_map(|node| node.by_generation.get(&generation));
        let in_era = logged.filter_map(|steps| {
            let index = |time| steps.partition_point(|step| step.seen < time);
            steps.get(index(from)..index(to))
        });
        in_era.max_by_key(|steps| steps.len()).unwrap_or_default()
    }
}

/// Feeds a [`Journal`] from sources besides logs: the job's record, and a running node's status.
impl Journal {
    /// Creates an empty journal for a job of which only this checkpoint folder is available.
    #[must_use]
    pub fn without_logs(folder: &Path) -> Self {
        Self {
            dump: None,
            folder: folder.file_name().map(|name| name.to_string_lossy().into_owned()),
            about: None,
            answers: Vec::new(),
            events: Events::default(),
            history: None,
            metrics: BTreeMap::new(),
            record: None,
            live: None,
            recorded_steps: Vec::new(),
        }
    }

    /// Whether the journal reads the logs of a dump folder.
    #[must_use]
    pub fn has_logs(&self) -> bool {
        self.dump.is_some()
    }

    /// Whether the logs are those of the job with this record.
    #[must_use]
    pub fn belongs_to(&self, record: &JobRecord) -> bool {
        self.about.as_ref().is_some_and(|about| about.job == record.job.to_string())
    }

    /// Sets the status that a running node has reported, which is newer than any file.
    pub fn set_live(&mut self, overview: Option<Overview>) {
        self.live = overview;
    }

    /// Sets the job's latest record. Drops it if the logs belong to another job.
    pub fn set_record(&mut self, record: JobRecord) {
        if self.dump.is_none() {
            self.about = Some(About::of_record(&record));
            self.history = None;
        }
        if !self.belongs_to(&record) {
            self.record = None;
            self.recorded_steps.clear();
            return;
        }
        let copies = self.history.take().into_iter().chain(record.history.clone());
        self.history = copies.max_by_key(History::version);
        self.recorded_steps = record.curve.points().iter().map(Step::from).collect();
        self.record = Some(record);
    }
}
