//! Whether the group may be formed again without a person's word (LG-3): only
//! when every node is known to see one and the same checkpoint folder, for that
//! is where two halves that both try find out about each other.

use crate::{
    planner::view::View, reforming::Reforming, spec::SELF_MANAGED, state::JobState,
    vocabulary::Command,
};

pub(super) fn decide(state: &JobState, view: &View) -> Vec<Command> {
    wanted(state, view).map(Command::SetReforming).into_iter().collect()
}

fn wanted(state: &JobState, view: &View) -> Option<Reforming> {
    if !state.spec.checkpoints && state.spec.total_steps != SELF_MANAGED {
        return Some(Reforming::off("no checkpoints are saved (checkpoint.enable = false)"));
    }
    let mut known = state.live_nodes().next().is_some();
    for (name, node, heard) in view.live(state) {
        let may_vote =
            view.voters.as_ref().is_none_or(|voters| voters.contains(&node.store.raft_id()));
        // A non-writer starts no era. Once it has no vote, it cannot go on beside a new group.
        if !state.is_writer(name) {
            known &= !may_vote;
            continue;
        }
        match heard.and_then(|heard| heard.heartbeat.shared) {
            Some(true) => {}
            // It gets no vote, and is about to become a non-writer.
            Some(false) if state.spec.checkpoints && !may_vote && view.is_unproven_writer(name) => {
                known = false;
            }
            Some(false) => {
                return Some(Reforming::off(format!(
                    "node {name} does not see the leader's files in its checkpoint folder: mount \
                     the same folder on all nodes (checkpoint.folder)"
                )));
            }
            None => known = false,
        }
    }
    // Whoever has just come changes nothing until it could look.
    known.then(|| match state.non_writers().len() {
        0 => Reforming::on(),
        count => Reforming {
            automatic: true,
            why: format!(
                "only for nodes that can write to the checkpoint folder, and {count} cannot"
            ),
        },
    })
}
