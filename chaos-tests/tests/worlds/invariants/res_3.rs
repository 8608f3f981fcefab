//! RES-3: no node waits in vain. One that can never join its job exits, and after a clean stop
//! nobody waits for nodes that can hold nothing.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use job::vocabulary::Event;
use world::{Access, Micros, Seen, World};

use super::{Invariant, Orders};
use crate::{chronicle::Chronicle, scripted::SECOND};

/// How long a node without the job's folder waits for its leader.
const PATIENCE: Micros = 60 * SECOND;

pub(super) struct NoWaitInVain {
    orders: Rc<RefCell<Orders>>,
    bound: Micros,
    /// The latest time at which each node had no agent, or one that could still join.
    hopeful: Vec<Micros>,
    /// The nodes that have had the job's folder. They wait for it to come back.
    had_folder: BTreeSet<usize>,
    /// The leader of a stopped job. The stop is clean once it has exited, and so recorded the end.
    leaders: Vec<usize>,
    /// While the job is stopped: the latest time at which it could not have resumed.
    stopped: Option<Micros>,
    /// When it was started after that.
    started: Option<Micros>,
}

impl NoWaitInVain {
    pub(super) fn new(orders: &Rc<RefCell<Orders>>, bound: Micros) -> Self {
        Self {
            orders: Rc::clone(orders),
            bound,
            hopeful: Vec::new(),
            had_folder: BTreeSet::new(),
            leaders: Vec::new(),
            stopped: None,
            started: None,
        }
    }
}

impl Invariant for NoWaitInVain {
    fn label(&self) -> &'static str {
        "RES-3"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        match seen {
            Seen::Fact { era, .. } if world.state().is_some_and(|job| job.era > *era) => {}
            // Without a seal, silent nodes may hold steps that the stop could not save.
            Seen::Fact { event: Event::JobStopped { .. }, state, .. } if state.is_sealed() => {
                self.leaders = world.leaders();
                self.started = None;
            }
            Seen::AgentExited { node, .. } if self.leaders.contains(node) => {
                self.leaders.clear();
                self.stopped = Some(world.now());
            }
            Seen::Fact { event: Event::JobStarted { .. }, .. } => self.started = Some(world.now()),
            Seen::Fact { event: Event::Sealed { .. }, .. } => {
                self.leaders.clear();
                self.stopped = None;
            }
            _ => {}
        }
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let now = world.now();
        let Some(job) = world.state() else { return Ok(()) };
        self.hopeful.resize(world.nodes(), now);
        for (node, hopeful) in self.hopeful.iter_mut().enumerate() {
            let is_behind = world.agent(node).is_some_and(|agent| agent.job().era < job.era);
            self.had_folder.extend(world.can_write(node).then_some(node));
            let limit = match world.access(node) {
                _ if !is_behind || !world.runs(node) => None,
                Access::OtherFolder if self.had_folder.contains(&node) => None,
                Access::OtherFolder if has_rank(world, node) => Some(11 * PATIENCE + self.bound),
                Access::OtherFolder => Some(PATIENCE + self.bound),
                Access::Works | Access::ReadOnly if world.is_outdated(node) => Some(self.bound),
                _ => None,
            };
            match limit {
                None => *hopeful = now,
                Some(limit) if now > *hopeful + limit => {
                    return Err(format!("{} can never join, and does not exit", world.name(node)));
                }
                Some(_) => {}
            }
        }
        // Nodes that vanish from a job that has started again may hold something.
        if self.started.is_some_and(|started| self.orders.borrow().vanished > started) {
            self.stopped = None;
        }
        let Some(stopped) = &mut self.stopped else { return Ok(()) };
        let is_back = |node: &usize| {
            world.runs(*node)
                && world.stays(*node)
                && world.can_write(*node)
                && !world.is_outdated(*node)
        };
        if (0..world.nodes()).filter(is_back).count() < job.spec.min_nodes as usize {
            *stopped = now;
        }
        let orders = self.orders.borrow();
        match now > (*stopped).max(orders.disturbed).max(orders.cut_until) + self.bound {
            true => Err("enough nodes are back after a stop, and the job does not resume".into()),
            false => Ok(()),
        }
    }
}

/// As far as the node knows.
fn has_rank(world: &World, node: usize) -> bool {
    let mut ranks = world.agent(node).into_iter().flat_map(|agent| &agent.job().sealed_members);
    ranks.any(|rank| rank.node == *world.name(node))
}
