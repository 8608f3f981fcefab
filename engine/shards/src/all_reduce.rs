//! The reduction of accumulated gradients in tree order (TRAJ-1): the all-reduce of DDP and HSDP,
//! and the reduce-scatter of ZeRO-1.
//!
//! Sums travel in *hops*: all-to-alls within a node, then between nodes ([`layouts::scatter`]). An
//! all-reduce then gathers the result along the same hops in reverse.

use std::{ops::Range, sync::Arc, time::Instant};

use job_types::shares::Shares;
use layouts::scatter::{Route, Teams, Transfer, route::route_of_shares};
use transport::collective::{Communicator, Pending, Reduction};

use crate::{
    Buffer, Result,
    accumulator::{Accumulator, BufferSpec},
    reduce_scatter::{ReduceScatter, Splits, elements},
};

/// One rank's sends and receives, for one assignment of micro-batches to ranks ([`Shares`]).
#[derive(Clone, Debug)]
pub struct Routes {
    shares: Shares,
    there: Arc<Route>,
    /// The all-gather's route. It names every peer, since idle ranks need the result too.
    back: Arc<Route>,
}

/// A reduction under way. All ranks of the group advance theirs in the same order.
#[derive(Debug)]
pub enum AllReduce<B: Buffer> {
    /// The reduce-scatter is sending partial sums to the owner of each shard.
    Scattering {
        /// The transfers.
        scatter: ReduceScatter<B>,
        /// The sum of the elements that this rank owns.
        shard: Accumulator<B>,
        /// The route and the shards of the all-gather, if one follows.
        back: Option<(Arc<Route>, Splits)>,
    },
    /// The last collective is running. It returns its input buffers, followed by the result.
    Ending(Pending<Vec<B>>),
    /// The result.
    Done(B),
}

impl Routes {
    /// Plans the routes. `teams` come from [`layouts::scatter::teams::all_reduce_groups`].
    pub fn new(teams: &Teams, shares: &Shares) -> Self {
        let there = route_of_shares(teams, shares).into();
        let back = teams.full_route().into();
        Self { shares: shares.clone(), there, back }
    }

    /// How many calls of [`AllReduce::advance`] it takes until only the last collective is left.
    pub fn hops<B: Buffer>(&self, kind: B::Kind) -> usize {
        // The backends have an operation for one hop in float32.
        if self.there.hops.len() == 1 && kind == B::F32 { 0 } else { self.there.hops.len() }
    }
}

impl<B: Buffer> AllReduce<B> {
    /// Starts to reduce this rank's `partials` with those of the other ranks. `buffer` and `kind`
    /// describe each partial sum. With `splits`, a rank gets only its shard of the result.
    pub fn start(
        partials: Vec<B>,
        (buffer, kind): (BufferSpec<B::Device>, B::Kind),
        (routes, splits): (&Routes, Option<Splits>),
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Self> {
        let BufferSpec { length, device, .. } = buffer;
        // Replicas hold equal shards, so all of them skip an empty one.
        if length == 0 {
            return Ok(Self::Done(B::empty(0, kind, device)?));
        }
        if routes.hops::<B>(kind) == 0 {
            let length = splits.as_ref().map_or(length, |splits| splits[comm.rank()].len());
            let (shares, mut out) = (routes.shares.clone(), B::empty(length, kind, device)?);
            return Ok(Self::Ending(comm.start(move |comm| {
                let views = partials.iter().map(B::view).collect::<Result<Vec<_>, _>>()?;
                match &splits {
                    Some(splits) => {
                        comm.reduce_scatter_tree(&shares, &views, splits, out.view_mut()?, deadline)
                    }
                    None => comm.all_reduce_tree(&shares, &views, out.view_mut()?, deadline),
                }?;
                Ok(partials.into_iter().chain([out]).collect())
            })));
        }
        let gathers = splits.is_none();
        let splits = splits.unwrap_or_else(|| comm.even_splits(length).into());
        let total = routes.shares.total();
        let shard = BufferSpec::new(splits[comm.rank()].len(), device, /* padded */ false);
        let shard = Accumulator::new(0..total, total, shard, Reduction::Ordered).summing_in(kind);
        let back = gathers.then(|| (Arc::clone(&routes.back), Arc::clone(&splits)));
        let first_hop = (Arc::clone(&routes.there), 0);
        let scatter =
            ReduceScatter::start_hop(partials, (kind, device), first_hop, splits, comm, deadline)?;
        Ok(Self::Scattering { scatter, shard, back })
    }

    /// Waits for the hop under way and starts the next, unless only the last collective is left.
    pub fn advance(self, comm: &mut dyn Communicator, deadline: Instant) -> Result<Self> {
        let Self::Scattering { scatter, mut shard, back } = self else { return Ok(self) };
        Ok(match (scatter.advance(std::slice::from_mut(&mut shard), comm, deadline)?, back) {
            (Some(scatter), back) => Self::Scattering { scatter, shard, back },
            (None, None) => Self::Done(shard.into_sum()?),
            (None, Some((route, splits))) => {
                Self::Ending(gather(shard.into_sum()?, &route, &splits, comm, deadline)?)
            }
        })
    }

    /// Completes the remaining hops and returns the result, in the dtype of the sums.
    pub fn finish(mut self, comm: &mut dyn Communicator, deadline: Instant) -> Result<B> {
        loop {
            self = match self {
                Self::Scattering { .. } => self.advance(comm, deadline)?,
                Self::Ending(pending) => {
                    let mut buffers = pending.wait()?;
                    return Ok(buffers.swap_remove(buffers.len() - 1));
                }
                Self::Done(sum) => return Ok(sum),
            };
        }
    }

    /// Waits for what is under way, and drops it.
    pub fn abandon(self) {
        match self {
            Self::Scattering { scatter, .. } => scatter.abandon(),
            Self::Ending(pending) => _ = pending.wait(),
            Self::Done(_) => {}
        }
    }
}

/// Starts to gather all ranks' shards along the hops of `route`, the last one first.
fn gather<B: Buffer>(
    shard: B,
    route: &Route,
    splits: &[Range<usize>],
    comm: &mut dyn Communicator,
    deadline: Instant,
) -> Result<Pending<Vec<B>>> {
    let (kind, device) = (shard.kind(), shard.device());
    let (mut buffers, mut layouts) = (vec![shard], Vec::new());
    for hop in route.hops.iter().rev() {
        // Each peer's elements within a buffer of these shards.
        let parts = |transfers: &[Transfer], shards: &Range<u32>| {
            let (start, mut end) = (elements(splits, shards).start, 0);
            let mut transfers = transfers.iter().peekable();
            let part = |rank| match transfers.next_if(|transfer| transfer.peer as usize == rank) {
                Some(transfer) => {
                    let part = elements(splits, &transfer.shards);
                    end = part.end - start;
                    part.start - start..end
                }
                None => end..end,
            };
            Vec::from_iter((0..splits.len()).map(part))
        };
        // In reverse, a rank sends to those that it received from. Each hop fills a new buffer.
        layouts.push((parts(&hop.receives, &hop.after), parts(&hop.sends, &hop.before)));
        buffers.push(B::empty(elements(splits, &hop.before).len(), kind, device)?);
    }
    Ok(comm.start(move |comm| {
        for (at, (sends, receives)) in layouts.iter().enumerate() {
            let (sent, received) = buffers.split_at_mut(at + 1);
            comm.all_to_all(sent[at].view()?, sends, received[0].view_mut()?, receives, deadline)?;
        }
        Ok(buffers)
    }))
}
