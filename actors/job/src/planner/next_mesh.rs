//! What a new generation would be for, and which ranks it would have. `cause` says if one begins.

use crate::{
    plan::{Member, Purpose},
    planner::{
        Limits,
        evacuation::{self, Move},
        exclusion, handover, idle, memory,
        pool::{Exclusion, can_save, can_train},
        savers,
        view::View,
        writers,
    },
    state::{JobState, Phase},
};

/// What a new generation would be, if one began now.
pub(super) struct NextMesh {
    pub(super) purpose: Purpose,
    pub(super) ranks: Vec<Member>,
    /// Whether the ranks are enough for the purpose.
    pub(super) enough: bool,
    /// The nodes that are kept out of a mesh that trains.
    pub(super) exclusions: Vec<Exclusion>,
    /// It only copies the shards of non-writers to the other ranks, which then save (STORE-2).
    pub(super) precedes_save: bool,
    /// What it does for the state of leaving nodes (STOP-3).
    pub(super) evacuation: Option<Move>,
}

impl NextMesh {
    fn new(purpose: Purpose, ranks: Vec<Member>, enough: bool) -> Self {
        Self {
            purpose,
            ranks,
            enough,
            exclusions: Vec::new(),
            precedes_save: false,
            evacuation: None,
        }
    }

    pub(super) fn can_train(&self) -> bool {
        self.purpose == Purpose::Train && self.enough && !self.precedes_save
    }
}

pub(super) fn next_mesh(state: &JobState, view: &View, limits: &Limits) -> NextMesh {
    if let Some((action, ranks)) = evacuation::next_move(state, view, limits) {
        let enough = !ranks.is_empty();
        let trains = action == Move::KeepOldShards
            && can_train(state, view, &ranks)
            && (state.non_writers().is_empty() || writers::has_memory(state, view, &ranks));
        let purpose = if trains { Purpose::Train } else { Purpose::SaveAndStop };
        return NextMesh { evacuation: Some(action), ..NextMesh::new(purpose, ranks, enough) };
    }
    let save = |ranks: Vec<Member>, enough| {
        let precedes_save = enough && writers::hand_over_first(state, view, &ranks);
        let purpose = if precedes_save { Purpose::Train } else { Purpose::SaveAndStop };
        NextMesh { precedes_save, ..NextMesh::new(purpose, ranks, enough) }
    };
    if state.phase == Phase::Stopping {
        let savers = savers::savers(state, view);
        let enough =
            can_train(state, view, &savers) || (!savers.is_empty() && can_save(state, view));
        return save(savers, enough);
    }
    let pool = exclusion::fastest(state, view);
    let mut ranks = pool.ranks(state, view).to_vec();
    let mut enough = can_train(state, view, &ranks);
    let lacks_memory = memory::awaits_save(state, view, &pool);
    if (enough || !state.spec.checkpoints)
        && !lacks_memory
        && let Some(with_leavers) = handover::ranks(state, view, &ranks)
    {
        enough |= can_train(state, view, &with_leavers);
        ranks = with_leavers;
    } else if handover::needs_save(state, view, if enough { &ranks } else { &[] })
        || lacks_memory
        || (enough && writers_save_alone(state, view, &ranks))
        || (!enough && idle::saves_while_waiting(state, view, limits))
        || (!enough && writers::is_intact_handover(state, view))
    {
        let savers = savers::savers(state, view);
        if !savers.is_empty() {
            return save(savers, true);
        }
    }
    NextMesh { exclusions: pool.exclusions, ..NextMesh::new(Purpose::Train, ranks, enough) }
}

/// STORE-4: whether the writers among `ranks` save a checkpoint without the others, or are doing so.
fn writers_save_alone(state: &JobState, view: &View, ranks: &[Member]) -> bool {
    writers::owe_checkpoint(state, view, ranks)
        && writers::are_ready_to_save(state, view, &savers::savers(state, view))
}
