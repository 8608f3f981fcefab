//! STORE-2: while nodes that can write hold the newest state, or can be sent it, the job saves. A
//! node that cannot write stands by, and the others say why.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use job::vocabulary::Event;
use world::{Micros, Seen, Worker, World};

use super::{
    Excuse, Invariant, Orders,
    newest::{Newest, lives},
};
use crate::{chronicle::Chronicle, scripted::SECOND};

/// A node may leave because it counts on one whose loss is too recent to be known.
const UNNOTICED: Micros = 3 * SECOND;

pub(super) struct WritersSave {
    orders: Rc<RefCell<Orders>>,
    newest: Newest,
    /// The time in which a job that is able to save must do so.
    bound: Micros,
    /// What a node may take in addition to notice that it cannot write.
    probe_interval: Micros,
    save_every: u64,
    /// The latest time at which the job could not have saved.
    unable: Micros,
    /// Since when a periodic checkpoint is due.
    due: Option<Micros>,
    /// The latest time at which each node could write, or was no member.
    could_write: Vec<Micros>,
    /// A partition has begun, and no step or restore has followed its end.
    was_cut: bool,
    /// When a machine was last taken at the end of its notice.
    reclaimed: Micros,
    /// The messages of all `node_excluded` alerts.
    alerts: String,
    excuses: BTreeSet<Excuse>,
}

impl WritersSave {
    pub(super) fn new(
        orders: &Rc<RefCell<Orders>>,
        bound: Micros,
        is_bucket: bool,
        save_every: u64,
    ) -> Self {
        Self {
            orders: Rc::clone(orders),
            newest: Newest::default(),
            bound,
            probe_interval: if is_bucket { 60 * SECOND } else { 0 },
            save_every,
            unable: 0,
            due: None,
            could_write: Vec::new(),
            was_cut: false,
            reclaimed: 0,
            alerts: String::new(),
            excuses: BTreeSet::new(),
        }
    }

    fn is_able(&self, world: &World) -> bool {
        let writes = |worker: &Worker| lives(worker) && world.can_write(worker.node);
        let can_be_sent = || {
            let has_copies = |worker: &Worker| lives(worker) && worker.shards().len() > 1;
            world.workers().iter().any(|worker| has_copies(worker) && is_member(world, worker.node))
                && world.workers().iter().any(writes)
                && self.newest.is_known_to(world, lives)
        };
        self.newest.is_known_to(world, writes) || can_be_sent()
    }

    fn able_for(&self, world: &World) -> Micros {
        let orders = self.orders.borrow();
        world.now().saturating_sub(self.unable.max(orders.death).max(orders.cut_until))
    }

    /// Checks that the newest state outlives a worker, unless a fault has killed it without warning.
    fn check_exit(&mut self, world: &World, worker: &Worker, how: &str) -> Result<(), String> {
        let now = world.now();
        let notice = self.orders.borrow().notices.get(&worker.node).copied();
        let expired = notice.filter(|(_, deadline)| now >= *deadline);
        // Machines that are taken with the same notice do not disturb each other.
        let overlaps = notice
            .is_some_and(|(given, deadline)| (given..deadline - SECOND).contains(&self.reclaimed));
        if expired.is_some() && !overlaps {
            self.reclaimed = now;
        }
        // For so long, the job must have been able to save.
        let needed = match expired {
            _ if !worker.is_faulty() => UNNOTICED,
            Some((given, deadline)) => deadline - given - SECOND,
            None => return Ok(()),
        };
        let lived = |other: &Worker| lives(other) || std::ptr::eq(other, worker);
        let newest = &self.newest;
        if newest.is_saved(world)
            || !newest.is_held_by(world, lived)
            || newest.is_held_by(world, lives)
        {
            return Ok(());
        }
        let excuse = if world.is_outdated(worker.node) {
            Excuse::Reconfigured
        } else if !newest.is_known_to(world, lived) {
            Excuse::NoRankLeft
        } else if now - self.unable < needed {
            Excuse::NoWriter
        } else if self.able_for(world) < needed {
            Excuse::RecentFault
        } else if notice.is_some() && self.was_cut {
            Excuse::CutOff
        } else if overlaps {
            Excuse::OverlappingNotices
        } else {
            return Err(format!("a worker {how}, and step {} is lost with it", newest.committed));
        };
        self.excuses.insert(excuse);
        Ok(())
    }

    /// Checks the nodes that have been unable to write for long.
    fn check_standbys(&mut self, world: &World) -> Result<(), String> {
        let now = world.now();
        self.could_write.resize(world.nodes(), now);
        let is_disturbed = now < self.orders.borrow().disturbed + self.bound;
        let with_quorum = world.with_quorum();
        let has_writer = (0..world.nodes())
            .any(|node| with_quorum[node] && is_member(world, node) && world.can_write(node));
        for node in 0..world.nodes() {
            if world.can_write(node) || !is_member(world, node) || !has_writer {
                self.could_write[node] = now;
            }
            let failing_for = now - self.could_write[node];
            if is_disturbed
                || self.able_for(world) < self.bound
                || failing_for < self.bound + self.probe_interval
            {
                continue;
            }
            let name = world.name(node);
            if ranks_of(world, node) > 0 && !is_partner_of_lone_writer(world, node) {
                return Err(format!("node {name} cannot write, and still has a rank"));
            }
            if !self.alerts.contains(&format!("node {name} "))
                || world.storage_error(node).is_none()
            {
                return Err(format!("node {name} cannot write, and no alert or status says so"));
            }
        }
        Ok(())
    }
}

/// A plan that still waits for silent holders has no ranks yet.
fn ranks_of(world: &World, node: usize) -> usize {
    let plan = world.state().filter(|job| job.is_sealed()).and_then(|job| job.plan.as_ref());
    let ranks = plan.into_iter().flat_map(|plan| &plan.members);
    ranks.filter(|rank| rank.worker.node == *world.name(node)).count()
}

/// STORE-4: one node that cannot write may train beside the only other node of the mesh, which can.
fn is_partner_of_lone_writer(world: &World, node: usize) -> bool {
    let is_other = |other: &usize| *other != node && is_member(world, *other);
    let trains = |other: &usize| ranks_of(world, *other) > 0;
    let others = Vec::from_iter((0..world.nodes()).filter(is_other).filter(trains));
    matches!(others[..], [other] if world.can_write(other))
}

/// Whether a node is a member of the newest era.
fn is_member(world: &World, node: usize) -> bool {
    let era = world.agent(node).map(|agent| agent.job().era);
    world.is_member(node) && era == world.state().map(|job| job.era)
}

impl Invariant for WritersSave {
    fn label(&self) -> &'static str {
        "STORE-2"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        match seen {
            Seen::Fact { event: Event::JobFailed { why, .. }, .. } => {
                return Err(format!("the job fails: {why}"));
            }
            Seen::Fact { event: Event::JobStopped { .. }, .. } => {
                self.orders.borrow_mut().stop = None;
            }
            Seen::Began { .. } | Seen::Applied { .. } => self.was_cut = false,
            Seen::AgentExited { node, .. } => {
                self.orders.borrow_mut().notices.remove(node);
            }
            Seen::Announced { event: "node_excluded", message } => self.alerts += message,
            Seen::WorkerExited { worker, how } => {
                self.check_exit(world, world.worker(*worker), how)?;
            }
            _ => {}
        }
        self.newest.see(world, chronicle, seen);
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let now = world.now();
        self.was_cut |= now < self.orders.borrow().cut_until;
        if !self.is_able(world) {
            self.unable = now;
        }
        let saved = world.state().and_then(|job| job.checkpoints.keys().next_back());
        let next = (saved.map_or(0, |step| step.0) / self.save_every + 1) * self.save_every;
        self.due = (self.newest.committed > next).then(|| self.due.unwrap_or(now));
        // It cannot learn of the era that has replaced its own.
        let is_stranded = |node| !world.can_write(node) && !is_member(world, node);
        self.orders
            .borrow_mut()
            .stop
            .take_if(|node| world.agent(*node).is_none() || is_stranded(*node));
        let calm = self.able_for(world).min(now - self.orders.borrow().disturbed);
        if self.orders.borrow().stop.is_some() && calm > self.bound {
            return Err("a stop was accepted, but the job has not stopped".into());
        }
        // The pause before a retry grows with the time for which saves have failed.
        if let Some(due) = self.due
            && calm.min(now - due) > self.bound + (now - due).saturating_sub(calm)
        {
            return Err(format!("the checkpoint of step {next} is overdue"));
        }
        self.check_standbys(world)
    }

    fn excuses(&self) -> BTreeSet<Excuse> {
        self.excuses.clone()
    }
}
