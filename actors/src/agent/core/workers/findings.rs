//! Keeps what a worker has found out about stragglers, peer copies and the loss, for the heartbeat,
//! and warns the user when a rank becomes slow or shards lose their copies.

use std::time::Duration;

use job::deadlines::Deadline;
use job_types::{backoff, health::Health};

use super::Context;

/// Trying a slow worker again costs two reshardings, so each standby doubles, up to this factor.
const MAX_FACTOR: u32 = 32;

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) health: Option<Health>,
    pub(super) rise: Option<job_types::explosion::Rise>,
    ranked_at: Duration,
    retries: u32,
    /// The worker's latest mesh has several nodes, but some shard is on only one of them.
    lacks_copies: bool,
}

impl Findings {
    pub(super) fn update(&mut self, cx: &mut Context, rank: Option<u32>, health: Health) {
        let own_slowdown = |health: &Health| {
            health.stragglers.iter().copied().find(|(slow, _)| Some(*slow) == rank)
        };
        let before = self.health.as_ref().filter(|before| before.protection == health.protection);
        let node = &cx.me.node;
        match (before.and_then(own_slowdown), own_slowdown(&health)) {
            (None, Some((rank, percent))) => cx.warn(format!(
                "rank {rank} on {node} is slow: {percent} % of the median compute time"
            )),
            (Some((rank, _)), None) => cx.warn(format!("rank {rank} on {node} is no longer slow")),
            _ => {}
        }
        self.health = Some(health);
        self.check_copies(cx, rank);
    }

    /// How many nodes the worker's mesh can lose at once. `None` during a restore.
    pub(super) fn tolerance(&self) -> Option<u32> {
        self.health.as_ref()?.protection.map(|(_, tolerance)| tolerance.nodes)
    }

    /// Rank 0 tells the user when the loss of one node begins to mean a rollback (PEER-1).
    fn check_copies(&mut self, cx: &mut Context, rank: Option<u32>) {
        let Some(health) = &self.health else { return };
        let Some(tolerance) = health.tolerance_in(cx.job.generation()) else { return };
        let members = cx.job.plan.as_ref().map_or(&[][..], |plan| &plan.members);
        let lacks_copies =
            tolerance.nodes == 0 && members.iter().any(|member| member.worker.node != cx.me.node);
        let lacked_copies = std::mem::replace(&mut self.lacks_copies, lacks_copies);
        if lacks_copies && !lacked_copies && rank == Some(0) {
            cx.warn(
                "some shards have no copy on another node, so losing one node can roll the job back \
                 to its last checkpoint: elastic.peer_copies is off, or host memory is too small \
                 (see elastic plan)",
            );
        }
    }

    /// Lets a slowdown expire while the worker stands by, where nothing measures it (SLOW-1).
    pub(super) fn tick(&mut self, cx: &Context, rank: Option<u32>) {
        let first = Deadline::FirstStandby.of(&cx.timeouts);
        if rank.is_some() {
            self.ranked_at = cx.now();
        } else if cx.since(self.ranked_at) > backoff(first, first * MAX_FACTOR, self.retries)
            && self.health.as_mut().and_then(|health| health.slowdown.take()).is_some()
        {
            self.retries += 1;
        }
    }
}
