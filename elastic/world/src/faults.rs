//! What can go wrong in a world.

use std::time::Duration;

use actors::agent::{Wish, core::io::Input};
use job_types::{Incarnation, NodeId, StoreId};

use crate::{
    links::{Cut, Nodes},
    node::Node,
    queue::Micros,
    worker::Worker,
    world::{Event, Settings, World},
};

impl World {
    /// Nodes there are, with and without a process.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// The name of a node.
    #[must_use]
    pub fn name(&self, node: usize) -> &NodeId {
        &self.nodes[node].name
    }

    /// Whether a node's agent is there and runs.
    #[must_use]
    pub fn runs(&self, node: usize) -> bool {
        self.nodes[node].runs(self.now)
    }

    /// Whether a node's agent knows itself to be a member of the job.
    #[must_use]
    pub fn is_member(&self, node: usize) -> bool {
        self.nodes[node].agent.as_ref().is_some_and(|agent| agent.core.member().is_some())
    }

    /// Whether a node has not left, and was not told to.
    #[must_use]
    pub fn stays(&self, node: usize) -> bool {
        let node = &self.nodes[node];
        !node.left && !node.is_leaving
    }

    /// Where every node stands, a line each: for people.
    #[must_use]
    pub fn standing(&self) -> String {
        let line = |node: &Node| {
            let Node { name, agent, .. } = node;
            let Some(agent) = agent else { return format!("{name} has no process") };
            let (job, leads) = (agent.core.job(), if agent.core.leads() { ", leads" } else { "" });
            let known =
                job.nodes.get(name).map(|known| (known.boot == agent.core.me().boot, known));
            let known = match known {
                Some((true, known)) => format!("{:?}", known.standing),
                Some((false, _)) => "known by another process".into(),
                None => "unknown".into(),
            };
            let (era, generation, phase) = (job.era, job.generation(), &job.phase);
            let waits = agent.core.waiting().unwrap_or_default();
            format!("{name}: era {era}, generation {generation}, {phase:?}, {known}{leads} {waits}")
        };
        self.nodes.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    /// Nodes whose members lead, as they see it.
    #[must_use]
    pub fn leaders(&self) -> Vec<usize> {
        let leads = |node: &usize| self.nodes[*node].agent.as_ref().is_some_and(|a| a.core.leads());
        (0..self.nodes.len()).filter(leads).collect()
    }

    /// Nodes that are heard by a leader with a quorum now: a lease counts from when it was
    /// asked for, however late the answer comes (LS-1).
    #[must_use]
    pub fn with_quorum(&self) -> Vec<bool> {
        let mut with = vec![false; self.nodes.len()];
        for leader in self.leaders() {
            let Some(agent) = self.nodes[leader].agent.as_ref().filter(|_| self.runs(leader))
            else {
                continue;
            };
            let (voters, era) = (&agent.core.raft().voters, agent.core.job().era);
            let passes = |from, to| from == to || self.links.pass(from, to, self.now);
            let heard = |node: &usize| {
                let same =
                    self.nodes[*node].agent.as_ref().is_some_and(|a| a.core.job().era == era);
                same && self.runs(*node) && passes(*node, leader)
            };
            let heard: Vec<usize> = (0..self.nodes.len()).filter(heard).collect();
            let answers = |node: &&usize| {
                let store = self.nodes[**node].agent.as_ref().map(|agent| agent.core.me().store);
                let votes = store.is_some_and(|store: StoreId| voters.contains(&store.raft_id()));
                votes && passes(leader, **node)
            };
            if heard.iter().filter(answers).count() > voters.len() / 2 {
                heard.into_iter().for_each(|node| with[node] = true);
            }
        }
        with
    }

    /// SIGKILL, or the machine's end: `loses_disk`, and it comes back without one.
    pub fn kill_agent(&mut self, node: usize, loses_disk: bool) {
        self.workers_on(node).into_iter().for_each(|w| self.workers[w].faulty = true);
        let after = self.random.range(100_000, 2_000_000);
        self.kill_commands(node);
        self.end_agent(node, after);
        if loses_disk {
            self.nodes[node].detached_disk = self.nodes[node].home.take();
        }
    }

    /// SIGKILL for the worker of a node.
    pub fn kill_worker(&mut self, node: usize) {
        if let Some(worker) = self.worker_on(node) {
            self.workers[worker].faulty = true;
            self.exit(worker, "is killed by a fault");
        }
    }

    /// SIGSTOP, and SIGCONT later.
    pub fn stop_agent(&mut self, node: usize, until: Micros) {
        self.nodes[node].stop(self.now, until);
    }

    /// The same for its worker.
    pub fn stop_worker(&mut self, node: usize, until: Micros) {
        if let Some(worker) = self.worker_on(node) {
            let stopped = &mut self.workers[worker].stopped;
            let (since, before) =
                stopped.filter(|(_, end)| *end > self.now).unwrap_or((self.now, until));
            *stopped = Some((since, until.max(before)));
        }
    }

    /// Messages from some nodes to others are lost for a while.
    pub fn cut(&mut self, cut: Cut) {
        self.links.cut(cut);
    }

    /// Nothing passes between these nodes and the others for a while.
    pub fn split(&mut self, side: Nodes, until: Micros) {
        for (from, to) in [(side, !side), (!side, side)] {
            self.links.cut(Cut { from, to, until, tensors_only: false });
        }
    }

    /// A node is told to leave, as by a notice of preemption.
    pub fn drain(&mut self, node: usize) {
        self.wish(node, Wish::Leave);
    }

    /// A node is told that its machine will be gone after `notice`.
    pub fn preempt(&mut self, node: usize, notice: Micros) {
        self.wish(node, Wish::LeaveBy(self.clock(node) + Duration::from_micros(notice)));
    }

    /// A machine is gone for good.
    pub fn destroy(&mut self, node: usize) {
        let store = self.nodes[node].home.as_ref().map(|home| home.disk.id());
        for peer in 0..self.nodes.len() {
            // A link whose reset is lost times out.
            if let Some((agent, store)) = self.nodes[peer].agent.as_ref().zip(store) {
                let boot = agent.core.me().boot;
                self.later(5_000_000, Event::LinkTimeout { node: peer, boot, peer: store });
            }
        }
        self.kill_worker(node);
        self.kill_agent(node, true);
        self.nodes[node].left = true;
    }

    /// Destroys all machines but the frozen ones, and starts the job on new ones with these settings.
    pub fn requeue(&mut self, settings: Settings) {
        for node in 0..self.nodes.len() {
            if self.nodes[node].stopped(self.now).is_none() {
                self.destroy(node);
            }
        }
        (self.settings, self.requeued) = (settings, true);
        (0..self.settings.nodes).for_each(|_| self.add_node());
    }

    /// A node is told to save and stop the job.
    pub fn stop_job(&mut self, node: usize) {
        self.wish(node, Wish::StopJob);
    }

    /// The wall clock of a node jumps.
    pub fn jump_clock(&mut self, node: usize, micros: i64) {
        self.nodes[node].clock.jump(micros);
    }

    /// A bit of a published checkpoint flips.
    pub fn damage_checkpoint(&mut self, step: u64) -> bool {
        self.memory.damage(&format!("step-{step}/"), ".distcp")
    }

    /// What is done on the checkpoint folder takes long, and so meets what others do.
    pub fn slow_folder(&mut self, until: Micros) {
        self.slow_until = until;
    }

    /// Nothing can be written to the checkpoint folder for a while.
    pub fn fill_folder(&mut self, until: Micros) {
        self.full_until = until;
    }

    /// The same for a node's own disk, with its Raft store.
    pub fn fill_disk(&mut self, node: usize, until: Micros) {
        self.full_disks.insert(node, until);
    }

    /// The failing write that a node would show in its status.
    #[must_use]
    pub fn storage_error(&self, node: usize) -> Option<&str> {
        Some(&self.nodes[node].agent.as_ref()?.core.storage_error()?.why)
    }

    /// Nothing is cut, slow or full any more. What is stopped wakes in its time: whatever was said
    /// to it meanwhile comes first.
    pub fn heal(&mut self) {
        (self.slow_until, self.full_until) = (0, 0);
        self.full_disks.values_mut().for_each(|until| *until = 0);
        self.links.heal();
        self.link_all();
    }

    /// The device of a node's worker hangs in its current or next local work.
    pub fn hang_worker(&mut self, node: usize) {
        if let Some(worker) = self.worker_on(node) {
            (self.workers[worker].faulty, self.workers[worker].device.hangs) = (true, true);
        }
    }

    /// A node's worker can no longer read its samples.
    pub fn break_dataset(&mut self, node: usize) {
        if let Some(worker) = self.worker_on(node) {
            self.workers[worker].device.has_no_data = true;
        }
    }

    /// A node that has left starts again.
    pub fn bring_back(&mut self, node: usize) {
        if std::mem::take(&mut self.nodes[node].left) {
            self.later(100_000, Event::Start(node));
        }
    }

    /// Whether a worker was neither killed nor made to hang, and its agent still serves the job.
    #[must_use]
    pub fn is_healthy(&self, worker: &Worker) -> bool {
        !worker.faulty && self.serves(&worker.id.node, worker.id.incarnation)
    }

    /// Whether this incarnation's agent exists, and is not exiting.
    #[must_use]
    pub fn serves(&self, name: &NodeId, incarnation: Incarnation) -> bool {
        let node = self.nodes.iter().rfind(|node| node.name == *name);
        let agent = node.and_then(|node| node.agent.as_ref()).filter(|a| !a.core.is_exiting());
        agent.and_then(|agent| agent.core.member()).is_some_and(|me| me.incarnation == incarnation)
    }

    fn wish(&mut self, node: usize, wish: Wish) {
        if let Some(boot) = self.agent(node).map(|agent| agent.me().boot) {
            self.nodes[node].is_leaving |= matches!(wish, Wish::Leave | Wish::LeaveBy(_));
            self.input_later(0, (node, boot), Input::Wish(wish));
        }
    }

    pub(crate) fn worker_on(&self, node: usize) -> Option<usize> {
        let boot = self.nodes[node].agent.as_ref()?.core.me().boot;
        self.workers.iter().rposition(|worker| worker.boot == boot && worker.alive)
    }
}
/// Changes of the configuration between starts.
impl World {
    /// Changes a key that defines the trajectory, for the machines that are added from now on.
    pub fn revise(&mut self) {
        self.revision += 1;
    }

    /// Whether a node's command line lacks such a change.
    #[must_use]
    pub fn is_outdated(&self, node: usize) -> bool {
        self.nodes[node].revision != self.revision
    }
}
