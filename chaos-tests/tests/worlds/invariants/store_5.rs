//! STORE-5: a group that has trained no step never displaces newer state that living nodes hold.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use job_types::Era;
use world::{Micros, Seen, World};

use super::{
    Excuse, Invariant, Orders,
    trained::{Trained, saved_step},
};
use crate::chronicle::Chronicle;

#[derive(Default)]
pub(super) struct NoIdleGroupDisplacesState {
    orders: Rc<RefCell<Orders>>,
    /// The time in which two groups that can reach each other and the storage must meet.
    bound: Micros,
    trained: Trained,
    /// The newest era that has begun.
    era: Era,
    /// While that era has trained no step: the workers that last held the whole state between them.
    holders: Vec<usize>,
    /// The latest time at which they were cut off or paused, or none of them could write.
    hidden: Micros,
    excuses: BTreeSet<Excuse>,
}

impl NoIdleGroupDisplacesState {
    pub(super) fn new(orders: &Rc<RefCell<Orders>>, bound: Micros) -> Self {
        Self { orders: Rc::clone(orders), bound, ..Self::default() }
    }

    fn can_be_found(&self, world: &World) -> bool {
        let orders = self.orders.borrow();
        let nodes = || self.holders.iter().map(|worker| world.worker(*worker).node);
        world.now() >= orders.cut_until
            && nodes().all(|node| !world.is_paused(node))
            && nodes().any(|node| world.can_write(node) && !orders.stalled_storage.contains(&node))
    }
}

impl Invariant for NoIdleGroupDisplacesState {
    fn label(&self) -> &'static str {
        "STORE-5"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        match seen {
            Seen::EraBegun { era, .. } => self.era = self.era.max(*era),
            Seen::Applied { at, state, .. } if at.era > self.trained.era => {
                let step = self.trained.step();
                let is_usable = |worker: &usize| !world.is_outdated(world.worker(*worker).node);
                if state.steps() <= step && self.holders.iter().any(is_usable) {
                    if world.now() > self.hidden + self.bound {
                        return Err(format!("a new group ignores the holders of step {step}"));
                    }
                    self.excuses.insert(Excuse::BothGroupsTrained);
                }
            }
            _ => {}
        }
        self.trained.see(world, seen);
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let before = std::mem::take(&mut self.holders);
        if self.era <= self.trained.era {
            self.hidden = world.now();
            return Ok(());
        }
        let holds = |worker: &usize| !self.trained.shards(world.worker(*worker)).is_empty();
        if self.trained.is_in_memory(world) {
            self.holders = (0..world.workers().len()).filter(holds).collect();
            if !self.can_be_found(world) {
                self.hidden = world.now();
            }
            return Ok(());
        }
        let dropped = before.iter().filter(|worker| !holds(worker));
        let dropped = Vec::from_iter(dropped.map(|worker| world.worker(*worker)));
        let step = self.trained.step();
        if dropped.is_empty()
            || dropped.iter().any(|worker| worker.is_faulty())
            || saved_step(world)? >= step
        {
            return Ok(());
        }
        let has_entered = |node: usize| {
            let agent = world.agent(node).filter(|agent| !agent.is_exiting());
            agent.is_some_and(|agent| agent.job().era > self.trained.era)
        };
        let excuse = if dropped.iter().any(|worker| world.is_outdated(worker.node)) {
            Excuse::Reconfigured
        } else if dropped.iter().any(|worker| !has_entered(worker.node)) {
            Excuse::HolderExited
        } else if world.now() < self.orders.borrow().cut_until
            && before.iter().any(|worker| !has_entered(world.worker(*worker).node))
        {
            // The new group has only a part of the state, and the rest is still cut off.
            Excuse::BothGroupsTrained
        } else {
            return Err(format!("idle era {} displaces the state of step {step}", self.era));
        };
        self.excuses.insert(excuse);
        Ok(())
    }

    fn excuses(&self) -> BTreeSet<Excuse> {
        self.excuses.clone()
    }
}
