//! STORE-2: while nodes that can write hold the newest state, or can be sent it, the job saves. A
//! node that cannot write stands by, and the others say why.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use job::{NodeId, unstable::Event};
use world::{
    Micros, Worker, World,
    unstable::{Seen, prelude::*},
};

use super::{
    Invariant, Orders,
    newest::{Newest, lives},
};
use crate::{chronicle::Chronicle, scripted::SECOND};

/// A node may leave because it counts on one whose loss is too recent to be known.
const UNNOTICED: Micros = 3 * SECOND;
/// The requests that claim an era, on the slowest bucket.
const SLOW_CLAIM: Micros = 10 * SECOND;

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
    /// The number of workers that had been started when the job was last restarted from outside.
    replaced_workers: usize,
    /// The nodes that were evicted during a partition, since the newest seal. They cannot know
    /// whether the others have trained on.
    cut_off: BTreeSet<NodeId>,
    /// When a machine was last taken at the end of its notice.
    reclaimed: Micros,
    /// The nodes that have ever had the job's folder.
    had_folder: BTreeSet<usize>,
    /// One of them has lost it, which has turned recovery from quorum loss off.
    is_recovery_off: bool,
    /// The latest time at which no step was unsaved.
    all_saved: Micros,
    /// The newest era is that of a late claim, and has made no step.
    has_late_claim: bool,
    /// The messages of all `node_excluded` alerts.
    alerts: String,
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
            replaced_workers: 0,
            cut_off: BTreeSet::new(),
            reclaimed: 0,
            had_folder: BTreeSet::new(),
            is_recovery_off: false,
            all_saved: 0,
            has_late_claim: false,
            alerts: String::new(),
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

    /// Whether an era that begins now was being claimed when a partition healed. Only the steps since
    /// then are lost.
    fn is_late_claim(&self, world: &World) -> bool {
        let healed = self.orders.borrow().cut_until;
        healed > 0
            && self.all_saved >= healed
            && (healed..healed + SLOW_CLAIM).contains(&world.now())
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
            let plan = world.state().and_then(|job| job.plan.as_ref());
            if plan.is_some_and(|plan| plan.members.iter().any(|rank| rank.worker.node == *name)) {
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
        let newest = &self.newest;
        match seen {
            Seen::Fact { event: Event::JobFailed { why, .. }, .. } => {
                return Err(format!("the job fails: {why}"));
            }
            Seen::Fact { event: Event::JobStopped { .. }, .. } => {
                self.orders.borrow_mut().stop = None;
            }
            Seen::Fact { event: Event::NodeEvicted { node, .. }, .. }
                if world.now() < self.orders.borrow().cut_until =>
            {
                self.cut_off.insert(node.clone());
            }
            Seen::Fact { event: Event::Sealed { .. }, .. } => self.cut_off.clear(),
            Seen::Fact { event: Event::ReformingSet(reforming), .. } => {
                let mut members = (0..world.nodes()).filter(|node| is_member(world, *node));
                self.is_recovery_off =
                    !reforming.automatic && members.all(|node| self.had_folder.contains(&node));
            }
            Seen::AgentExited { node, .. } => {
                self.orders.borrow_mut().notices.remove(node);
            }
            Seen::Announced { event: "node_excluded", message } => self.alerts += message,
            Seen::EraBegun { .. } if self.is_late_claim(world) => self.has_late_claim = true,
            Seen::Applied { at, .. } if Some(at.era) == world.state().map(|job| job.era) => {
                self.has_late_claim = false;
            }
            Seen::WorkerExited { .. } if self.has_late_claim => {}
            // A node that starts while the job can show no sign of life restarts it (LG-3).
            Seen::EraBegun { node, .. }
                if self.able_for(world) < self.bound || self.is_recovery_off =>
            {
                let has_worker = |worker: &Worker| worker.node == *node && lives(worker);
                if !world.workers().iter().any(has_worker) {
                    self.replaced_workers = world.workers().len();
                }
            }
            Seen::WorkerExited { worker, .. } if *worker < self.replaced_workers => {}
            Seen::WorkerExited { worker, how } => {
                let worker = world.worker(*worker);
                let lived = |other: &Worker| lives(other) || std::ptr::eq(other, worker);
                let notice = self.orders.borrow().notices.get(&worker.node).copied();
                // A notice that has run out must have been enough.
                let needed = match notice {
                    // The job has been restarted with other keys.
                    _ if world.is_outdated(worker.node) => Micros::MAX,
                    Some(_) if self.cut_off.contains(world.name(worker.node)) => Micros::MAX,
                    _ if !worker.is_faulty() => UNNOTICED,
                    Some((given, deadline)) if world.now() >= deadline => deadline - given - SECOND,
                    _ => Micros::MAX,
                };
                // That was a failure too, unless this machine is taken with the same notice.
                let was_disturbed = notice.is_some_and(|(given, deadline)| {
                    (given..deadline - SECOND).contains(&self.reclaimed)
                });
                if notice.is_some_and(|(_, deadline)| world.now() >= deadline) && !was_disturbed {
                    self.reclaimed = world.now();
                }
                if self.able_for(world) >= needed
                    && !was_disturbed
                    && !newest.is_saved(world)
                    && newest.is_known_to(world, lived)
                    && !newest.is_held_by(world, lives)
                {
                    let step = newest.committed;
                    return Err(format!("a worker {how}, and step {step} is lost with it"));
                }
            }
            _ => {}
        }
        self.newest.see(world, chronicle, seen);
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let now = world.now();
        self.had_folder.extend((0..world.nodes()).filter(|node| world.can_write(*node)));
        if self.newest.is_saved(world) {
            self.all_saved = now;
        }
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
}
