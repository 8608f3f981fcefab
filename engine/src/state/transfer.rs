//! Moves state between ranks: all pairs at once, in rounds of bounded size, with checksums.

use std::{
    collections::VecDeque,
    ops::Range,
    time::{Duration, Instant},
};

use job::codec;
use serde::{Serialize, de::DeserializeOwned};
use tch::{Device, Kind};
use transport::collective::Communicator;

use crate::{Error, device::Flat, model};

/// The largest message beside the tensors: one checksum for each of 100,000 peers.
const MESSAGE_LIMIT: usize = 2 << 20;

/// A series of transfers that all ranks of a communicator make together.
pub(crate) struct Transfer<'a> {
    pub(super) comm: &'a mut dyn Communicator,
    /// Where the communicator's buffers are. The state itself may be elsewhere.
    device: Device,
    /// The limit for each round, so that a large state has time as long as it moves.
    timeout: Duration,
}

/// For each rank, the slices to send to it or to fill from it.
pub(super) type Queues = Vec<VecDeque<Flat>>;

impl<'a> Transfer<'a> {
    pub(crate) fn new(comm: &'a mut dyn Communicator, device: Device, deadline: Instant) -> Self {
        Self { comm, device, timeout: deadline.saturating_duration_since(Instant::now()) }
    }

    pub(super) fn queues(&self) -> Queues {
        (0..self.comm.size()).map(|_| VecDeque::new()).collect()
    }

    /// Every rank's `own` message.
    pub(crate) fn all_gather<T: Serialize + DeserializeOwned>(
        &mut self,
        own: &T,
    ) -> Result<Vec<T>, Error> {
        let deadline = Instant::now() + self.timeout;
        let all = self.comm.all_gather_bytes(&codec::encode(own), MESSAGE_LIMIT, deadline)?;
        let decoded: Result<_, _> = all.iter().map(|bytes| codec::decode(bytes)).collect();
        decoded.map_err(|error| Error::Sources(error.to_string()))
    }

    /// Sends and receives. Both sides of a pair name the same number of elements.
    pub(super) fn run(&mut self, mut sends: Queues, mut receives: Queues) -> Result<(), Error> {
        let peers = |queues: &Queues| queues.iter().filter(|queue| !queue.is_empty()).count();
        let longest = sends.iter().map(|queue| queue.iter().map(Flat::len).sum()).max();
        let own: (usize, usize) = (peers(&sends).max(peers(&receives)), longest.unwrap_or(0));
        let most = |a: (usize, usize), b: (usize, usize)| (a.0.max(b.0), a.1.max(b.1));
        let (peers, longest) = self.all_gather(&own)?.into_iter().fold((1, 0), most);
        let quota = Flat::piece_len(self.device).div_ceil(peers);

        let (mut sent, mut received) = (vec![0; sends.len()], vec![0; sends.len()]);
        for _ in 0..longest.div_ceil(quota) {
            let outgoing = Round::take(&mut sends, quota, self.device)?;
            let mut incoming = Round::take(&mut receives, quota, self.device)?;
            outgoing.pack()?;
            let deadline = Instant::now() + self.timeout;
            let (from, to) = (outgoing.packed.view()?, incoming.packed.view_mut()?);
            self.comm.all_to_all(from, &outgoing.splits, to, &incoming.splits, deadline)?;
            self.comm.synchronize(deadline)?;
            outgoing.update_checksums(&mut sent)?;
            incoming.update_checksums(&mut received)?;
            incoming.unpack()?;
        }
        self.verify(&sent, &received)
    }

    fn verify(&mut self, sent: &[u64], received: &[u64]) -> Result<(), Error> {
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

/// One direction of one round.
struct Round {
    slices: Vec<Flat>,
    packed: Flat,
    /// Each rank's elements of `packed`.
    splits: Vec<Range<usize>>,
}

impl Round {
    /// Takes up to `quota` elements from each queue.
    fn take(queues: &mut Queues, quota: usize, device: Device) -> Result<Self, model::Error> {
        let (mut slices, mut splits, mut end) = (Vec::<Flat>::new(), Vec::new(), 0);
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
        let packed =
            if in_place { slices.remove(0) } else { Flat::empty(end, Kind::Float, device)? };
        Ok(Self { slices, packed, splits })
    }

    fn pack(&self) -> Result<(), model::Error> {
        let places = self.packed.split_like(&self.slices)?;
        places.into_iter().zip(&self.slices).try_for_each(|(mut to, from)| to.copy_from(from))
    }

    fn unpack(self) -> Result<(), model::Error> {
        let places = self.packed.split_like(&self.slices)?;
        self.slices.into_iter().zip(places).try_for_each(|(mut to, from)| to.copy_from(&from))
    }

    /// Chains the [`Flat::word_sum`] of each rank's elements into its checksum.
    fn update_checksums(&self, checksums: &mut [u64]) -> Result<(), model::Error> {
        const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
        let used = self.splits.iter().enumerate().filter(|(_, split)| !split.is_empty());
        let sum = |(_, split): (usize, &Range<usize>)| self.packed.slice(split.clone())?.word_sum();
        let sums = used.clone().map(sum).collect::<Result<Vec<_>, _>>()?;
        let sums =
            Flat::concat(&sums, Kind::Int64, self.packed.device())?.to_device(Device::Cpu)?;
        for ((rank, _), sum) in used.zip(sums.values::<i64>()) {
            checksums[rank] = checksums[rank].wrapping_mul(ODD).wrapping_add_signed(*sum);
        }
        Ok(())
    }
}
