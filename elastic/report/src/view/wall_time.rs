//! Splits a job's wall time into kinds, such as "productive" or "restore" (OBS-1), and attributes
//! lost time to incidents (changes of the mesh). The job's own measurements in its [`History`] come
//! first. Later time, open incidents and those of older releases are estimated from the logs.

use std::collections::{BTreeMap, BTreeSet};

use job::{
    incident::{self, History, Pause},
    reforming::LOST_QUORUM,
    stored::without_layout,
    vocabulary::Event,
};
use serde::Serialize;

use super::MAX_ROWS;
use crate::journal::Step;

type MicrosByKind = BTreeMap<&'static str, u64>;

#[derive(Debug, Default, Serialize)]
pub(super) struct WallTime<'a> {
    start: u64,
    /// Time is accounted for up to here.
    end: u64,
    accounting: MicrosByKind,
    incidents: Vec<Incident<'a>>,
    incident_count: usize,
    /// The sum of `accounting`. It exceeds `end - start` if the logs do not cover the whole job.
    wall_time: u64,
    #[serde(skip)]
    pub(super) history: Option<&'a History>,
    /// The part of `accounting` that `history` does not cover.
    #[serde(skip)]
    since_history: MicrosByKind,
    /// The incidents that the job has measured, by when they were noticed.
    #[serde(skip)]
    measured: BTreeMap<u64, Incident<'a>>,
    #[serde(skip)]
    doing: Doing,
    #[serde(skip)]
    ranks: usize,
    #[serde(skip)]
    step: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Doing {
    #[default]
    Starting,
    /// `logged` is set if the available logs contain the steps.
    Training {
        logged: bool,
    },
    Recovering(&'static str),
    Stopped,
}

#[derive(Debug, Default, Serialize)]
struct Incident<'a> {
    start: u64,
    end: u64,
    causes: Vec<String>,
    /// Whether the first cause is a quorum loss that was only inferred from the logs.
    #[serde(skip)]
    is_cause_assumed: bool,
    failure: bool,
    /// The number of ranks before and after.
    ranks: (usize, usize),
    tier: &'a str,
    step: u64,
    steps_redone: u64,
    steps_redone_is_lower_bound: bool,
    phases: MicrosByKind,
}

impl<'a> Incident<'a> {
    /// Converts an incident that the job has measured. If it is still open, it ends at `until`.
    fn measured(incident: &'a incident::Incident, pause: Pause, until: u64) -> Self {
        let resumed = incident.resumed.map(|at| at.0.saturating_sub(incident.timing.step_micros));
        let start = resumed.unwrap_or(until).saturating_sub(pause.micros());
        let restore = incident.restore.unwrap_or(incident.committed);
        Self {
            start,
            end: start.saturating_add(pause.micros()),
            causes: vec![without_layout(&incident.cause)],
            is_cause_assumed: false,
            failure: incident.failure,
            ranks: (incident.mesh_before.len(), incident.mesh_after.len()),
            tier: &incident.tier,
            step: restore.0.saturating_add(incident.steps_redone),
            steps_redone: incident.steps_redone,
            steps_redone_is_lower_bound: pause.steps_redone_is_lower_bound,
            phases: pause.phases.kinds().into_iter().filter(|(_, micros)| *micros > 0).collect(),
        }
    }
}

impl<'a> WallTime<'a> {
    /// The time of the latest line in the logs.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn event(&mut self, event: &'a Event) {
        match event {
            Event::NodeAdmitted { at, .. } | Event::JobStarted { at }
                if matches!(self.doing, Doing::Starting | Doing::Stopped) =>
            {
                self.spend_current_kind(at.0);
                self.doing = Doing::Starting;
            }
            Event::Planned { mesh, reason, failure, noticed, generation, at, .. } => {
                let mut failure = *failure;
                let starts_era = generation.0 == 1;
                if let Doing::Training { logged } = self.doing {
                    if !logged {
                        self.spend_current_kind(noticed.0);
                    }
                    // A new era without a recorded end: the quorum was lost.
                    failure |= starts_era;
                    let (start, ranks, step) = (self.end, (self.ranks, 0), self.step);
                    self.incidents.push(Incident { start, ranks, step, ..Incident::default() });
                    self.doing = Doing::Recovering("agree");
                    match failure {
                        true if starts_era || (noticed.0 <= start && noticed < at) => {
                            self.spend("wait_for_nodes", at.0);
                        }
                        true => self.spend("detect", noticed.0),
                        false => self.spend("abort", noticed.0),
                    }
                }
                self.spend_current_kind(at.0);
                self.ranks = mesh.len();
                if let Some(incident) = self.open_incident() {
                    if starts_era {
                        incident.is_cause_assumed |= incident.causes.is_empty();
                        incident.causes.push(LOST_QUORUM.to_owned());
                    }
                    incident.causes.push(without_layout(reason));
                    incident.failure |= failure;
                    incident.ranks.1 = mesh.len();
                    let kind = if mesh.is_empty() { "wait_for_nodes" } else { "abort" };
                    self.doing = Doing::Recovering(kind);
                }
            }
            Event::Sealed { restore, tier, at, .. } => {
                self.spend_current_kind(at.0);
                if let Some(incident) = self.open_incident() {
                    incident.tier = tier;
                    incident.steps_redone = incident.step.saturating_sub(restore.0);
                    incident.steps_redone_is_lower_bound = incident.failure && tier != "live";
                    self.doing = Doing::Recovering("restore");
                }
            }
            Event::Resumed { timing, incident, pause, step, at, .. } => {
                if let (Some(incident), Some(pause)) = (incident, pause) {
                    let measured = Incident::measured(incident, *pause, at.0);
                    self.measured.insert(incident.noticed.0, measured);
                }
                if !matches!(self.doing, Doing::Training { .. }) {
                    self.spend_current_kind(at.0.saturating_sub(timing.step_micros));
                    (self.doing, self.step) = (Doing::Training { logged: false }, step.0);
                }
                // Only now is it known how much of the restore went into connecting.
                if let (Some(last), Some(incident)) = (self.incidents.last_mut(), incident) {
                    // The logs cannot tell a lost quorum from a crash of all nodes.
                    if let Some(cause) = last.causes.first_mut()
                        && std::mem::take(&mut last.is_cause_assumed)
                    {
                        *cause = without_layout(&incident.cause);
                    }
                    let restore = last.phases.get("restore").copied().unwrap_or(0);
                    let rebuild = timing.rebuild_micros.min(restore);
                    for kinds in [&mut last.phases, &mut self.accounting] {
                        *kinds.entry("restore").or_default() -= rebuild;
                        *kinds.entry("rebuild").or_default() += rebuild;
                    }
                }
            }
            Event::JobStopped { at }
            | Event::JobFinished { at, .. }
            | Event::JobFailed { at, .. } => {
                self.spend_current_kind(at.0);
                self.doing = Doing::Stopped;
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
            | Event::LayoutChosen { .. }
            | Event::NodePreempted { .. }
            | Event::NodeLeaving { .. }
            | Event::CheckpointCommitted { .. }
            | Event::CheckpointRetired { .. }
            | Event::CheckpointDistrusted { .. }
            | Event::JobStopping { .. }
            | Event::JobStarted { .. }
            | Event::LossExploded { .. }
            | Event::LossRecovered { .. } => {}
        }
    }

    /// Accounts for the steps of the latest generation. Steps after `kept` were rolled back.
    /// If a step follows a `saved` one, its time beyond the median counts as a checkpoint stall.
    pub(super) fn steps(&mut self, steps: &[Step], kept: u64, saved: &BTreeSet<u64>) {
        let Some(first) = steps.first() else { return };
        self.spend_current_kind(first.seen.saturating_sub(first.micros));
        self.doing = Doing::Training { logged: true };
        let mut times: Vec<u64> = steps.iter().map(|step| step.micros).collect();
        let median = *times.select_nth_unstable((steps.len() - 1) / 2).1;
        for step in steps {
            if step.step > first.step && saved.contains(&(step.step - 1)) {
                self.spend("checkpoint_stall", step.seen.saturating_sub(median));
            }
            self.spend(if step.step > kept { "redo" } else { "productive" }, step.seen);
            self.step = step.step;
        }
    }

    /// Merges the history into the totals. `now` is the time of a running job's last status, or 0.
    pub(super) fn finish(&mut self, now: u64) {
        let later = self.prefer_measured();
        self.incident_count = self.incidents.len();
        self.incidents.drain(..self.incident_count.saturating_sub(MAX_ROWS));
        if let Some(History { incidents: known, founded, .. }) = self.history {
            self.start = if self.start == 0 { founded.0 } else { self.start.min(founded.0) };
            self.end = self.end.max(known.until().0).max(now);
            self.accounting = std::mem::take(&mut self.since_history);
            for (kind, micros) in known.accounting().kinds().into_iter().filter(|kind| kind.1 > 0) {
                *self.accounting.entry(kind).or_default() += micros;
            }
            let (failures, changes) = known.counts();
            self.incident_count = (failures + changes) as usize + later;
        }
        self.wall_time = self.accounting.values().sum();
    }

    /// Replaces what the logs suggest by the job's own figures. Returns the number of incidents
    /// that began after the history was written.
    fn prefer_measured(&mut self) -> usize {
        // The history of an older release has no figures that the logs lack.
        let history = self.history.filter(|history| history.overview.is_some() || self.end == 0);
        let mut measured = std::mem::take(&mut self.measured);
        if let Some(History { incidents: known, .. }) = history {
            for (incident, pause) in known.with_pauses() {
                let row = Incident::measured(incident, pause, known.until().0);
                measured.entry(incident.noticed.0).or_insert(row);
            }
        }
        // Drop each estimate from the logs that overlaps a measured incident.
        self.incidents.retain(|logged| {
            let latest = measured.range(..=logged.end).next_back();
            latest.is_none_or(|(_, known)| known.end < logged.start)
        });
        let known = self.history.map(|history| &history.incidents);
        let until = known.map_or(0, |known| known.until().0);
        // The history's last incident may have been open, and so start where the history ends.
        let last = known.and_then(|known| known.list().last()).map(|last| last.noticed.0);
        let later = self.incidents.iter().filter(|logged| logged.start >= until).count()
            + measured.keys().filter(|noticed| Some(**noticed) > last).count();
        self.incidents.extend(measured.into_values());
        self.incidents.sort_by_key(|incident| incident.start);
        later
    }

    fn spend_current_kind(&mut self, to: u64) {
        let kind = match self.doing {
            Doing::Starting => "startup",
            Doing::Training { .. } => "productive",
            Doing::Recovering(kind) => kind,
            Doing::Stopped => "stopped",
        };
        self.spend(kind, to);
    }

    /// Charges the time from `self.end` until `to` to `kind`. Clock skew never makes it negative.
    fn spend(&mut self, kind: &'static str, to: u64) {
        if self.start == 0 {
            (self.start, self.end) = (to, to);
        }
        let end = self.end.max(to);
        let spent = end - std::mem::replace(&mut self.end, end);
        *self.accounting.entry(kind).or_default() += spent;
        if let Some(history) = self.history {
            let uncovered = end.saturating_sub(history.incidents.until().0);
            *self.since_history.entry(kind).or_default() += spent.min(uncovered);
        }
        if let Some(incident) = self.open_incident() {
            *incident.phases.entry(kind).or_default() += spent;
            incident.end = end;
        }
    }

    fn open_incident(&mut self) -> Option<&mut Incident<'a>> {
        self.incidents.last_mut().filter(|_| matches!(self.doing, Doing::Recovering(_)))
    }
}
