//! Simulates gray faults: processes, links and disks that are slow or silent, but not dead.

use actors::agent::core::io::Input;

use crate::{
    links::{IDLE, Loss, Nodes},
    queue::Micros,
    world::{Event, World},
};

/// The interval at which `keep_alive` closes idle connections, and reopens those that work again.
const KEEP_ALIVE: Micros = 250_000;

/// A process that can be paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// The agent of this node.
    Agent(usize),
    /// The worker with this number.
    Worker(usize),
}

/// Gray faults, and the workers that they can hit.
impl World {
    /// Sets the workers per node. Call it before the first [`World::step`].
    pub fn set_slots(&mut self, slots: u32) {
        self.slots = slots;
    }

    /// Makes new workers report this model and hardware, for the leader's cost model.
    pub fn set_hardware(&mut self, hardware: std::sync::Arc<crate::hardware::Hardware>) {
        (self.slots, self.hardware) = (hardware.costs.machine.ranks, Some(hardware));
    }

    /// From now on, a control connection closes when it has been idle, as QUIC's does, and is
    /// opened again once packets pass.
    pub fn enable_idle_timeouts(&mut self) {
        self.later(KEEP_ALIVE, Event::KeepAlive);
    }

    /// The live workers of a node.
    #[must_use]
    pub fn workers_on(&self, node: usize) -> Vec<usize> {
        let is_there = |w: &usize| self.workers[*w].node == node && self.workers[*w].alive;
        (0..self.workers.len()).filter(is_there).collect()
    }

    /// Every worker that was ever started. A dead one keeps its last state.
    #[must_use]
    pub fn workers(&self) -> &[crate::Worker] {
        &self.workers
    }

    /// SIGSTOP now and SIGCONT at `until`. Its inputs wait in order, and its clock runs on.
    pub fn pause(&mut self, process: Process, until: Micros) {
        self.deschedule(process, until, None);
    }

    /// The process runs only for milliseconds at a time, with gaps of up to `longest_gap`.
    pub fn starve(&mut self, process: Process, until: Micros, longest_gap: Micros) {
        self.deschedule(process, until, Some(longest_gap));
    }

    /// Packets from some nodes to others are lost at random, and retransmitted.
    pub fn lose_packets(&mut self, (from, to): (Nodes, Nodes), percent: u64, until: Micros) {
        self.links.lose(Loss { from, to, percent, until });
    }

    /// Writes to a node's Raft store block.
    pub fn hang_disk(&mut self, node: usize, until: Micros) {
        self.nodes[node].disk_hangs_until = until;
    }

    /// A node's requests to the checkpoint folder block.
    pub fn hang_folder(&mut self, node: usize, until: Micros) {
        self.nodes[node].folder_hangs_until = until;
    }

    /// Only its reads of shards block.
    pub fn hang_reads(&mut self, node: usize, until: Micros) {
        self.nodes[node].reads_hang_until = until;
    }
}

impl World {
    /// Pauses a process until `until`. With `gap`, it runs briefly after pauses of up to that long.
    pub(crate) fn deschedule(&mut self, process: Process, until: Micros, gap: Option<Micros>) {
        if self.now >= until {
            return;
        }
        let paused_until = match process {
            Process::Agent(node) => self.nodes[node].stopped(self.now),
            Process::Worker(w) => self.workers[w].stopped.map(|(_, end)| end),
        };
        // Extending a pause would reorder the inputs that already wait for its end.
        let end = paused_until.filter(|end| *end > self.now).unwrap_or_else(|| {
            let end = gap.map_or(until, |gap| until.min(self.now + self.random.range(1, gap)));
            match process {
                Process::Agent(node) => self.nodes[node].stop(self.now, end),
                Process::Worker(w) => self.workers[w].stopped = Some((self.now, end)),
            }
            end
        });
        let runs_for = gap.map_or(1, |_| self.random.range(500, 30_000));
        self.later(end + runs_for - self.now, Event::Deschedule { process, until, gap });
    }

    pub(crate) fn keep_alive(&mut self) {
        self.later(KEEP_ALIVE, Event::KeepAlive);
        for (a, b) in (0..self.nodes.len()).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let identity = |node: usize| {
                let me = self.nodes[node].agent.as_ref()?.core.me();
                Some((me.boot, me.store))
            };
            let Some((boot_a, store_a)) = identity(a) else { continue };
            let Some((boot_b, store_b)) = identity(b) else { continue };
            let ran_recently = |node: usize| {
                self.runs(node) || self.nodes[node].stopped_since + KEEP_ALIVE > self.now
            };
            let passes = self.links.pass(a, b, self.now) && self.links.pass(b, a, self.now);
            let is_heard = passes && ran_recently(a) && ran_recently(b);
            let connection = self.links.connection(a, b);
            if is_heard {
                connection.heard = self.now;
                if connection.is_closed {
                    self.link(a, b, (boot_a, store_a));
                }
            } else if !connection.is_closed && self.now > connection.heard + IDLE {
                connection.is_closed = true;
                self.input_later(0, (a, boot_a), Input::LinkDown(store_b));
                self.input_later(0, (b, boot_b), Input::LinkDown(store_a));
            }
        }
    }
}
