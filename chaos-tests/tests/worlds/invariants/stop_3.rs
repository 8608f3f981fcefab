//! STOP-3: the job never goes on from an older step than one that it could have kept.
//!
//! Whenever [`routes`] finds a way to keep the newest step, the job owes that step. A further notice
//! cancels the debt if the state is still in memory, since the job could not have foreseen it. The
//! death of a node without a notice cancels nothing, so a world may kill only one (STORE-4). Nor
//! does a partition, unless the other side trains (STORE-5).

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use world::{Micros, Seen, World};

use super::{
    Excuse, Invariant, Orders,
    routes::{self, Limits, Route},
    trained::{Trained, saved_step},
};
use crate::{chronicle::Chronicle, scripted::SECOND};

/// Between two searches for a route.
const SEARCH_INTERVAL: Micros = SECOND / 4;
/// After a partition, the time in which a group may still train without knowing of the other.
const UNNOTICED: Micros = 3 * SECOND;
/// The notices of one wave come within this time.
const WAVE: Micros = 2 * SECOND;
/// After the last step of a world, the time in which the job reports on it.
const LAST_REPORTS: Micros = 2 * SECOND;

/// A step that could have been kept.
#[derive(Clone, Copy)]
struct Owed {
    step: u64,
    route: Route,
    since: Micros,
}

pub(super) struct NoStepIsLostInVain {
    label: &'static str,
    orders: Rc<RefCell<Orders>>,
    limits: Limits,
    trained: Trained,
    owed: Option<Owed>,
    /// The number of notices that `owed` takes into account.
    notices: usize,
    /// The latest step whose debt a later wave of notices has cancelled.
    cancelled: Option<u64>,
    next_search: Micros,
    /// When the world has shown all that it can.
    settled_at: Option<Micros>,
    excuses: BTreeSet<Excuse>,
}

impl NoStepIsLostInVain {
    pub(super) fn new(label: &'static str, orders: &Rc<RefCell<Orders>>, limits: Limits) -> Self {
        Self {
            label,
            orders: Rc::clone(orders),
            limits,
            trained: Trained::default(),
            owed: None,
            notices: 0,
            next_search: 0,
            settled_at: None,
            cancelled: None,
            excuses: BTreeSet::new(),
        }
    }

    fn excuse_for_loss(&self, orders: &Orders) -> Excuse {
        if orders.notices.values().all(|(given, deadline)| deadline - given < SECOND) {
            Excuse::NoNotice
        } else if self.cancelled == Some(self.trained.step()) {
            Excuse::FurtherNotice
        } else {
            Excuse::NoTimeOrRoom
        }
    }
}

impl Invariant for NoStepIsLostInVain {
    fn label(&self) -> &'static str {
        self.label
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Applied { at, state, .. } = seen else { return Ok(()) };
        let orders = self.orders.borrow();
        if orders.is_complete && Some(at.era) == world.state().map(|job| job.era) {
            self.settled_at.get_or_insert(world.now() + LAST_REPORTS);
        }
        let from = state.steps() - 1;
        if at.era >= self.trained.era && from < self.trained.step() {
            let mut ranks = (0..).map_while(|rank| world.rank(at.era, at.generation, rank));
            let trains_apart = at.era > self.trained.era
                && world.now() < orders.cut_until + UNNOTICED
                && ranks.all(|rank| orders.cut_off >> rank.node & 1 == 1);
            if trains_apart {
                self.excuses.insert(Excuse::BothGroupsTrained);
                self.owed = None;
                // The other side's further steps are lost too.
                self.trained.era = at.era;
                self.next_search = world.now() + UNNOTICED;
            } else if let Some(owed) = self.owed.filter(|owed| from < owed.step) {
                return Err(format!(
                    "route {:?} at {} ms could have kept step {}, but the job goes on from {from}",
                    owed.route,
                    owed.since / 1000,
                    owed.step
                ));
            } else if !self.excuses.contains(&Excuse::BothGroupsTrained) {
                self.excuses.insert(self.excuse_for_loss(&orders));
            }
        }
        self.trained.see(world, seen);
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        let now = world.now();
        let orders = self.orders.borrow();
        if orders.notices.len() != self.notices {
            self.notices = orders.notices.len();
            if self.trained.is_in_memory(world) {
                let is_later_wave = orders.notices.values().any(|(given, _)| given + WAVE < now);
                if let Some(owed) = self.owed.take()
                    && is_later_wave
                {
                    self.cancelled = Some(owed.step);
                }
                self.next_search = now;
            }
        }
        let step = self.trained.step();
        if now < self.next_search {
            return Ok(());
        }
        self.next_search = now + SEARCH_INTERVAL;
        if self.owed.is_none_or(|owed| owed.step < step)
            && let Some(route) = routes::find(world, &orders, &self.limits, &self.trained)
        {
            self.owed = Some(Owed { step, route, since: now });
        }
        if orders.is_complete && orders.ends_early {
            let saved = saved_step(world)?;
            let is_paid = self.owed.is_none_or(|owed| owed.step <= saved);
            if saved >= step {
                self.settled_at = Some(now);
            } else if is_paid && !self.trained.is_in_memory(world) {
                self.excuses.insert(self.excuse_for_loss(&orders));
                self.settled_at = Some(now);
            }
        }
        Ok(())
    }

    fn is_settled(&self, world: &World) -> bool {
        self.settled_at.is_some_and(|at| world.now() >= at)
    }

    fn excuses(&self) -> BTreeSet<Excuse> {
        self.excuses.clone()
    }
}
