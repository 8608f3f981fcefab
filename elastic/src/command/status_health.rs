//! What `elastic status` says about redundancy, slow ranks and excluded nodes.

use actors::agent::Status;
use job::{
    failure::FailureKind,
    state::{JobState, Standby},
};
use job_types::{NodeId, shard::Tolerance};
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct HealthSummary<'a> {
    /// `None` during a recovery, or if no answering agent has a rank.
    tolerates: Option<Tolerance>,
    stragglers: Vec<Straggler<'a>>,
    excluded: Vec<Excluded<'a>>,
    standbys: &'a [Standby],
}

/// The leader's reasons why nodes do not train, if it is among the `agents`.
pub(super) fn standbys<'a>(status: &Status, agents: &'a [Status]) -> &'a [Standby] {
    let leader = agents.iter().find(|agent| status.leader.as_ref() == Some(&agent.node));
    leader.map_or(&[], |leader| leader.job.standbys())
}

#[derive(Serialize)]
struct Excluded<'a> {
    node: &'a NodeId,
    reason: &'a str,
    /// The node returns by itself once it passes its health check.
    temporary: bool,
    /// The job cannot do without the node, and still uses its running workers.
    needed: bool,
}

fn excluded(job: &JobState) -> Vec<Excluded<'_>> {
    let quarantined = job.nodes.iter().filter_map(|(node, known)| {
        let (reason, _) = known.fenced()?;
        let entry = Excluded { node, reason, temporary: false, needed: false };
        (job.removal(node)? == FailureKind::Quarantined).then_some(entry)
    });
    let excluded = job.exclusions().iter().map(|(node, exclusion)| Excluded {
        node,
        reason: &exclusion.reason,
        temporary: exclusion.cause.is_temporary(),
        needed: job.nodes.get(node).is_some_and(|known| known.is_live()) && !job.stays_out(node),
    });
    excluded.chain(quarantined).collect()
}

#[derive(Serialize)]
struct Straggler<'a> {
    node: &'a NodeId,
    rank: u32,
    percent: u32,
}

impl<'a> HealthSummary<'a> {
    /// All ranks of a generation report the same health, so this takes the first report.
    pub(super) fn new(status: &'a Status, agents: &'a [Status]) -> Self {
        let (job, generation) = (&status.job, status.job.generation());
        let mut all = agents
            .iter()
            .filter(|agent| agent.job.era == job.era)
            .flat_map(|agent| &agent.health)
            .map(|(_, health)| health);
        let health = all.find(|health| health.tolerance_in(generation).is_some());
        let straggler = |&(rank, percent): &(u32, u32)| {
            let node = &job.plan.as_ref()?.members.get(rank as usize)?.worker.node;
            Some(Straggler { node, rank, percent })
        };
        let stragglers = health.iter().flat_map(|health| &health.stragglers);
        Self {
            tolerates: health.and_then(|health| health.tolerance_in(generation)),
            stragglers: stragglers.filter_map(straggler).collect(),
            excluded: excluded(job),
            standbys: standbys(status, agents),
        }
    }

    pub(super) fn lines(&self) -> String {
        let mut text = String::new();
        if let Some(Tolerance { nodes, domains }) = self.tolerates {
            let domains = match domains {
                None => String::new(),
                Some(0) => "; the job cannot lose a zone without one".into(),
                Some(count) => format!("; zones: {count}"),
            };
            text +=
                &format!("nodes that can be lost at once without a rollback: {nodes}{domains}\n");
        }
        for Straggler { node, rank, percent } in &self.stragglers {
            text +=
                &format!("rank {rank} on {node} is slow: {percent} % of the median compute time\n");
        }
        for Excluded { node, reason, temporary, needed } in &self.excluded {
            let until = match temporary {
                true => "it passes its check".to_owned(),
                false => format!("`elastic readmit {node}`"),
            };
            let needed = if *needed { ", but the job needs it" } else { "" };
            text += &format!("node {node} is excluded until {until}{needed}: {reason}\n");
        }
        text
    }
}
