//! The reduce-scatter of one unit's gradient, which overlaps with the next units' backward passes.

use std::{ops::Range, sync::Arc, time::Instant};

use layouts::scatter::{Route, Transfer};
use transport::collective::{Communicator, Pending, Reduce, Reduction};

use crate::{
    Buffer, Result, Rows,
    accumulator::{Accumulator, BufferSpec},
};

/// Each rank's shard of a bucket, which is the run of parameters that are reduced together.
pub type Splits = Arc<[Range<usize>]>;

/// A reduce-scatter under way.
///
/// With [`Reduction::Ordered`] it follows a [`Route`] of *hops*: all-to-alls within a node, then
/// between nodes. After each hop this rank adds what arrived in tree order (TRAJ-1). With
/// [`Reduction::Fast`] the backend adds.
#[derive(Debug)]
pub struct ReduceScatter<B> {
    /// The send buffer and the receive buffer of each collective.
    pending: Pending<Vec<(B, B)>>,
    /// The route and the index of the current hop. `None` under [`Reduction::Fast`].
    ordered: Option<(Arc<Route>, usize)>,
    splits: Splits,
}

impl<B: Buffer> ReduceScatter<B> {
    /// Starts the backend's own reduce-scatter of a `sum`.
    pub fn fast(
        sum: Accumulator<B>,
        splits: Splits,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Self> {
        let sent = sum.into_sum()?;
        let shards = Arc::clone(&splits);
        let mut received = B::empty(splits[comm.rank()].len(), sent.kind(), sent.device())?;
        let pending = comm.start(move |comm| {
            let input = sent.view()?;
            comm.reduce_scatter(Reduce::Sum, input, &shards, received.view_mut()?, deadline)?;
            Ok(vec![(sent, received)])
        });
        Ok(Self { pending, ordered: None, splits })
    }

    /// Starts the first hop, with the `sum` of [`Route::own`].
    pub fn ordered(
        sum: Accumulator<B>,
        route: Arc<Route>,
        splits: Splits,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Self> {
        let options = (sum.kind(), sum.buffer().device);
        Self::start_hop(sum.into_partials(), options, (route, 0), splits, comm, deadline)
    }

    /// Waits for the current hop and starts the next. After the last hop it adds the result to the
    /// `accumulators`, one for each context-parallel rank, and returns `None`.
    pub fn advance(
        self,
        accumulators: &mut [Accumulator<B>],
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Option<Self>> {
        let mut received: Vec<_> = self.pending.wait()?.into_iter().map(|(_, rows)| rows).collect();
        let Some((route, at)) = self.ordered else {
            return accumulators[0].push_whole(received.swap_remove(0)).map(|()| None);
        };
        let hop = &route.hops[at];
        let length = elements(&self.splits, &hop.after).len();
        let add = |into: &mut [Accumulator<B>]| {
            hop.sums.iter().try_for_each(|sum| {
                let (matrix, shape) = (&received[sum.call], [hop.rows[sum.call], length]);
                let rows = Rows { matrix, shape, rows: sum.rows.clone(), step: sum.step };
                into[sum.lane as usize].extend(sum.micro_batches.clone(), &rows)
            })
        };
        if at + 1 == route.hops.len() {
            add(accumulators)?;
            return Ok(None);
        }
        // Other hops add into temporary accumulators, whose sums the next hop sends on.
        let (total, device) = (accumulators[0].total(), accumulators[0].buffer().device);
        let buffer = BufferSpec { length, device, padded: false };
        let kind = accumulators[0].kind();
        let lane =
            |_| Accumulator::new(0..total, total, buffer, Reduction::Ordered).summing_in(kind);
        let mut lanes: Vec<_> = accumulators.iter().map(lane).collect();
        add(&mut lanes)?;
        drop(received);
        let sums = lanes.into_iter().flat_map(Accumulator::into_partials).collect();
        Self::start_hop(sums, (kind, device), (route, at + 1), self.splits, comm, deadline)
            .map(Some)
    }

    /// Waits, and drops the result.
    pub fn abandon(self) {
        _ = self.pending.wait();
    }

    /// Starts hop `at`. Its n-th all-to-all (`call`) moves the n-th of each rank's `sums`, if any.
    /// This rank receives a matrix, each row of which is the `kept` elements of one sum.
    pub(crate) fn start_hop(
        sums: Vec<B>,
        (kind, device): (B::Kind, B::Device),
        (route, at): (Arc<Route>, usize),
        splits: Splits,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Self> {
        let hop = &route.hops[at];
        let [held, kept] = [&hop.before, &hop.after].map(|shards| elements(&splits, shards));
        let mut sums = sums.into_iter();
        let mut buffers = Vec::new();
        let mut layouts = Vec::new();
        for (call, rows) in hop.rows.iter().enumerate() {
            let parts = |transfers: &[Transfer]| {
                let mut parts = vec![held.start..held.start; splits.len()];
                for transfer in transfers.iter().filter(|transfer| call < transfer.sums) {
                    parts[transfer.peer as usize] = elements(&splits, &transfer.shards);
                }
                parts.into_iter()
            };
            let sends =
                parts(&hop.sends).map(|part| part.start - held.start..part.end - held.start);
            layouts.push((Vec::from_iter(sends), slots(parts(&hop.receives).map(|of| of.len()))));
            let sent = sums.next().map_or_else(|| B::empty(0, kind, device), Ok)?;
            buffers.push((sent, B::empty(rows * kept.len(), kind, device)?));
        }
        let pending = comm.start(move |comm| {
            for ((sent, received), (sends, slots)) in buffers.iter_mut().zip(&layouts) {
                comm.all_to_all(sent.view()?, sends, received.view_mut()?, slots, deadline)?;
            }
            Ok(buffers)
        });
        Ok(Self { pending, ordered: Some((route, at)), splits })
    }
}

/// Consecutive ranges with these lengths, starting at 0.
pub fn slots(lengths: impl Iterator<Item = usize>) -> Vec<Range<usize>> {
    let mut end = 0;
    let next = |length| {
        end += length;
        end - length..end
    };
    lengths.map(next).collect()
}

/// The elements of a non-empty run of shards.
pub(crate) fn elements(splits: &[Range<usize>], shards: &Range<u32>) -> Range<usize> {
    splits[shards.start as usize].start..splits[shards.end as usize - 1].end
}
