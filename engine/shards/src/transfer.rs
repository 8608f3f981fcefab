//! Moves state between ranks: all pairs at once, in rounds of bounded size, with checksums.

use std::{
    collections::VecDeque,
    ops::Range,
    time::{Duration, Instant},
};

use job_types::codec;
use serde::{Serialize, de::DeserializeOwned};
use transport::collective::Communicator;

use crate::{Buffer, Error, Result, reduce_scatter::slots as consecutive_ranges};

/// The largest message beside the tensors: one checksum for each of 100,000 peers.
const MESSAGE_LIMIT: usize = 2 << 20;

/// All-gathers one serializable value from each rank, in rank order.
pub fn all_gather<T: Serialize + DeserializeOwned>(
    comm: &mut dyn Communicator,
    own: &T,
    deadline: Instant,
) -> Result<Vec<T>> {
    let all = comm.all_gather_bytes(&codec::encode(own), MESSAGE_LIMIT, deadline)?;
    let decoded: Result<_, _> = all.iter().map(|bytes| codec::decode(bytes)).collect();
    decoded.map_err(|error| Error::Sources(error.to_string()))
}

/// A series of transfers that all ranks of a communicator make together.
pub struct Transfer<'a, B: Buffer> {
    pub(crate) comm: &'a mut dyn Communicator,
    /// Where the communicator's buffers are. The state itself may be elsewhere.
    device: B::Device,
    /// The dtype of all slices.
    kind: B::Kind,
    /// The timeout of each round. There is none for the whole transfer, which may be large.
    timeout: Duration,
}

/// For each rank, the slices to send to it or to fill from it.
pub type Queues<B> = Vec<VecDeque<B>>;

impl<'a, B: Buffer> Transfer<'a, B> {
    /// Creates a float32 transfer. The time until `deadline` becomes the timeout of each round.
    /// If `comm` is the host's, the slices pass through host memory instead of `device`.
    pub fn new(comm: &'a mut dyn Communicator, device: B::Device, deadline: Instant) -> Self {
        let device = if comm.is_stream_ordered() { device } else { B::HOST };
        let timeout = deadline.saturating_duration_since(Instant::now());
        Self { comm, device, kind: B::F32, timeout }
    }

    /// Moves another dtype than float32.
    #[must_use]
    pub fn in_kind(self, kind: B::Kind) -> Self {
        Self { kind, ..self }
    }

    /// Fills the `slices` of the `waiting` ranks with those of the `holders`. Each holder serves
    /// one rank at a time, so the number of holders doubles.
    pub fn replicate(
        &mut self,
        slices: &[B],
        mut holders: Vec<usize>,
        mut waiting: Vec<usize>,
    ) -> Result<()> {
        let rank = self.comm.rank();
        while !waiting.is_empty() && !holders.is_empty() {
            let served = waiting.split_off(waiting.len().saturating_sub(holders.len()));
            let (mut sends, mut receives) = (self.queues(), self.queues());
            let all = || slices.iter().map(|of| of.slice(0..of.len())).collect::<Result<_>>();
            for (&from, &to) in holders.iter().zip(&served) {
                if from == rank {
                    sends[to] = all()?;
                } else if to == rank {
                    receives[from] = all()?;
                }
            }
            self.run(sends, receives)?;
            holders.extend(served);
        }
        Ok(())
    }

    /// Empty queues.
    pub fn queues(&self) -> Queues<B> {
        (0..self.comm.size()).map(|_| VecDeque::new()).collect()
    }

    /// All-gathers one serializable value from each rank, within one round's timeout.
    pub fn all_gather<T: Serialize + DeserializeOwned>(&mut self, own: &T) -> Result<Vec<T>> {
        all_gather(self.comm, own, Instant::now() + self.timeout)
    }

    /// Sends and receives all queues. A sender and its receiver must queue equally many elements.
    pub fn run(&mut self, mut sends: Queues<B>, mut receives: Queues<B>) -> Result<()> {
        // Ranks agree on the most peers and the longest queue, so all run equally many rounds.
        let peers = |queues: &Queues<B>| queues.iter().filter(|queue| !queue.is_empty()).count();
        let longest = sends.iter().map(|queue| queue.iter().map(B::len).sum()).max();
        let own: (usize, usize) = (peers(&sends).max(peers(&receives)), longest.unwrap_or(0));
        let max_each = |a: (usize, usize), b: (usize, usize)| (a.0.max(b.0), a.1.max(b.1));
        let (peers, longest) = self.all_gather(&own)?.into_iter().fold((1, 0), max_each);
        let quota = B::piece_len(self.device).div_ceil(peers);

        let (mut sent, mut received) = (vec![0; sends.len()], vec![0; sends.len()]);
        for _ in 0..longest.div_ceil(quota) {
            let outgoing = Round::take(&mut sends, quota, self.kind, self.device)?;
            let mut incoming = Round::take(&mut receives, quota, self.kind, self.device)?;
            outgoing.pack()?;
            let deadline = Instant::now() + self.timeout;
            let (from, to) = (outgoing.packed.view()?, incoming.packed.view_mut()?);
            self.comm.all_to_all(from, &outgoing.splits, to, &incoming.splits, deadline)?;
            self.comm.synchronize(deadline)?;
            outgoing.update_checksums(&mut sent)?;
            incoming.update_checksums(&mut received)?;
            incoming.unpack()?;
        }
        self.compare_checksums(&sent, &received)
    }

    fn compare_checksums(&mut self, sent: &[u64], received: &[u64]) -> Result<()> {
        let sent: Vec<_> = sent.iter().copied().enumerate().filter(|(_, sum)| *sum != 0).collect();
        let rank = self.comm.rank();
        for (donor, sent) in self.all_gather(&sent)?.into_iter().enumerate() {
            let expected = sent.iter().find(|(to, _)| *to == rank).map_or(0, |(_, sum)| *sum);
            if expected != received[donor] {
                return Err(Error::Corrupt { donor });
            }
        }
        Ok(())
    }
}

/// The data that this rank sends, or receives, in one all-to-all.
struct Round<B> {
    slices: Vec<B>,
    packed: B,
    /// Each rank's elements of `packed`.
    splits: Vec<Range<usize>>,
}

impl<B: Buffer> Round<B> {
    /// Takes up to `quota` elements from each queue.
    fn take(
        queues: &mut Queues<B>,
        quota: usize,
        kind: B::Kind,
        device: B::Device,
    ) -> Result<Self> {
        let mut slices = Vec::<B>::new();
        let mut splits = Vec::new();
        let mut end = 0;
        for queue in queues {
            let start = end;
            while end < start + quota
                && let Some(slice) = queue.pop_front()
            {
                let length = slice.len().min(start + quota - end);
                if length < slice.len() {
                    queue.push_front(slice.slice(length..slice.len())?);
                }
                slices.push(slice.slice(0..length)?);
                end += length;
            }
            splits.push(start..end);
        }
        // A single slice needs no packing.
        let in_place = matches!(&slices[..], [only] if only.device() == device);
        let packed = if in_place { slices.remove(0) } else { B::empty(end, kind, device)? };
        Ok(Self { slices, packed, splits })
    }

    fn places_in_packed(&self) -> Result<Vec<B>> {
        let places = consecutive_ranges(self.slices.iter().map(B::len));
        places.into_iter().map(|place| self.packed.slice(place)).collect()
    }

    fn pack(&self) -> Result<()> {
        let places = self.places_in_packed()?;
        places.into_iter().zip(&self.slices).try_for_each(|(mut to, from)| to.copy_from(from))
    }

    fn unpack(self) -> Result<()> {
        let places = self.places_in_packed()?;
        self.slices.into_iter().zip(places).try_for_each(|(mut to, from)| to.copy_from(&from))
    }

    /// Chains the [`Buffer::word_sums`] of each rank's elements into its checksum.
    fn update_checksums(&self, checksums: &mut [u64]) -> Result<()> {
        const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
        let used = self.splits.iter().enumerate().filter(|(_, split)| !split.is_empty());
        let parts = used.clone().map(|(_, split)| self.packed.slice(split.clone()));
        for ((rank, _), sum) in used.zip(B::word_sums(&parts.collect::<Result<Vec<_>>>()?)?) {
            checksums[rank] = checksums[rank].wrapping_mul(ODD).wrapping_add_signed(sum);
        }
        Ok(())
    }
}
