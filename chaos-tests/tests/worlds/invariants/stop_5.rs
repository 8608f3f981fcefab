//! STOP-5: a warned node uses its time, so the job never goes on from an older step than that of an
//! upload that could have ended before its nodes' deadlines.
//!
//! Later notices cancel that debt only if they leave too little time for the upload. So does the
//! fault of a node that writes it, or of that node's storage. Nothing that the job does cancels it.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use job_types::{Era, Generation};
use world::{Micros, Seen, World, WriteState};

use super::{
    Invariant, Orders,
    routes::{Limits, MARGIN, REQUESTS},
    trained::{Trained, saved_step},
    uploads::{self, Save, SaveKey},
};
use crate::chronicle::Chronicle;

struct Debt {
    /// The nodes that write the save.
    nodes: Vec<usize>,
    /// When the save can be committed, at the latest.
    due: Micros,
}

pub(super) struct UploadsAreFinished {
    orders: Rc<RefCell<Orders>>,
    limits: Limits,
    trained: Trained,
    debts: BTreeMap<SaveKey, Debt>,
}

impl UploadsAreFinished {
    pub(super) fn new(orders: &Rc<RefCell<Orders>>, limits: Limits) -> Self {
        let (orders, trained) = (Rc::clone(orders), Trained::default());
        Self { orders, limits, trained, debts: BTreeMap::new() }
    }

    /// What the job owes, once every rank has begun its part of the save.
    fn debt(&self, world: &World, save: &Save) -> Option<Debt> {
        let mut remaining = 0;
        for (worker, state) in &save.parts {
            match state.filter(|_| worker.alive)? {
                WriteState::Running => {
                    remaining = remaining.max(worker.writes_until().saturating_sub(world.now()));
                }
                WriteState::Stored => {}
                WriteState::Failed | WriteState::Cancelled => return None,
            }
        }
        let time = self.limits.beside_transfers(remaining) + REQUESTS * self.limits.latency;
        let nodes = save.parts.iter().map(|(worker, _)| worker.node).collect();
        Some(Debt { nodes, due: world.now() + time })
    }

    /// Only the saves up to the `newest` generation count. A rank may apply the last step of its
    /// generation after the next one has begun to save it.
    fn check(&self, step: u64, newest: Option<(Era, Generation)>) -> Result<(), String> {
        let is_owed = |&(era, generation, owed): &SaveKey| {
            owed.0 > step && newest.is_none_or(|newest| (era, generation) <= newest)
        };
        match self.debts.iter().find(|(save, _)| is_owed(save)) {
            Some(((_, generation, owed), debt)) => Err(format!(
                "generation {generation} could have saved step {owed} by {} ms, but the job keeps \
                 only step {step}",
                debt.due / 1000
            )),
            None => Ok(()),
        }
    }
}

impl Invariant for UploadsAreFinished {
    fn label(&self) -> &'static str {
        "STOP-5"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        self.trained.see(world, seen);
        match seen {
            Seen::Applied { at, state, .. } if at.era >= self.trained.era => {
                self.check(state.steps() - 1, Some((at.era, at.generation)))
            }
            _ => Ok(()),
        }
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        for save in uploads::running(world) {
            // Once a newer era has trained, the ledger accepts no save of the old one.
            let (era, ..) = save.key;
            if era >= self.trained.era && !self.debts.contains_key(&save.key) {
                self.debts.extend(self.debt(world, &save).map(|debt| (save.key, debt)));
            }
        }
        let orders = self.orders.borrow();
        self.debts.retain(|_, Debt { nodes, due }| {
            let has_time =
                |node| orders.notices.get(node).is_none_or(|(_, end)| *due + MARGIN <= *end);
            let writes =
                |node: &usize| world.can_write(*node) && !orders.stalled_storage.contains(node);
            let works = orders.cut_until < world.now() && nodes.iter().all(writes);
            nodes.iter().all(has_time) && (works || world.now() > *due + MARGIN)
        });
        // A world may end as soon as the state is lost.
        if !self.debts.is_empty() && !self.trained.is_in_memory(world) {
            let saved = saved_step(world)?;
            self.debts.retain(|(.., step), _| step.0 > saved);
            if self.debts.values().any(|debt| world.now() > debt.due + MARGIN) {
                return self.check(saved, None);
            }
        }
        Ok(())
    }
}
