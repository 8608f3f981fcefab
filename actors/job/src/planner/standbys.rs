//! Explains for `elastic status` and the console why each active node without a rank stands by.

use std::collections::BTreeSet;

use job_types::NodeId;

use crate::{
    planner::{
        exclusion, growth, layout,
        pool::{self, Pool},
        ranks::{is_leaving, workers_of_plan},
        view::View,
    },
    state::{JobState, Standby, Standing},
};

/// The list is empty while the job has no mesh: the status then says what the job waits for.
pub(crate) fn standbys(state: &JobState, view: &View) -> Vec<Standby> {
    let training: BTreeSet<&NodeId> = workers_of_plan(state).map(|rank| &rank.node).collect();
    if training.is_empty() || !state.is_going() {
        return Vec::new();
    }
    // The pool has the workers that a mesh may use, and `pool.ranks` is their best mesh.
    let pool = exclusion::fastest(state, view);
    let ready: BTreeSet<&NodeId> = pool.workers.iter().map(|member| &member.worker.node).collect();
    let (spare_cause, spare_reason) = surplus(state, view, &pool, training.len());
    let standby = |name: &NodeId| {
        let (cause, reason) = if let Some(reason) = pool.reason(name) {
            (reason.cause(), reason.to_string())
        } else if state.stays_out(name) {
            ("excluded", "is excluded as a bad host".into())
        } else if !ready.contains(name) {
            ("starting", "has no ready worker yet".into())
        } else {
            (spare_cause, spare_reason.clone())
        };
        Standby { node: name.clone(), cause: cause.into(), reason }
    };
    let active = state.nodes.iter().filter(|(_, node)| node.standing == Standing::Active);
    active.map(|(name, _)| name).filter(|name| !training.contains(name)).map(standby).collect()
}

/// Why a mesh of `nodes` nodes takes no further ready node: a keyword, and a text for the user.
fn surplus(state: &JobState, view: &View, pool: &Pool, nodes: usize) -> (&'static str, String) {
    let max_nodes = state.spec.max_nodes;
    if nodes >= max_nodes as usize {
        return ("max_nodes", format!("is a spare beyond --max-nodes {max_nodes}"));
    }
    let ranks = workers_of_plan(state).count();
    let staying = pool.workers.iter().filter(|member| !is_leaving(state, &member.worker.node));
    let largest = layout::mesh(state, staying.count() as u32).map_or(0, |mesh| mesh.ranks());
    if largest as usize <= ranks {
        let reason =
            "has no place in the mesh that the global batch and the parallel degrees allow";
        ("no_place", reason.into())
    } else if pool.ranks(state, view).len() <= ranks {
        ("not_faster", "would not make a step faster".into())
    } else if growth::is_too_small(state, view, pool.ranks(state, view).len()) {
        let percent = view.settings.elastic.min_growth;
        ("waiting", format!("joins once the waiting nodes add {percent}% (--min-growth)"))
    } else {
        ("waiting", "joins once that saves more time than the pause costs".into())
    }
}

/// For the console, once the current mesh is measured: why ranks stand by, and which keys
/// would make it much faster.
pub(crate) fn notes(
    state: &JobState,
    view: &View,
    with_hints: bool,
) -> Option<(Option<String>, Vec<String>)> {
    view.pricing.step_seconds(state.generation())?; // The notes wait for a measured step.
    let (costs, given) = view.pricing.calibrated()?;
    let mesh = state.mesh();
    let per_node = costs.machine.ranks;
    let most =
        (pool::ready(state, view).len() as u32).min(state.spec.max_nodes.saturating_mul(per_node));
    let all = layout::of(state, view, most as usize)?;
    let [step, larger] = [mesh, all].map(|mesh| costs.price(mesh).seconds(given.speeds));
    let stands_by = larger > step && exclusion::wanted(state, view).len() < all.ranks() as usize;
    let standby = (stands_by && mesh.ranks() < all.ranks()).then(|| {
        format!(
            "{} of {} ranks train, and the rest stand by: with all, a step would take an estimated \
             {larger:.2} s instead of {step:.2} s",
            mesh.ranks(),
            all.ranks(),
        )
    });
    let least = state.spec.min_nodes.max(2).saturating_mul(per_node);
    Some((standby, if with_hints { costs.hints(mesh, least..=most, given) } else { Vec::new() }))
}
