//! A worker's [`Health`] as its agent keeps it.

use std::time::Duration;

use job::health::Health;

use super::Context;

/// Step timeouts for which a slow worker stands by the first time. Trying it again costs two
/// reshardings, so the time doubles.
const STANDBY: u32 = 30;
const MAX_DOUBLINGS: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) health: Option<Health>,
    /// When the worker last had a rank.
    ranked_at: Duration,
    retries: u32,
}

impl Findings {
    /// Tells the user when this worker becomes slow, or recovers.
    pub(super) fn update(&mut self, cx: &mut Context, rank: Option<u32>, health: Health) {
        let own = |health: &Health| {
            health.stragglers.iter().copied().find(|(slow, _)| Some(*slow) == rank)
        };
        let before = self.health.as_ref().filter(|before| before.protection == health.protection);
        let node = &cx.me.node;
        match (before.and_then(own), own(&health)) {
            (None, Some((rank, percent))) => cx.warn(format!(
                "rank {rank} on {node} is slow: {percent} % of the median compute time"
            )),
            (Some((rank, _)), None) => cx.warn(format!("rank {rank} on {node} is no longer slow")),
            _ => {}
        }
        self.health = Some(health);
    }

    /// A standby is not measured, so its slowdown expires (SLOW-1).
    pub(super) fn tick(&mut self, cx: &Context, rank: Option<u32>) {
        if rank.is_some() {
            self.ranked_at = cx.now();
        } else if cx.since(self.ranked_at) > cx.timeouts.step * (STANDBY << self.retries)
            && self.health.as_mut().and_then(|health| health.slowdown.take()).is_some()
        {
            self.retries = (self.retries + 1).min(MAX_DOUBLINGS);
        }
    }
}
