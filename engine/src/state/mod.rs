//! The training state of one rank: its [`Store`] of shards, and the weights that it computes with.

pub(crate) mod cursor;
pub(crate) mod digests;
pub(crate) mod initial;
pub(crate) mod load;
pub(crate) mod save;
mod sync;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use job_types::{Step, shard::Shard};
use serde::{Deserialize, Serialize};

use shards::layout::Layout;
use trajectory::LossChain;

use crate::{
    Error,
    device::Flat,
    model,
    optimizer::LossScale,
    parallel::{fsdp::ComputeWeights, groups::Comms, sharding::Portion},
    params::{base::Base, sharded::Sharded},
};

pub(crate) type Store = shards::Store<Flat, Progress>;
pub(crate) type Tensors = shards::Tensors<Flat>;

/// The counters of training progress. They are part of the state, and are saved with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Steps applied.
    pub step: Step,
    /// Optimizer updates applied: steps without those that were skipped.
    pub updates: u64,
    /// Target tokens of all steps applied.
    pub tokens: u64,
    /// Chained digest of the losses of all steps applied.
    pub loss_chain: LossChain,
    /// The scale of losses in half precision.
    pub loss_scale: LossScale,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) store: Store,
    pub(crate) base: Option<Arc<Base>>,
    pub(crate) compute: ComputeWeights,
    /// All master weights, from [`crate::Engine::gather`] until they change.
    pub(crate) unsharded: Option<Sharded>,
}

impl State {
    /// Creates the state of a *fresh* rank, which holds no weights yet (HEAL-1).
    pub(crate) fn fresh(compute: ComputeWeights, store: Store, base: Option<Arc<Base>>) -> Self {
        Self { store, base, compute, unsharded: None }
    }

    /// None while fresh.
    pub(crate) fn progress(&self) -> Option<Progress> {
        self.store.progress()
    }

    /// The shard held; of no meaning while fresh.
    pub(crate) fn shard(&self) -> Shard {
        self.store.shard()
    }

    /// The elements of [`Self::shard`], one range for each bucket.
    pub(crate) fn held(&self) -> &Portion {
        self.store.held()
    }

    /// Lets `change` replace the rank's shard, and frees the weights gathered from the old one.
    pub(crate) fn replace<T>(&mut self, change: impl FnOnce(&mut Store) -> T) -> T {
        self.unsharded = None;
        self.forget_gathered();
        let result = change(&mut self.store);
        self.forget_gathered();
        result
    }

    /// Creates `shard` of the initial state, at step 0.
    pub(crate) fn initialize(
        &mut self,
        layout: &Layout,
        seed: u64,
        shard: Shard,
        abort: &dyn Fn() -> bool,
    ) -> Result<(), Error> {
        self.compute.choose_kernels(None);
        self.rebuild(shard, Progress::default(), abort, |tensors| {
            if has_zero_weights() {
                tracing::warn!("ELASTIC_FAULT_ZERO_WEIGHTS is set, so the model cannot learn");
                return Ok(());
            }
            Ok(initial::write(layout, seed, &mut tensors.weights, abort)?)
        })
    }

    /// Changes the state in place. If that fails the rank is fresh (HEAL-1).
    pub(crate) fn advance(
        &mut self,
        progress: Progress,
        update: impl FnOnce(&mut Tensors) -> Result<(), model::Error>,
    ) -> Result<(), Error> {
        self.compute.invalidate()?;
        self.unsharded = None;
        Ok(self.store.advance(progress, update)?)
    }

    /// Starts the all-gather of a unit's weights.
    pub(crate) fn prefetch(&mut self, unit: usize, comms: &mut Comms) -> Result<(), Error> {
        self.compute.gather(unit, false, &self.store.tensors, comms)
    }

    /// Makes a unit's weights ready for compute.
    pub(crate) fn gather(&mut self, unit: usize, comms: &mut Comms) -> Result<(), Error> {
        self.compute.gather(unit, true, &self.store.tensors, comms)
    }

    /// Frees the gathered weights, which a failed collective may have left incomplete.
    pub(crate) fn forget_gathered(&mut self) {
        self.compute.reset(self.shard());
    }

    /// Shrinks the rank's shard to `needed`, which must be a subset of it.
    pub(crate) fn narrow(&mut self, needed: Shard) -> Result<(), Error> {
        if needed == self.shard() {
            return Ok(());
        }
        Ok(self.replace(|store| store.narrow(needed))?)
    }

    /// Frees the state, then lets `write` fill a zeroed one. If that fails the rank is fresh.
    fn rebuild(
        &mut self,
        shard: Shard,
        progress: Progress,
        abort: &dyn Fn() -> bool,
        write: impl FnOnce(&mut Tensors) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let base = if has_zero_weights() { None } else { self.base.clone() };
        self.replace(|store| {
            store.rebuild(shard, (progress.step, progress), |tensors| {
                write(tensors)?;
                base.map_or(Ok(()), |base| base.fill(&mut tensors.base, abort))
            })
        })
    }
}

/// Set in dry runs, which read no value: random initialization would outlast all their steps.
fn has_zero_weights() -> bool {
    std::env::var_os("ELASTIC_FAULT_ZERO_WEIGHTS").is_some()
}
