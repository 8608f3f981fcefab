//! An era that has trained no step adopts a newer training state, if nodes from an earlier era
//! still hold one in memory and *offer* it in their heartbeats (STORE-5).

use crate::{
    era::empty_plan,
    plan::Plan,
    planner::{sealing, view::View},
    state::{JobState, Node},
    vocabulary::Command,
};

/// Adopts the newest offer, if there is one. An empty plan stops the era's own ranks. The next plan
/// then waits for the holders of the adopted state, as the first plan of an era does.
pub(super) fn decide(state: &JobState, view: &View) -> Option<Vec<Command>> {
    // A node that has missed a plan may offer a state that the job has since given up.
    let heartbeats = view.heartbeats().filter(|(_, beat)| beat.generation == state.generation());
    let offers = heartbeats.filter_map(|(name, beat)| {
        let is_member = |node: &Node| node.is_live() && node.boot == beat.boot;
        let offer = beat.offer.as_deref()?;
        is_member(state.nodes.get(name)?).then_some(offer)
    });
    // SDC-1: a rank may have missed the result of the check that this era has rolled back for.
    let offers = offers.filter(|offer| offer.last_seal() > view.failed_check);
    let offer = offers.filter(|offer| state.gives_way_to(offer)).max_by_key(|offer| offer.step)?;
    // The ranks may have reported a first step that the state does not show yet.
    if let Some(Command::Resume { step, .. }) = sealing::resumed(state, view).first()
        && *step > state.committed
    {
        return None;
    }
    let plan = Plan {
        generation: state.generation().next(),
        reason: format!("nodes that hold step {} have returned", offer.step),
        is_excused: true,
        reached: offer.step,
        ..empty_plan(state.era, view.clock)
    };
    Some(vec![Command::Adopt(offer.clone()), Command::Plan(plan)])
}
