//! GRAY-3: a job with long steps and slow mesh changes waits for a member that is about to return,
//! and not for long for one that is dead.

use std::{cell::Cell, rc::Rc};

use job::vocabulary::Event;
use world::{Micros, Seen, World};

use super::Invariant;
use crate::{chronicle::Chronicle, scripted::SECOND};

/// For a world whose only faults are short pauses.
pub(super) struct NoStepIsAbandoned;

impl Invariant for NoStepIsAbandoned {
    fn label(&self) -> &'static str {
        "GRAY-3"
    }

    fn see(&mut self, _: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        match seen {
            Seen::Fact { event: Event::Planned { failure: true, reason, .. }, .. } => {
                Err(format!("a short pause changes the mesh: {reason}"))
            }
            Seen::EraBegun { era, .. } => Err(format!("a short pause begins era {era}")),
            _ => Ok(()),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Loss {
    /// Its replacement is ready sooner than a mesh change would end.
    WorkerCrash,
    /// Of a node, which leaves a quorum.
    SilentDeath,
}

/// For a world with a single loss.
pub(super) struct OneMeshChange {
    loss: Loss,
    lost_at: Rc<Cell<Option<Micros>>>,
    plans: u32,
    is_explained: bool,
}

impl OneMeshChange {
    pub(super) fn new(loss: Loss, lost_at: &Rc<Cell<Option<Micros>>>) -> Self {
        Self { loss, lost_at: Rc::clone(lost_at), plans: 0, is_explained: false }
    }
}

impl Invariant for OneMeshChange {
    fn label(&self) -> &'static str {
        "GRAY-3"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Some(lost_at) = self.lost_at.get() else { return Ok(()) };
        let Seen::Fact { event: Event::Planned { reason, .. }, .. } = seen else { return Ok(()) };
        self.plans += 1;
        if self.plans > 1 {
            return Err(format!("{:?} costs a second mesh change: {reason}", self.loss));
        }
        let waited = world.now() - lost_at;
        let limit = match self.loss {
            Loss::WorkerCrash => 6 * SECOND,
            Loss::SilentDeath => 7_500_000,
        };
        if waited > limit {
            return Err(format!("the plan comes {} ms after {:?}", waited / 1000, self.loss));
        }
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        if self.lost_at.get().is_some() && self.plans == 0 {
            let mut leaders = world.leaders().into_iter().filter_map(|node| world.agent(node));
            self.is_explained |= leaders.any(|agent| agent.waiting().is_some());
        }
        Ok(())
    }

    fn end(&mut self, _: &World, _: &Chronicle) -> Result<(), String> {
        match self.is_explained {
            true => Ok(()),
            false => Err("the leader's status gave no reason for a wait".into()),
        }
    }
}
