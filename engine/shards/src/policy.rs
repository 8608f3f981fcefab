//! What a trainer does between steps and after the last one: divergence (DIV-1), loss explosions
//! (DIV-2), peer copies, integrity checks (SDC-1), rebalancing (SLOW-1) and the final report.
//!
//! The decisions and their order are here. A trainer implements [`Rank`] to carry them out. Every
//! function is collective: all ranks call it together, and reach the same decision.

use std::time::{Duration, Instant};

use job_types::{
    Step,
    divergence::Divergence,
    explosion::Rise,
    finish::{FinalDigests, FinalReport},
    health::Health,
    integrity::{Checksum, Corruption, Mismatch},
    shard::{Shard, Source},
};
use layouts::{
    Sharding,
    stragglers::{NORMAL, Workload},
};
use trajectory::LossChain;
use transport::collective::Communicator;

use crate::{Checked, Cluster, Error};

/// The arguments of a collective operation.
pub struct Context<'a> {
    /// All ranks of the generation.
    pub comm: &'a mut dyn Communicator,
    /// Reports progress to the watchdog, and returns whether the generation is over.
    pub abort: &'a dyn Fn() -> bool,
    /// For collectives.
    pub deadline: Instant,
}

/// A rank's fault-tolerance settings, and their state in the current generation.
#[derive(Debug)]
pub struct Protection {
    /// Steps between integrity checks. 0 disables them.
    pub check_interval: u64,
    /// Whether micro-batches move away from slow ranks.
    pub rebalances: bool,
    /// How long a rank may be slow before it asks to be replaced.
    pub replace_after: Option<Duration>,
    /// Determines which workloads are possible.
    pub sharding: Sharding,
    /// Set once the ranks of the generation have introduced themselves.
    pub cluster: Option<Cluster>,
    /// The result of a failed integrity check.
    pub corruption: Option<Corruption>,
}

/// A rank's training progress. It is the same on all ranks.
#[derive(Clone, Copy, Debug)]
pub struct Status {
    /// Steps applied.
    pub step: Step,
    /// Micro-batches in the next step.
    pub micro_batches: u32,
    /// How many of the latest steps were non-finite.
    pub non_finite: u64,
    /// The current run of high losses.
    pub rise: Option<Rise>,
    /// The digest of all losses.
    pub loss_chain: LossChain,
}

/// The operations that differ between trainers.
pub trait Rank {
    /// The trainer's error.
    type Error;

    /// Converts an error of this crate.
    fn error(error: Error) -> Self::Error;

    /// Fails unless the rank is between two steps.
    fn status(&self) -> Result<Status, Self::Error>;

    /// The rank's [`Protection`], and when its state last passed an integrity check.
    fn protection(&mut self) -> (&mut Protection, &mut Checked);

    /// Runs first in [`protect`]. Returns `false` if training stops before the next step.
    fn begin_step(&mut self, cx: &mut Context) -> Result<bool, Self::Error>;

    /// Creates the peer copies from these sources.
    fn copy_to_peers(&mut self, sources: &[Source], cx: &mut Context) -> Result<(), Self::Error>;

    /// Checksums of the state that other ranks hold too, and of a micro-batch that all recompute.
    fn integrity_checksums(&mut self, cx: &mut Context) -> Result<Vec<Checksum>, Self::Error>;

    /// Drops the corrupt state.
    fn drop_state(&mut self);

    /// Whether all ranks have the memory for unequal shares. A trainer that calls
    /// [`Cluster::limit_rebalancing`] needs no check here.
    fn can_rebalance(&mut self, _: &mut Context) -> Result<bool, Self::Error> {
        Ok(true)
    }

    /// Uses this workload from the next step on.
    fn assign(&mut self, workload: Workload);
}

/// Why the job fails, or rolls back.
#[derive(Clone, Copy, Debug)]
pub struct Diverged {
    /// The steps that a rollback skips.
    pub steps: Divergence,
    /// Set if the loss is finite, but has exploded.
    pub explosion: Option<Rise>,
}

/// The outer error is a failure of this rank. The inner one means that the job has diverged.
pub type Outcome<T, R> = Result<Result<T, Diverged>, <R as Rank>::Error>;

impl Diverged {
    /// The error message, with the `advice` for a restart.
    pub fn message(&self, advice: &str) -> String {
        match self.explosion {
            Some(rise) => format!(
                "{rise}{advice}. If the rise is expected, set training.max_high_loss_steps = 0"
            ),
            None => format!("{}{advice}", self.steps),
        }
    }
}

impl Protection {
    /// The report of a rank that holds these shards.
    pub fn health(&self, shards: Vec<Shard>) -> Health {
        let mut health = Health::default();
        (health.shards, health.corruption) = (shards, self.corruption.clone());
        self.cluster.iter().for_each(|cluster| cluster.report(&mut health, self.replace_after));
        health
    }
}

/// The `count` non-finite steps up to `last`, if there are at least `limit`.
pub fn divergence(last: Step, count: u64, limit: u64) -> Option<Divergence> {
    let first = Step(last.next().0.saturating_sub(count));
    (count >= limit.max(1)).then_some(Divergence { first, last })
}

/// Stops a run that has diverged, and otherwise calls [`protect`].
pub fn before_step<R: Rank>(
    rank: &mut R,
    max_non_finite_steps: u32,
    cx: &mut Context,
) -> Outcome<(), R> {
    let Status { step, non_finite, rise, .. } = rank.status()?;
    let exploded = rise.and_then(Rise::divergence);
    let diverged = match (divergence(step, non_finite, max_non_finite_steps.into()), exploded) {
        (Some(steps), _) => Diverged { steps, explosion: None },
        (None, Some(steps)) => Diverged { steps, explosion: rise },
        (None, None) => return protect(rank, cx).map(Ok),
    };
    // A faulty device looks like divergence.
    check_integrity(rank, cx)?;
    Ok(Err(diverged))
}

/// Creates missing peer copies, checks integrity when that is due, and moves micro-batches away
/// from slow ranks.
pub fn protect<R: Rank>(rank: &mut R, cx: &mut Context) -> Result<(), R::Error> {
    if !rank.begin_step(cx)? {
        return Ok(());
    }
    let Status { step, micro_batches, .. } = rank.status()?;
    if let Some(sources) = cluster(rank).and_then(|cluster| cluster.unprotected()) {
        rank.copy_to_peers(&sources, cx)?;
    }
    let (&mut Protection { check_interval, rebalances, sharding, .. }, checked) = rank.protection();
    if checked.is_due(step, check_interval) {
        check_integrity(rank, cx)?;
    }
    let changed = cluster(rank).map_or(Ok(None), |cluster| cluster.measure(cx.comm, cx.deadline));
    let new_slowdowns = changed.map_err(R::error)?;
    if rebalances && let Some(mut slowdowns) = new_slowdowns {
        if !rank.can_rebalance(cx)? {
            tracing::warn!("not rebalancing: the other ranks may lack the memory for more work");
            slowdowns.fill(NORMAL);
        }
        if let Some(cluster) = cluster(rank) {
            cluster.rebalance(sharding, micro_batches, &slowdowns);
        }
    }
    if let Some(workload) = cluster(rank).and_then(|cluster| cluster.workload(step)) {
        rank.assign(workload);
    }
    Ok(())
}

/// Compares all ranks, unless they have passed a check at this step. On a mismatch every rank
/// drops its state, and the generation is aborted.
pub fn check_integrity<R: Rank>(rank: &mut R, cx: &mut Context) -> Result<(), R::Error> {
    let step = rank.status()?.step;
    let (protection, checked) = rank.protection();
    if protection.check_interval == 0 || protection.cluster.is_none() || !checked.is_due(step, 1) {
        return Ok(());
    }
    let own = rank.integrity_checksums(cx)?;
    let (Protection { cluster: Some(cluster), .. }, checked) = rank.protection() else {
        return Ok(());
    };
    let found = cluster.compare(cx.comm, &own, (step, checked), cx.deadline);
    let Some(mut corruption) = found.map_err(R::error)? else { return Ok(()) };
    let retried = confirm_blame(rank, &own, &mut corruption.mismatch, cx);
    rank.drop_state();
    tracing::error!("{corruption}");
    let (protection, _) = rank.protection();
    (protection.corruption, protection.cluster) = (Some(corruption), None);
    retried?;
    Err(R::error(Error::Aborted))
}

/// BLAME-1: recomputes the checksums after a majority has outvoted some nodes. If ranks on several
/// nodes differ from their own `first` try, the majority was chance, and is disregarded.
fn confirm_blame<R: Rank>(
    rank: &mut R,
    first: &[Checksum],
    mismatch: &mut Mismatch,
    cx: &mut Context,
) -> Result<(), R::Error> {
    if !mismatch.outvoted || mismatch.in_state {
        return Ok(());
    }
    let second = rank.integrity_checksums(cx)?;
    let Some(cluster) = cluster(rank) else { return Ok(()) };
    let nodes = cluster.unrepeatable(cx.comm, first, &second, cx.deadline).map_err(R::error)?;
    if let Some(nodes) = nodes {
        tracing::warn!(?nodes, "ranks differ from their own second try");
        mismatch.nodes.extend(nodes);
        mismatch.outvoted = false;
    }
    Ok(())
}

/// Checks the final state and returns this rank's report. The checksums are returned beside it if
/// SHA-256 digests fill its fields. `loss` is the last step's. `validate` must return the same on
/// every rank, and the result of `digests` matters only on rank 0.
pub fn finish<R: Rank>(
    rank: &mut R,
    loss: f32,
    validate: Option<impl FnOnce(&mut R, &mut Context) -> Result<f64, R::Error>>,
    digests: impl FnOnce(&mut R, &mut Context) -> Result<FinalDigests, R::Error>,
    cx: &mut Context,
) -> Outcome<(FinalReport, Option<[String; 2]>), R> {
    check_integrity(rank, cx)?;
    let Status { step, non_finite, loss_chain, .. } = rank.status()?;
    // No later step can show that the last non-finite ones were isolated.
    if let Some(steps) = divergence(step, non_finite, /* limit */ 1) {
        return Ok(Err(Diverged { steps, explosion: None }));
    }
    let validation_loss = validate.map(|validate| validate(rank, cx)).transpose()?;
    if validation_loss.is_some_and(|loss| !loss.is_finite()) {
        let steps = Divergence { first: step, last: step };
        return Ok(Err(Diverged { steps, explosion: None }));
    }
    let ([weights_sha256, state_sha256], checksums) = digests(rank, cx)?.into_fields();
    let loss_sha256 = loss_chain.to_string();
    let report = FinalReport {
        step,
        loss,
        validation_loss,
        weights_sha256,
        state_sha256,
        loss_sha256,
        sample: String::new(),
    };
    Ok(Ok((report_of(cx.comm.rank(), report), checksums)))
}

/// Blanks the job's results in `report` on all ranks but 0.
pub fn report_of(rank: usize, report: FinalReport) -> FinalReport {
    if rank == 0 {
        return report;
    }
    let [weights_sha256, state_sha256, loss_sha256, sample] = Default::default();
    let validation_loss = None;
    FinalReport { validation_loss, weights_sha256, state_sha256, loss_sha256, sample, ..report }
}

fn cluster(rank: &mut impl Rank) -> Option<&mut Cluster> {
    rank.protection().0.cluster.as_mut()
}
