//! The public wrapper of the internal [`Timeline`]. It is the only part of the frozen public
//! `JobState` with private fields, so it also carries that state's newer fields ([`StateExt`]).

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::state_ext::StateExt;
use crate::{
    Step,
    explosion::Rise,
    hosts::Hosts,
    incident::{Accounting, Doing, History, Incident, LastStep, Totals, timeline::Timeline},
    overview::Overview,
    plan::Timestamp,
    storage::StorageError,
    unstable::{JobState, Standby},
};

/// The incidents of a job and its accounting.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(remote = "Self", transparent)]
pub struct Incidents {
    timeline: Timeline,
    /// Its `totals` equal the timeline's.
    #[serde(skip)]
    ext: StateExt,
}

impl Incidents {
    /// Oldest first.
    #[must_use]
    pub fn list(&self) -> &[Arc<Incident>] {
        self.timeline.list()
    }

    /// The number of old incidents that were dropped from [`Self::list`].
    #[must_use]
    pub fn forgotten(&self) -> u64 {
        self.timeline.forgotten
    }

    /// The numbers of failures and of other incidents in the whole job, forgotten ones included.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        self.timeline.counts()
    }

    /// The accounting up to the last known moment.
    #[must_use]
    pub fn accounting(&self) -> Accounting {
        self.timeline.accounting()
    }

    /// The accounting, with the current activity counted up to `at`.
    #[must_use]
    pub fn accounting_at(&self, at: Timestamp) -> Accounting {
        let mut timeline = self.timeline.clone();
        if timeline.doing != Doing::Ended {
            timeline.end(at);
        }
        timeline.accounting()
    }

    /// The moment up to which time is accounted for.
    #[must_use]
    pub fn until(&self) -> Timestamp {
        self.timeline.until()
    }

    /// The step at which the accounting begins.
    #[must_use]
    pub fn first_step(&self) -> Step {
        self.timeline.first_step()
    }

    /// The latest step that was passed to [`Self::observe`].
    #[must_use]
    pub fn last_step(&self) -> Option<LastStep> {
        self.timeline.last_step()
    }

    /// Starts the clock, at founding or after a stop.
    pub fn begin(&mut self, at: Timestamp) {
        self.timeline.begin(at);
    }

    /// Stops the clock.
    pub fn end(&mut self, at: Timestamp) {
        self.timeline.end(at);
    }

    /// Records a step and counts the time up to it. Only for a copy of the replicated state.
    pub fn observe(&mut self, last: Option<LastStep>) {
        self.timeline.observe(last);
        self.ext.totals.clone_from(&self.timeline.totals);
    }

    /// Counts a copy's time up to `now`. Without a quorum, that is time spent waiting for nodes.
    pub fn pass_time(&mut self, now: Timestamp, has_quorum: bool) {
        self.timeline.pass_time(now, has_quorum);
    }

    pub(crate) fn of(job: &JobState) -> Self {
        Self { timeline: job.incidents.clone(), ext: StateExt::of(job) }
    }

    /// Moves the fields that a later era inherits from a stored [`History`] into `job`.
    pub(crate) fn pass_on(self, job: &mut JobState) {
        job.incidents = self.timeline;
        job.saved = self.ext.saved;
        job.recovery = self.ext.recovery;
        job.hosts = self.ext.hosts;
    }

    pub(super) fn ext(&self) -> &StateExt {
        &self.ext
    }

    pub(super) fn set_ext(&mut self, ext: StateExt) {
        self.timeline.totals.clone_from(&ext.totals);
        self.ext = ext;
    }
}

impl Timeline {
    /// The timeline within the `incidents` of a stored history or of a public `JobState`.
    #[must_use]
    pub fn of(incidents: &Incidents) -> &Self {
        &incidents.timeline
    }
}

impl Overview {
    /// The overview that was stored with `history`. Earlier releases stored none.
    #[must_use]
    pub fn recorded_in(history: &History) -> Option<&Self> {
        history.incidents.ext.overview.as_deref()
    }
}

/// The JSON of [`Incidents`]: the timeline, and the fields of [`StateExt`] that reports need. The
/// bincode has only the timeline, because its layout is frozen; a snapshot appends the rest.
#[derive(Serialize, Deserialize)]
struct Json {
    #[serde(flatten)]
    timeline: Timeline,
    #[serde(default)]
    totals: Totals,
    saved: Option<(Step, Timestamp)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    recovery: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    storage_error: Option<StorageError>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rise: Option<Rise>,
    #[serde(default, skip_serializing_if = "Hosts::is_empty")]
    hosts: Hosts,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    standbys: Vec<Standby>,
    #[serde(skip_serializing_if = "Option::is_none")]
    overview: Option<Box<Overview>>,
}

impl Serialize for Incidents {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return self.timeline.serialize(serializer);
        }
        let Self { timeline, ext } = self.clone();
        let json = Json {
            timeline,
            totals: ext.totals,
            saved: ext.saved,
            recovery: ext.recovery,
            storage_error: ext.storage_error,
            rise: ext.rise,
            hosts: ext.hosts,
            standbys: ext.standbys,
            overview: ext.overview,
        };
        json.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Incidents {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            let timeline = Timeline::deserialize(deserializer)?;
            return Ok(Self { timeline, ..Self::default() });
        }
        let json = Json::deserialize(deserializer)?;
        let mut incidents = Self { timeline: json.timeline, ..Self::default() };
        incidents.set_ext(StateExt {
            totals: json.totals,
            saved: json.saved,
            recovery: json.recovery,
            storage_error: json.storage_error,
            rise: json.rise,
            hosts: json.hosts,
            standbys: json.standbys,
            overview: json.overview,
            ..StateExt::default()
        });
        Ok(incidents)
    }
}
