//! From which beats a decision may follow. Each costs a look at every node, and thousands
//! of nodes beat, train and answer plans: what changes nothing waits for the next tick.

use std::collections::BTreeMap;

use job_types::{Generation, NodeId};

use crate::vocabulary::Heartbeat;

/// What a node's report says that its last one did not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum News {
    /// Nothing that is decided on: steps after the first of a generation are for people.
    None,
    /// How its ranks answer a plan.
    Answer,
    /// Anything else.
    Other,
}

impl News {
    pub(crate) fn between(before: &Heartbeat, now: &Heartbeat) -> Self {
        let mut like = before.workers.clone();
        let mut answers = false;
        for (like, now) in like.iter_mut().zip(&now.workers) {
            answers |= like.sealed != now.sealed;
            like.sealed.clone_from(&now.sealed);
            like.resumed = now.resumed;
            let generations = [like.progress, now.progress].map(|p| p.map(|p| p.generation));
            if generations[0] == generations[1] {
                like.progress = now.progress;
            }
        }
        match like == now.workers && membership(before) == membership(now) {
            false => Self::Other,
            true if answers => Self::Answer,
            true => Self::None,
        }
    }
}

/// What the planner decides by, beside the workers, without waiting for its next tick.
fn membership(beat: &Heartbeat) -> impl PartialEq + use<> {
    let process = (beat.store, beat.boot, beat.incarnation, beat.address, beat.slots, beat.pid);
    (process, beat.leaving, beat.stop_job, beat.shared, beat.dead_peers.clone())
}

/// Who has yet to answer the newest plan: only from the last answer something follows.
#[derive(Debug, Default)]
pub(crate) struct Awaited {
    generation: Generation,
    /// How many ranks each node has.
    ranks: BTreeMap<NodeId, usize>,
}

impl Awaited {
    /// Everybody in a new plan.
    pub(crate) fn new(generation: Generation, mesh: &[NodeId]) -> Self {
        let mut ranks: BTreeMap<NodeId, usize> = BTreeMap::new();
        for node in mesh {
            *ranks.entry(node.clone()).or_default() += 1;
        }
        Self { generation, ranks }
    }

    /// Takes note of answers.
    pub(crate) fn hear(&mut self, report: &Heartbeat) {
        let Some(ranks) = self.ranks.get(&report.node) else { return };
        let answers = report.workers.iter().filter_map(|worker| worker.sealed.as_ref());
        if answers.filter(|sealed| sealed.generation == self.generation).count() >= *ranks {
            self.ranks.remove(&report.node);
        }
    }

    /// Whether nobody is missing, as far as this leader knows.
    pub(crate) fn is_over(&self) -> bool {
        self.ranks.is_empty()
    }
}
