//! What `elastic status` says about redundancy and slow ranks.

use actors::agent::Status;
use job::{NodeId, peers::Tolerance};
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct HealthSummary<'a> {
    /// `None` during a recovery, or if no answering agent has a rank.
    tolerates: Option<Tolerance>,
    stragglers: Vec<Straggler<'a>>,
}

#[derive(Serialize)]
struct Straggler<'a> {
    node: &'a NodeId,
    rank: u32,
    percent: u32,
}

impl<'a> HealthSummary<'a> {
    /// All ranks of a generation come to the same findings, so any one's will do.
    pub(super) fn new(status: &'a Status, agents: &[Status]) -> Self {
        let (job, generation) = (&status.job, status.job.generation());
        let mut all = agents
            .iter()
            .filter(|agent| agent.job.era == job.era)
            .flat_map(|agent| &agent.health)
            .map(|(_, health)| health);
        let health = all.find(|health| health.tolerance_in(generation).is_some());
        let straggler = |&(rank, percent): &(u32, u32)| {
            Some(Straggler {
                node: &job.plan.as_ref()?.members.get(rank as usize)?.worker.node,
                rank,
                percent,
            })
        };
        Self {
            tolerates: health.and_then(|health| health.tolerance_in(generation)),
            stragglers: health
                .iter()
                .flat_map(|health| &health.stragglers)
                .filter_map(straggler)
                .collect(),
        }
    }

    pub(super) fn lines(&self) -> String {
        let mut text = String::new();
        if let Some(Tolerance { nodes, domains }) = self.tolerates {
            let domains =
                domains.map(|count| format!(" (failure domains: {count})")).unwrap_or_default();
            text +=
                &format!("nodes that can be lost at once without a rollback: {nodes}{domains}\n");
        }
        for Straggler { node, rank, percent } in &self.stragglers {
            text +=
                &format!("rank {rank} on {node} is slow: {percent} % of the median compute time\n");
        }
        text
    }
}
