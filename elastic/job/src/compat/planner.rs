//! The planner's frozen public API, which converts to the internal (`live`) types and back.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

#[cfg(doc)]
use super::leader::Leader;
use super::{command::Command, ext::AnyCommand, legacy, released};
use crate::{
    NodeId, Step,
    leader::Moment,
    plan::Timestamp,
    planner::{self, Effect, Limits, view},
    report::NodeReport,
    state::JobState,
    trust::Trust,
    unstable::{self as live, JobSettings},
};

/// The leader's unreplicated knowledge, which it rebuilds from heartbeats.
#[derive(Clone, Debug)]
pub struct View {
    /// The leader's own node.
    pub me: NodeId,
    /// Newest report of each node and when it arrived.
    pub heard: BTreeMap<NodeId, Heard>,
    /// When this node became the leader.
    pub leader_since: Duration,
    /// When the leader first saw the newest plan, or last restarted its seal timeout.
    pub planned_since: Duration,
    /// When the set of ready workers last changed.
    pub quiet_since: Duration,
    /// When a node was last evicted, refused or admitted.
    pub evicted_at: Duration,
    /// When a rank first reported a broken connection in the newest generation.
    pub accused_since: Option<Duration>,
    /// The distrusted nodes, whose links or departures kept ending generations (LS-2).
    pub trust: BTreeMap<NodeId, Trust>,
    /// When the leader last heard of a new step.
    pub last_step: Timestamp,
    /// What verifying a checkpoint found.
    pub verified: BTreeMap<Step, Result<(), String>>,
    /// Raft ids with a vote in the control group; none while that is not known.
    pub voters: Option<BTreeSet<u64>>,
    /// The leader's own tick came late: it accuses nobody (LS-2).
    pub late: bool,
    /// Now, on a clock that counts suspended time.
    pub now: Duration,
    /// The current time, for timestamps in the job's history.
    pub clock: Timestamp,
}

/// A report and when it arrived.
#[derive(Clone, Debug)]
pub struct Heard {
    /// The report.
    pub report: NodeReport,
    /// When it arrived.
    pub at: Duration,
}

impl View {
    pub(super) fn from_live(live: &live::View) -> Self {
        let heard = live.heard.iter().map(|(name, heard)| {
            (name.clone(), Heard { report: heard.report().clone(), at: heard.at })
        });
        Self {
            me: live.me.clone(),
            heard: heard.collect(),
            leader_since: live.leader_since,
            planned_since: live.planned_since,
            quiet_since: live.quiet_since,
            evicted_at: live.evicted_at,
            accused_since: live.accused_since,
            trust: live.trust.clone(),
            last_step: live.last_step,
            verified: live.verified.clone(),
            voters: live.voters.clone(),
            late: live.late,
            now: live.now,
            clock: live.clock,
        }
    }

    pub(crate) fn to_live(&self, state: &live::JobState) -> live::View {
        let heard = self.heard.iter().map(|(name, heard)| {
            let heartbeat = legacy::heartbeat(/* sent_micros */ 0, heard.report.clone());
            (name.clone(), view::Heard::new(heartbeat, heard.at))
        });
        let settings = JobSettings::parse(&state.spec.config);
        let at = Moment { now: self.now, clock: self.clock };
        live::View {
            heard: heard.collect(),
            leader_since: self.leader_since,
            planned_since: self.planned_since,
            quiet_since: self.quiet_since,
            evicted_at: self.evicted_at,
            accused_since: self.accused_since,
            trust: self.trust.clone(),
            last_step: self.last_step,
            verified: self.verified.clone(),
            voters: self.voters.clone(),
            late: self.late,
            ..live::View::new(self.me.clone(), settings, at)
        }
    }
}

/// What to do now, and what the job is waiting for.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// To be proposed together, in order.
    pub commands: Vec<Command>,
    /// Checkpoint operations for the caller to perform.
    pub effects: Vec<Effect>,
    /// For people: what the job waits for.
    pub waiting: Option<String>,
}

/// A [`Decision`] that can hold the commands of [`crate::ext`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct DecisionExt {
    /// To be proposed together, in order.
    pub commands: Vec<AnyCommand>,
    /// Checkpoint operations for the caller to perform.
    pub effects: Vec<Effect>,
    /// For people: what the job waits for.
    pub waiting: Option<String>,
}

impl From<Vec<Command>> for Decision {
    fn from(commands: Vec<Command>) -> Self {
        Self { commands, ..Self::default() }
    }
}

impl<C: Into<AnyCommand>> From<Vec<C>> for DecisionExt {
    fn from(commands: Vec<C>) -> Self {
        Self { commands: commands.into_iter().map(Into::into).collect(), ..Self::default() }
    }
}

/// Decides what the leader does next. `entropy` becomes the connection key of a new plan.
///
/// Unlike [`Leader::decide_any`], it sees no health or failure kinds, and drops `ext` commands.
#[must_use]
pub fn decide(state: &JobState, view: &View, limits: &Limits, entropy: [u8; 32]) -> Decision {
    let state = &state.to_live();
    let live::Decision { commands, effects, waiting } =
        planner::next_decision(state, &view.to_live(state), limits, entropy);
    Decision { commands: released(commands), effects, waiting }
}
