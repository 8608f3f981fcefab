//! The circumstances in which a world may lose steps, and how often each may occur.
//!
//! Each rests on what the world did to the job, never on what the job says. A run counts the worlds
//! in which each applied, so that no excuse can quietly come to cover most of them.

use std::collections::BTreeMap;

/// Smaller runs say too little about shares, and their seeds are often chosen for a rare case.
const FEWEST_WORLDS: usize = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Excuse {
    /// STORE-2, STORE-5: the job was restarted with other keys, so the old state is of no use.
    Reconfigured,
    /// STORE-2: a node left under a notice, and no step or restore had followed the latest
    /// partition. It could not know whether the others had trained on.
    CutOff,
    /// STORE-2: another machine was taken during this node's notice, which is a failure too.
    OverlappingNotices,
    /// STORE-2: during the node's notice, or in the 3 s before it left, no node that could write
    /// held the state or could be sent it.
    NoWriter,
    /// STORE-2: in that time, a machine died or the network was partitioned.
    RecentFault,
    /// STORE-2: all ranks had died, so the standbys could not know that they held the newest state.
    NoRankLeft,
    /// STORE-5: a new group trained while the nodes with the newer state were cut off or paused,
    /// or could not write, or just after that.
    BothGroupsTrained,
    /// STORE-5: a node with the newer state exited while a new group was idle. STORE-2 and STOP-3
    /// judge that exit.
    HolderExited,
    /// STOP-3: neither a handover nor a save could have ended before the deadline. Many of these
    /// worlds are hopeless on purpose: they have no memory, or saves of minutes.
    NoTimeOrRoom,
    /// STOP-3: there was a way to keep the state, until more nodes got a notice.
    FurtherNotice,
    /// STOP-3: the last copies of a shard vanished without a notice, as in 15% of STORE-5's worlds.
    NoNotice,
}

impl Excuse {
    /// The largest percentage of a run's worlds in which it may apply.
    fn limit(self) -> f64 {
        match self {
            Self::Reconfigured => 8.0,
            Self::CutOff => 1.0,
            Self::OverlappingNotices => 1.0,
            Self::NoWriter => 4.0,
            Self::RecentFault => 3.0,
            Self::NoRankLeft => 1.0,
            Self::BothGroupsTrained => 8.0,
            Self::HolderExited => 1.0,
            Self::NoTimeOrRoom => 25.0,
            Self::FurtherNotice => 8.0,
            Self::NoNotice => 18.0,
        }
    }
}

/// Prints in how many of a run's `worlds` each excuse applied, and returns those above their limit.
pub(crate) fn too_frequent(applied: &[Excuse], worlds: usize) -> Vec<Excuse> {
    let mut counts: BTreeMap<Excuse, usize> = BTreeMap::new();
    for excuse in applied {
        *counts.entry(*excuse).or_default() += 1;
    }
    let mut above = Vec::new();
    for (excuse, count) in counts {
        let share = 100.0 * count as f64 / worlds as f64;
        let limit = excuse.limit();
        eprintln!("excuse {excuse:?}: {count} of {worlds} worlds, {share:.2}% (limit {limit}%)");
        if worlds >= FEWEST_WORLDS && share > limit {
            above.push(excuse);
        }
    }
    above
}

#[test]
fn a_large_run_fails_if_an_excuse_exceeds_its_share() {
    let allowed = (Excuse::NoWriter.limit() * 10.0) as usize;
    let applied = |count| vec![Excuse::NoWriter; count];
    assert_eq!(too_frequent(&applied(allowed), 1000), []);
    assert_eq!(too_frequent(&applied(allowed + 1), 1000), [Excuse::NoWriter]);
    assert_eq!(too_frequent(&applied(10), 10), []);
}
