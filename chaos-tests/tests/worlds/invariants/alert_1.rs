//! ALERT-1: a job that does not train sends `stalled` on time, once and with a reason, and
//! `resumed` follows. The limits are those of docs/reference/monitoring.md.
//!
//! Each node is judged by the steps that it can know of: one that is cut off cannot tell a job that
//! trains from one that does not.

use std::time::Duration;

use actors::agent::core::stall::{Alert, Change};
use settings::timeouts::Timeouts;
use world::{Micros, Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

/// How much older than the job's last step the one that a follower knows may be.
const STALENESS: Micros = 1_500_000;

#[derive(Default)]
pub(crate) struct StallsAreReported {
    /// The limits without a mesh or quorum, at start-up or with idle ranks, and with busy ranks.
    halt: Micros,
    long: Micros,
    busy: Micros,
    budget: Micros,
    nodes: Vec<Observer>,
    last_step: Micros,
    longest_gap: Micros,
    /// The last time at which the job had a mesh, a quorum and enough nodes.
    could_train: Micros,
    last_alert: Option<Micros>,
}

/// One agent process.
#[derive(Default)]
struct Observer {
    process: Option<u64>,
    started: Micros,
    /// The last times at which it was paused, had no leader, and had no mesh or no leader.
    paused: Micros,
    cut_off: Micros,
    halted: Micros,
    /// The latest step that it must have heard of, and one that is on its way.
    known: Option<Micros>,
    pending: Option<Micros>,
    /// Its `stalled` that no `resumed` has followed yet, and its latest `resumed`.
    stalled: Option<Micros>,
    resumed: Micros,
    /// Since when it has been connected to a node that alerted after the last step.
    told: Option<Micros>,
}

impl StallsAreReported {
    pub(crate) fn new(timeouts: &Timeouts) -> Self {
        let [step, budget] = [timeouts.step, timeouts.budget].map(|it| it.as_micros() as Micros);
        let halt = (step / 2).min(30_000_000).max(3 * budget);
        Self { halt, long: 10 * step, busy: 60 * step, budget, ..Self::default() }
    }

    fn on_stalled(&mut self, now: Micros, node: usize, alert: &Alert) -> Result<(), &'static str> {
        let it = &mut self.nodes[node];
        let since = it.known.unwrap_or(it.started);
        let was_halted = it.halted + STALENESS + self.budget > since;
        if now + STALENESS < since + if was_halted { self.halt } else { self.long } {
            return Err("is early");
        }
        if it.stalled.replace(now).is_some() || it.told.is_some_and(|at| now > at + 3 * self.budget)
        {
            return Err("is a duplicate");
        }
        self.last_alert = Some(now);
        alert.message.split_once("; ").map(drop).ok_or("has no reason")
    }

    fn on_resumed(&mut self, now: Micros, node: usize) -> Result<(), &'static str> {
        let it = &mut self.nodes[node];
        let previous = std::mem::replace(&mut it.resumed, now);
        // A node that was paused stamps its worker's last step late.
        let last_step = self.last_step.max(it.paused);
        match it.stalled.take() {
            Some(at) if last_step + STALENESS < at => Err("follows no step"),
            None if self.last_alert < Some(previous) => Err("follows no stall"),
            _ => Ok(()),
        }
    }

    fn observe(&mut self, world: &World) {
        let (now, leaders, with_quorum) = (world.now(), world.leaders(), world.with_quorum());
        let plan = world.state().and_then(|job| job.plan.as_ref());
        let has_mesh = plan.is_some_and(|plan| !plan.members.is_empty());
        self.nodes.resize_with(world.nodes(), Observer::default);
        let has_alerted =
            |node: &usize| self.nodes[*node].stalled > Some(self.last_step + self.halt);
        let senders = Vec::from_iter((0..world.nodes()).filter(has_alerted));
        for (node, it) in self.nodes.iter_mut().enumerate() {
            let process = world.agent_process(node);
            if process != it.process {
                *it = Observer {
                    process,
                    started: now,
                    paused: now,
                    cut_off: now,
                    ..Observer::default()
                };
            }
            if world.is_paused(node) {
                it.paused = now;
            }
            let is_led = matches!(leaders[..], [leader] if world.are_connected(node, leader));
            if !(is_led && with_quorum[node] && world.is_member(node)) {
                (it.cut_off, it.pending) = (now, None);
            }
            if it.cut_off == now
                || !has_mesh
                || world.state().is_some_and(|job| job.has_silent_ranks())
            {
                it.halted = now;
            }
            it.known = it.pending.take_if(|at| now > *at + self.budget).or(it.known);
            let is_told = senders.iter().any(|sender| world.are_connected(node, *sender));
            it.told = it.told.or(Some(now)).filter(|_| is_told);
        }
        let alive = self.nodes.iter().filter(|it| it.process.is_some()).count();
        let has_nodes = world.state().is_some_and(|job| alive >= job.spec.min_nodes as usize);
        if has_mesh && has_nodes && with_quorum.contains(&true) {
            self.could_train = now;
        }
    }

    /// When a stall that `it` has watched must have been reported.
    fn deadline(&self, it: &Observer) -> Micros {
        let since = self.last_step.max(it.paused);
        let has_seen_steps = it.known > Some(it.started + STALENESS);
        let halted =
            since.max(self.could_train) + if has_seen_steps { self.halt } else { self.long };
        let busy = since + self.busy.max(3 * self.longest_gap);
        // A lost quorum takes three budgets to notice, and the nodes then take turns.
        halted.min(busy) + self.budget * (6 + self.nodes.len() as Micros / 3)
    }
}

impl Invariant for StallsAreReported {
    fn label(&self) -> &'static str {
        "ALERT-1"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let now = world.now();
        match seen {
            Seen::Applied { worker, .. } => {
                self.longest_gap = self.longest_gap.max(now - self.last_step);
                self.last_step = now;
                let is_led = |it: &Observer| it.cut_off + self.budget < now;
                if self.nodes.get(world.worker(*worker).node).is_some_and(is_led) {
                    for it in self.nodes.iter_mut().filter(|it| is_led(it)) {
                        it.pending.get_or_insert(now);
                    }
                }
                Ok(())
            }
            Seen::Alert(node, alert) => {
                // A node may alert just as it begins to exit, which would clear its record.
                if world.agent_process(*node).is_some() {
                    self.observe(world);
                }
                let checked = match alert.change {
                    Change::Stalled => self.on_stalled(now, *node, alert),
                    Change::Resumed => self.on_resumed(now, *node),
                };
                checked.map_err(|why| format!("{alert:?} of {} {why}", world.name(*node)))
            }
            _ => Ok(()),
        }
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        self.observe(world);
        let is_open = self.nodes.iter().any(|it| it.stalled.is_some());
        let has_quorum = world.with_quorum().contains(&true);
        let is_going = world.state().is_none_or(|job| job.is_going());
        for (node, it) in self.nodes.iter().enumerate().filter(|(_, it)| it.process.is_some()) {
            let name = world.name(node);
            if it.stalled.is_some_and(|at| it.known > Some(at + STALENESS)) {
                return Err(format!("the job trains again, and {name} does not say so"));
            }
            let is_reported = is_open || self.last_alert.map(|at| at + STALENESS) > it.known;
            // A node that is cut off leaves the alert to the quorum.
            let is_witness = !has_quorum || it.cut_off + 3 * self.budget < world.now();
            if is_going && is_witness && !is_reported && world.now() > self.deadline(it) {
                let time = Duration::from_micros(world.now() - self.last_step);
                return Err(format!(
                    "{name} has seen no step for {time:?}, and nobody has alerted"
                ));
            }
        }
        Ok(())
    }
}
