//! Simulates a spot fleet: machines that vanish silently, replacements, and operators' commands.

use actors::agent::core::{
    AgentCore,
    io::{Input, Request},
};

use crate::{queue::Micros, volume::Volume, world::World};

/// The interval between writes of the job's record while only the step changes.
const RECORD_INTERVAL: Micros = 10_000_000;

/// What a new machine takes over from the one that it replaces.
#[derive(Clone, Copy, Debug, Default)]
pub struct Inheritance {
    /// Its node ID.
    pub name: bool,
    /// Its Raft store. This implies the name.
    pub disk: bool,
    /// Its address. The new machine then resets the old one's connections.
    pub address: bool,
}

/// Zones, machines that vanish, and operators' commands.
impl World {
    /// Assigns nodes to failure domains round-robin. Call it before the first [`World::step`].
    pub fn set_zones(&mut self, zones: usize) {
        self.zones = zones;
    }

    /// Makes the leader keep the job's record in the checkpoint folder, for a restart.
    pub fn keep_record(&mut self) {
        self.keeps_record = true;
    }

    /// Sets the size of the training state. This implies [`Self::keep_record`].
    pub fn set_volume(&mut self, volume: Volume) {
        self.keep_record();
        self.volume = Some(volume);
        // A step has several micro-batches, so an abort takes only a small part of it.
        self.turn = Some(self.settings.step_micros / 8);
    }

    /// A node's `--failure-domain`.
    #[must_use]
    pub fn zone(&self, node: usize) -> Option<String> {
        node.checked_rem(self.zones).map(|zone| format!("zone-{zone}"))
    }

    /// A machine loses its power. No peer gets a reset, on any connection.
    pub fn vanish(&mut self, node: usize) {
        for worker in self.workers_on(node) {
            (self.workers[worker].faulty, self.workers[worker].at) = (true, None);
            self.exit(worker, "vanishes");
        }
        let machine = &mut self.nodes[node];
        machine.last_process = machine.agent.as_ref().map(|agent| agent.core.me().clone());
        machine.is_silent = true; // This keeps `destroy` from resetting its connections.
        self.destroy(node);
        self.nodes[node].is_silent = false;
    }

    /// Starts a new machine in place of one that has vanished, with the same command.
    pub fn replace(&mut self, old: usize, takes: Inheritance) {
        let new = self.nodes.len();
        self.add_node();
        if takes.name || takes.disk {
            self.nodes[new].name = self.nodes[old].name.clone();
            self.nodes[new].is_first = self.nodes[old].is_first;
        }
        self.nodes[new].home = self.nodes[old].detached_disk.take().filter(|_| takes.disk);
        self.nodes[new].arrival = Some(crate::arrival::Arrival::new(self.now));
        let Some(gone) = self.nodes[old].last_process.take().filter(|_| takes.address) else {
            return;
        };
        // The new machine resets connections to the old address, which proves the old agent dead.
        (0..new).for_each(|peer| self.send_input(peer, Input::PeerDied(gone.store, gone.boot)));
    }

    /// `elastic drain`, answered by the agent of `via`.
    pub fn request_drain(&mut self, via: usize, node: usize) {
        let name = self.name(node).clone();
        let known = self.nodes[via].agent.as_ref().and_then(|of| of.core.job().nodes.get(&name));
        if let Some(incarnation) = known.map(|known| known.incarnation) {
            self.send_input(via, Input::Request(0, Request::Drain(name, incarnation)));
        }
    }

    /// `elastic evict`, answered by the agent of `via`.
    pub fn declare_dead(&mut self, via: usize, node: usize) {
        self.send_input(via, Input::DeclareDead(vec![self.name(node).clone()]));
    }

    /// The agent of a node, for what `elastic status` would show.
    #[must_use]
    pub fn agent(&self, node: usize) -> Option<&AgentCore> {
        let node = &self.nodes[node];
        let previous = node.between_eras.as_ref().map(|(core, _)| &**core);
        node.agent.as_ref().map(|agent| &agent.core).or(previous)
    }
}

impl World {
    /// If `node` leads, writes the job's record when the history has changed or a write is due.
    pub(crate) fn write_record(&mut self, node: usize) {
        let Some(core) = self.agent(node).filter(|_| self.keeps_record) else { return };
        let job = core.job();
        let version = (job.era, job.generation(), job.incidents.until());
        let is_due = self.record.as_ref().is_none_or(|(written, at)| {
            written.version() < version || self.now >= at + RECORD_INTERVAL
        });
        let storage_works = self.can_write(node) && self.now >= self.nodes[node].folder_hangs_until;
        let leads = core.leads() && core.member().is_some() && !core.has_lost_quorum();
        if is_due && storage_works && leads {
            self.record = Some((core.history(), self.now));
        }
    }

    fn send_input(&mut self, node: usize, input: Input) {
        if let Some(boot) = self.agent(node).map(|agent| agent.me().boot) {
            self.input_later(0, (node, boot), input);
        }
    }
}
