//! Keeps slow evaluations out of the leader's loop.
//!
//! A choice among the layouts of thousands of ranks takes seconds, which is longer than a lease.
//! So costs that [defer](Costs::defers) answer only from their cache. After a miss, their owner
//! discards its result, lets another thread run the [`Search`] that fills the cache, and asks again.

use std::{
    ops::RangeInclusive,
    sync::{Arc, OnceLock},
};

use super::{Conditions, Costs, Evaluation, MAX_CACHED};
use crate::mesh::Mesh;

/// Meshes up to this size are evaluated inline: a whole choice takes a few milliseconds.
pub(super) const MAX_INLINE_RANKS: u32 = 64;

/// The first cache miss. Later misses are ignored, because its placeholder may have caused them.
#[derive(Debug)]
pub(super) struct Deferred {
    pub(super) search: Option<Search>,
    placeholder: Arc<Evaluation>,
    is_done: Arc<OnceLock<()>>,
}

/// A task that caches a missing evaluation, and all others of the choice that needed it.
#[derive(Debug)]
pub struct Search {
    costs: Box<Costs>,
    price: (Mesh, Vec<u32>),
    pub(super) choice: Option<(RangeInclusive<u32>, Conditions)>,
    is_done: Arc<OnceLock<()>>,
}

impl Search {
    pub fn run(self) {
        let (mesh, sizes) = self.price;
        self.costs.cached(mesh, sizes);
        if let Some((ranks, given)) = self.choice {
            _ = self.costs.choose(ranks, &given);
        }
        _ = self.is_done.set(());
    }
}

impl Costs {
    /// Whether a price was missing. If so, all answers are meaningless until [`Self::poll_search`].
    #[must_use]
    pub fn awaits_search(&self) -> bool {
        self.deferred.lock().is_some()
    }

    /// Returns the awaited search, once.
    #[must_use]
    pub fn take_search(&self) -> Option<Search> {
        self.deferred.lock().as_mut()?.search.take()
    }

    /// Call before each decision. Ends a finished search and bounds the cache, sparing new results.
    pub fn poll_search(&self) {
        if !self.awaits_search() && self.prices.lock().len() >= MAX_CACHED {
            self.prices.lock().clear();
        }
        self.deferred.lock().take_if(|deferred| deferred.is_done.get().is_some());
    }

    /// Records a miss, and returns the price of a single pipeline as a placeholder.
    pub(super) fn defer_price(&self, mesh: Mesh, sizes: Vec<u32>) -> Arc<Evaluation> {
        let first_miss = || {
            let small = Self::new(self.model.clone(), self.machine, self.parallel, None);
            let placeholder = small.price(Mesh { replicas: 1, shards: 1, ..mesh });
            let costs = Box::new(Self { defers: false, deferred: Arc::default(), ..self.clone() });
            let search =
                Search { costs, price: (mesh, sizes), choice: None, is_done: Arc::default() };
            Deferred { is_done: Arc::clone(&search.is_done), search: Some(search), placeholder }
        };
        Arc::clone(&self.deferred.lock().get_or_insert_with(first_miss).placeholder)
    }
}
