//! Lets simulation tests check the alerts that nodes send when a job stalls.

use settings::timeouts::Timeouts;

use crate::world::World;

/// Enables stall alerts, and exposes the true state of the simulation to check them against.
impl World {
    /// From now on, records alerts and delivers the nodes' messages about them. Those messages draw
    /// random numbers, so the same seed then gives a different run.
    pub fn enable_alerts(&mut self) {
        self.alerts = true;
    }

    /// The job's timeouts.
    #[must_use]
    pub fn timeouts(&self) -> Timeouts {
        self.timeouts
    }

    /// An ID of a node's agent process that is stable across eras. `None` once it begins to exit.
    #[must_use]
    pub fn agent_process(&self, node: usize) -> Option<u64> {
        let node = &self.nodes[node];
        // A process gets a new boot ID in each era, and has no agent between two eras.
        let first_boot = node.former_boots.first().copied();
        match &node.agent {
            Some(agent) if agent.core.is_exiting() => None,
            Some(agent) => first_boot.or(Some(agent.core.me().boot)),
            None => first_boot,
        }
    }

    /// Whether a node's agent is paused.
    #[must_use]
    pub fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].stopped(self.now).is_some()
    }

    /// Whether two agents run in one era, and messages pass both ways.
    #[must_use]
    pub fn are_connected(&self, a: usize, b: usize) -> bool {
        let era = |node: usize| self.nodes[node].agent.as_ref().map(|it| it.core.job().era);
        let reaches = |from, to| self.runs(from) && (a == b || self.links.pass(from, to, self.now));
        era(a) == era(b) && reaches(a, b) && reaches(b, a)
    }
}
