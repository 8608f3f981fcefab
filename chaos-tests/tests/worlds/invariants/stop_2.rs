//! STOP-2: living nodes save the state that they hold before they exit or wait for long, and a stop
//! that was accepted happens.

use std::{cell::RefCell, rc::Rc};

use job::vocabulary::Event;
use world::{Micros, Seen, Worker, World};

use super::{
    Invariant, Orders,
    live_4::{WITHOUT_QUORUM, WITHOUT_STATE},
    newest::{Newest, lives},
};
use crate::{chronicle::Chronicle, scripted::SECOND};

/// A node may leave because it counts on one whose death is too recent to be known.
const UNNOTICED: Micros = 3 * SECOND / 2;
const LONG_WAIT: Micros = 30 * SECOND;

#[derive(Default)]
pub(super) struct StateIsSaved {
    orders: Rc<RefCell<Orders>>,
    newest: Newest,
    stepped: Micros,
    /// The latest time at which the living nodes did not have the newest state.
    incomplete: Micros,
}

impl StateIsSaved {
    pub(super) fn new(orders: &Rc<RefCell<Orders>>) -> Self {
        Self { orders: Rc::clone(orders), ..Self::default() }
    }
}

impl Invariant for StateIsSaved {
    fn label(&self) -> &'static str {
        "STOP-2"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        let (newest, step) = (&self.newest, self.newest.committed);
        if newest.rollback(seen).is_some() && newest.is_held_by(world, lives) {
            return Err(format!("the job rolls back, but living workers hold step {step}"));
        }
        match seen {
            Seen::Applied { .. } => self.stepped = world.now(),
            Seen::Fact { event: Event::JobStopped { .. }, .. } => {
                self.orders.borrow_mut().stop = None
            }
            Seen::WorkerExited { worker, how } => {
                let worker = world.worker(*worker);
                let lived = |of: &Worker| lives(of) || std::ptr::eq(of, worker);
                if !worker.is_faulty()
                    && !newest.is_saved(world)
                    && world.now() > self.orders.borrow().death + UNNOTICED
                    && newest.is_known_to(world, lived)
                    && !newest.is_held_by(world, lives)
                {
                    return Err(format!("a worker {how}, and step {step} is lost with it"));
                }
            }
            _ => {}
        }
        self.newest.see(world, chronicle, seen);
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let (now, mut orders) = (world.now(), self.orders.borrow_mut());
        orders.stop.take_if(|node| world.agent(*node).is_none());
        if orders.stop.is_none() && now < self.stepped + SECOND {
            return Ok(());
        }
        if !self.newest.is_known_to(world, lives) {
            self.incomplete = now;
        }
        let due = (orders.disturbed.max(self.incomplete) + WITHOUT_QUORUM)
            .min(orders.disturbed + WITHOUT_STATE);
        if orders.stop.is_some() && now > due {
            return Err("a stop was accepted, but the job has not stopped".into());
        }
        let since = self.stepped.max(self.incomplete).max(orders.disturbed);
        match now > since + LONG_WAIT && !self.newest.is_saved(world) {
            true => Err("the job waits, and has not saved its state".into()),
            false => Ok(()),
        }
    }
}
