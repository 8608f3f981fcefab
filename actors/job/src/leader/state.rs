//! The fields of `Leader`. The other files of this folder add its methods.

use std::{collections::BTreeSet, time::Duration};

use job_types::{Era, Generation, NodeId, Step};
use settings::Config;

use super::{Moment, leases::Rounds, news::Awaited};
use crate::{planner::view::View, trust::Reputation};

/// The leader's unreplicated state, which a new leader rebuilds from heartbeats.
#[derive(Debug)]
pub struct Leader {
    pub(crate) view: View,
    pub(super) rounds: Rounds,
    /// This leader's own lease has expired, so other nodes are not to blame if theirs have too.
    pub(super) lease_expired: bool,
    /// A proposal is under way: its outcome decides what comes next.
    pub(super) proposing: bool,
    /// A membership change of the control group is under way.
    pub(super) changing: bool,
    /// Uncommitted saves whose assembly was requested. Several generations may save the same step.
    pub(super) assembled: BTreeSet<(Step, Era, Generation)>,
    /// Failed saves whose deletion was requested.
    pub(super) discarded: BTreeSet<(Step, Era, Generation)>,
    pub(super) newest_step: Step,
    /// The newest generation at the time of the latest decision.
    pub(super) planned: Generation,
    /// The nodes of the newest generation.
    pub(super) mesh: Vec<NodeId>,
    pub(super) awaited: Awaited,
    pub(super) reputation: Reputation,
    /// The generation and the view's `quiet_since` that [`Self::notes`] last described.
    pub(super) noted: Option<(Generation, Duration)>,
    pub(super) has_hinted: bool,
}

impl Leader {
    /// Creates the state of the node `me`, which has just been elected.
    #[must_use]
    pub fn new(me: NodeId, settings: Config, at: Moment) -> Self {
        Self {
            view: View::new(me, settings, at),
            rounds: Rounds::new(at.now),
            lease_expired: true,
            proposing: false,
            changing: false,
            assembled: BTreeSet::new(),
            discarded: BTreeSet::new(),
            newest_step: Step(0),
            planned: Generation(0),
            mesh: Vec::new(),
            awaited: Awaited::default(),
            reputation: Reputation::default(),
            noted: None,
            has_hinted: false,
        }
    }

    /// What the leader has heard so far.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }
}
