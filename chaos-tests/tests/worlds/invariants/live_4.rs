//! LIVE-4: every pause is bounded, and a job that does not train says why.

use std::{cell::RefCell, rc::Rc};

use job::{state::Standing, vocabulary::Event};
use world::{Micros, Seen, World};

use super::{
    Invariant, Orders,
    newest::{Newest, lives},
};
use crate::{chronicle::Chronicle, scripted::SECOND};

/// The bounds with default timeouts. Each has 2 s for a worker's start, the transfer and the step.
const WITH_QUORUM: Micros = 8 * SECOND;
pub(super) const WITHOUT_QUORUM: Micros = 20 * SECOND;
/// State that only silent nodes hold is awaited once.
pub(super) const WITHOUT_STATE: Micros = WITHOUT_QUORUM + 60 * SECOND;

#[derive(Default)]
pub(super) struct PausesAreBounded {
    orders: Rc<RefCell<Orders>>,
    newest: Newest,
    /// The latest step, or the latest time at which the job could not have made one.
    excused: Micros,
    /// The largest bound that has applied since then.
    bound: Micros,
    /// The latest step, or the latest time at which `status` gave a reason.
    explained: Micros,
}

impl PausesAreBounded {
    pub(super) fn new(orders: &Rc<RefCell<Orders>>) -> Self {
        Self { orders: Rc::clone(orders), ..Self::default() }
    }
}

impl Invariant for PausesAreBounded {
    fn label(&self) -> &'static str {
        "LIVE-4"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        self.newest.see(world, chronicle, seen);
        if let Seen::Applied { .. } | Seen::Fact { event: Event::JobStopped { .. }, .. } = seen {
            (self.excused, self.explained, self.bound) = (world.now(), world.now(), 0);
        }
        // Failures in quick succession hide the loss of the quorum from `watch`.
        if let Seen::EraBegun { .. } = seen {
            self.bound = self.bound.max(WITHOUT_QUORUM);
        }
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let now = world.now();
        let Some(job) = world.state().filter(|_| now > self.excused + SECOND) else {
            return Ok(());
        };
        let agents = || (0..world.nodes()).filter_map(|node| world.agent(node));
        if agents().next().is_none() || agents().any(|agent| agent.waiting().is_some()) {
            self.explained = now;
        }
        let disturbed = self.orders.borrow().disturbed;
        if now > self.explained.max(disturbed) + WITH_QUORUM {
            return Err("the job does not train, and no node's status says why".into());
        }
        let stays = |node: &usize| {
            let member = world.agent(*node).and_then(|agent| agent.member());
            world.stays(*node) && member.is_none_or(|me| me.standing != Standing::Leaving)
        };
        if (0..world.nodes()).filter(stays).count() < job.spec.min_nodes as usize {
            (self.excused, self.bound) = (now, 0);
        }
        self.bound = self.bound.max(match self.newest.is_known_to(world, lives) {
            false => WITHOUT_STATE,
            // An election takes a moment.
            true if now < disturbed + 3 * SECOND && job.plan.is_some() => WITH_QUORUM,
            true if world.with_quorum().contains(&true) => WITH_QUORUM,
            true => WITHOUT_QUORUM,
        });
        match now > self.excused.max(disturbed) + self.bound {
            true => Err(format!("no step within {} s", self.bound / SECOND)),
            false => Ok(()),
        }
    }
}
