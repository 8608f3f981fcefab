//! Reduces a job's logs to the data that the dashboard and the report show. Times are microseconds
//! since the Unix epoch, and a step's `seen` is its end. The job's record fills gaps in the logs.

mod nodes;
mod recorded;
mod series;
mod wall_time;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use job::{
    overview::{Condition, ResultDigests},
    vocabulary::Event,
};
use job_types::NodeId;
use layouts::mesh::Mesh;
use serde::Serialize;

use crate::{About, Journal, journal::Step, observations::Outage};
use nodes::Nodes;
use series::Series;
use wall_time::WallTime;

/// The most checkpoints, incidents or outages that the page lists. The latest are kept.
const MAX_ROWS: usize = 2000;
/// How many recent steps estimate the time left. They should span saves and validations.
const PACE_STEPS: usize = 1000;

/// Everything that the page shows. Its size does not grow with the number of steps.
#[derive(Debug, Default, Serialize)]
pub struct View<'a> {
    about: Option<&'a About>,
    /// The name of the dump folder.
    folder: Option<&'a str>,
    state: &'static str,
    /// More exact than `state`. `None` while the logs are ahead of the job's record.
    condition: Option<Condition>,
    reason: Option<&'a str>,
    error: Option<&'a str>,
    digests: Option<&'a ResultDigests>,
    answers: &'a [job_types::answers::Answer],
    step: u64,
    loss: Option<f32>,
    validation_loss: Option<f64>,
    time_left: Option<u64>,
    node_hours: Option<f64>,
    /// The restarts with other settings.
    revisions: Vec<&'a str>,
    /// Storage outages, the latest first.
    outages: Vec<&'a Outage>,
    /// How long an unfinished job has been unresponsive, once that exceeds the dashboard's limit.
    silent_for: Option<u64>,
    /// The time of the job's last record, if the job has vanished without recording an end.
    silent_since: Option<u64>,
    /// What a live job is doing instead of steps.
    doing: Option<String>,
    series: Series,
    /// `series` without the steps that were rolled back. None if there are no such steps.
    series_by_step: Option<Series>,
    nodes: Nodes<'a>,
    /// The node of each rank.
    ranks: &'a [NodeId],
    mesh: Option<Mesh>,
    #[serde(flatten)]
    time: WallTime<'a>,
    checkpoints: Vec<Checkpoint<'a>>,
    /// Why the running job cannot save. Its records may be unable to say so.
    pub storage: Option<String>,
    /// The result of `elastic chaos`.
    pub chaos: Option<serde_json::Value>,
}

#[derive(Debug, Serialize)]
struct Checkpoint<'a> {
    step: u64,
    at: u64,
    state: &'static str,
    error: Option<&'a str>,
}

impl Journal {
    /// The data of the page.
    #[must_use]
    pub fn view(&self) -> View<'_> {
        let mut view = View { about: self.about.as_ref(), state: "starting", ..View::default() };
        view.folder = self.folder.as_deref();
        view.time.history = self.history.as_ref();
        let mut era_starts = BTreeMap::new();
        let mut saved = BTreeSet::new();
        let mut restores = Vec::new();
        for (era, event) in self.events.with_eras() {
            match event {
                Event::NodeAdmitted { at, .. } => _ = era_starts.entry(era).or_insert(at.0),
                Event::CheckpointCommitted { step, .. } => _ = saved.insert(step.0),
                Event::Sealed { restore, .. } => restores.push(restore.0),
                _ => {}
            }
        }
        let mut generations: Vec<&[Step]> = Vec::new();
        for (era, event) in self.events.with_eras() {
            view.time.event(event);
            view.nodes.event(era, event);
            view.event(event);
            if let Event::Sealed { generation, .. } = event {
                let from = era_starts.get(&era).copied().unwrap_or(0);
                let to = era_starts.iter().find(|(later, _)| **later > era).map(|(_, at)| *at);
                let steps = self.steps(generation.0, (from, to.unwrap_or(u64::MAX)));
                generations.push(steps);
                // Steps beyond the lowest step that a later generation restored were rolled back.
                let kept = restores[generations.len()..].iter().copied().min();
                view.time.steps(steps, kept.unwrap_or(u64::MAX), &saved);
                if let Some(last) = steps.last() {
                    (view.step, view.loss) = (last.step, last.loss);
                }
            }
        }
        let observed = &self.events.observations;
        let at_end = view.validation_loss.map(|loss| (u64::MAX, Some(loss)));
        let mut steps: Vec<&Step> = generations.iter().copied().flatten().collect();
        self.add_recorded_steps(&mut steps);
        let mut validations = self.recorded_validations(&steps);
        validations
            .extend(observed.validations.iter().map(|(&at, &loss)| (at, loss)).chain(at_end));
        validations.sort_by_key(|(at, _)| *at);
        view.answers = &self.answers;
        view.series = Series::of(&steps, &validations);
        view.series_by_step = Series::without_rolled_back(&steps, &validations);
        view.validation_loss = validations.last().and_then(|(_, loss)| *loss);
        view.outages = observed.outages.values().rev().take(MAX_ROWS).collect();
        view.time_left = generations.last().and_then(|steps| view.time_left(steps));
        let overview = self.overview();
        if let Some(overview) = overview {
            view.apply(overview);
        }
        if let Some(history) = &self.history {
            let end = (!view.is_going()).then_some(history.incidents.until().0);
            view.nodes.fill_from(history, end);
            let revisions = history.incidents.revisions();
            view.revisions = revisions.iter().map(|(_, text)| text.as_str()).collect();
            if self.events.iter().next().is_none() {
                view.ranks = history.incidents.ranks();
            }
        }
        let going = overview.filter(|overview| !overview.condition.has_ended());
        view.time.finish(going.map_or(0, |overview| overview.at.0));
        view.checkpoints.drain(..view.checkpoints.len().saturating_sub(MAX_ROWS));
        view
    }
}

impl<'a> View<'a> {
    /// Whether the records show no end of the job.
    #[must_use]
    pub fn is_going(&self) -> bool {
        !["stopped", "finished", "failed"].contains(&self.state)
    }

    /// Estimates the remaining time from the `steps` of the current generation.
    fn time_left(&self, steps: &[Step]) -> Option<u64> {
        let (first, last) = (steps.get(steps.len().saturating_sub(PACE_STEPS))?, steps.last()?);
        let pace =
            last.seen.checked_sub(first.seen)?.checked_div(last.step.checked_sub(first.step)?)?;
        let left = self.about?.total_steps.checked_sub(last.step)?;
        (self.state == "running").then_some(pace.saturating_mul(left))
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn event(&mut self, event: &'a Event) {
        match event {
            Event::Planned { mesh, shares, .. } => {
                self.state = if mesh.is_empty() { "waiting for nodes" } else { "running" };
                (self.ranks, self.error, self.validation_loss) = (mesh, None, None);
                let dp_degree = shares.len() as u32;
                let width = (mesh.len() as u32).checked_div(dp_degree);
                self.mesh = (self.about.zip(width)).and_then(|(about, width)| {
                    Some(about.parallel.over(about.sharding?, width, dp_degree))
                });
            }
            Event::LayoutChosen { layout, .. } => self.mesh = Some(*layout),
            Event::Sealed { restore, .. } => self.step = restore.0,
            Event::CheckpointCommitted { step, at, .. } => {
                let (step, at) = (step.0, at.0);
                self.checkpoints.push(Checkpoint { step, at, state: "kept", error: None });
            }
            Event::CheckpointRetired { step } => self.mark_checkpoint(step.0, "deleted", None),
            Event::CheckpointDistrusted { step, why } => {
                self.mark_checkpoint(step.0, "rejected", Some(why))
            }
            Event::JobStopped { .. } => self.state = "stopped",
            Event::JobFinished { report, .. } => {
                (self.state, self.step) = ("finished", report.step.0);
                self.validation_loss = report.validation_loss;
            }
            Event::JobFailed { why, .. } => {
                (self.state, self.error) = ("failed", Some(why.as_str()))
            }
            Event::NodeAdmitted { .. }
            | Event::NodeEvicted { .. }
            | Event::DigestsRecorded { .. }
            | Event::NodeRefused { .. }
            | Event::NodeTolerated { .. }
            | Event::ReformingSet(_)
            | Event::TokenAdded { .. }
            | Event::TokenRevoked { .. }
            | Event::NodeHeldBack { .. }
            | Event::NodeExcluded { .. }
            | Event::NodeReadmitted { .. }
            | Event::NodePreempted { .. }
            | Event::NodeLeaving { .. }
            | Event::Resumed { .. }
            | Event::JobStopping { .. }
            | Event::JobStarted { .. }
            | Event::LossExploded { .. }
            | Event::LossRecovered { .. } => {}
        }
    }

    fn mark_checkpoint(&mut self, step: u64, state: &'static str, error: Option<&'a String>) {
        if let Some(checkpoint) = self.checkpoints.iter_mut().rfind(|saved| saved.step == step) {
            (checkpoint.state, checkpoint.error) = (state, error.map(String::as_str));
        }
    }
}

/// Adds what only a live dashboard knows: how long the job has been silent, or what it is doing.
pub fn set_liveness(view: &mut View, silent_for: Option<Duration>, doing: Option<String>) {
    if view.is_going() {
        view.silent_for = silent_for.map(|time| time.as_secs() * 1_000_000);
        view.doing = if silent_for.is_none() { doing } else { None };
        view.time_left.take_if(|_| silent_for.is_some());
    }
}
