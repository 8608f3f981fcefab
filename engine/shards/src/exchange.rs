//! Keeps peer copies current (PEER-1). Each step, a shard's *owner* sends its reduced gradient to
//! the *holders* of its copies, which receive it in a host buffer, the *inbox*. A rank is both.
//! A *bucket* is a run of parameters that are reduced together. A shard has one range of each.
//!
//! On GPUs a bucket leaves as soon as it is reduced, while the backward pass goes on, and a side
//! stream downloads what arrives. The gradient only reaches the inbox: the copy changes after the
//! vote (ST-3), so a step that fails halfway leaves it intact.

use std::{collections::VecDeque, ops::Range, time::Instant};

use job_types::shard::Shard;
use layouts::{mesh::Mesh, peers};
use transport::collective::{Communicator, CopyGuard, CopyStream, Pending};

use crate::{Buffer, Result, Sharded, layout::Layout, placement::Portion, spares::Spares};

/// Pieces that may be on the network, and as many that may be downloading. It bounds the GPU
/// memory that the exchange takes.
const IN_FLIGHT: usize = 2;

/// The exchange of one step. Dropping it makes compute wait for whatever is under way (ST-1).
pub struct Exchange<B: Buffer> {
    device: B::Device,
    deadline: Instant,
    /// False when Muon's directions are exchanged.
    is_gradient: bool,
    /// For each [`peers::Round`], the routes to a holder and from an owner.
    routes: Vec<[Option<Route>; 2]>,
    /// How many buckets may be sent early. `sent` counts those that have been, last one first.
    buckets: usize,
    sent: usize,
    receiving: VecDeque<Pending<Transfer<B>>>,
    downloading: VecDeque<(CopyGuard, B)>,
}

/// A partner, and the elements that travel between it and this rank.
struct Route {
    rank: usize,
    /// The partner's own shard.
    shard: Shard,
    /// By bucket, the elements that are final once it is reduced. `late` has all others.
    early: Vec<Portion>,
    late: Portion,
}

/// The buffers of one `send_receive` on a GPU.
struct Transfer<B> {
    _sent: Option<B>,
    /// The received buffer, the shard that it belongs to, and its range in that shard's inbox.
    received: Option<(B, (Shard, Range<usize>))>,
    /// The lowest bucket that the received elements may belong to.
    bucket: usize,
}

impl<B: Buffer> Exchange<B> {
    /// Plans the exchange of `held` elements with their holders, and of each copy with its owner.
    /// If it `overlaps`, all ranks call [`Self::send_buckets`] at the same points.
    pub fn new(
        partners: &[peers::Round],
        (layout, held): (&Layout, &Portion),
        spares: &mut Spares<B>,
        (mesh, device): (Mesh, B::Device),
        overlaps: bool,
        deadline: Instant,
    ) -> Result<Self> {
        let buckets = if overlaps { held.ranges().len() } else { 0 };
        let shard = |rank| mesh.shard(rank);
        let route = |rank: u32, portion: &Portion| {
            let late = if buckets == 0 { portion.clone() } else { changed_late(layout, portion) };
            let early = |range: &Range<usize>| Portion::new([range.clone()]).without(&late);
            let early = portion.ranges().iter().take(buckets).map(early).collect();
            Route { rank: rank as usize, shard: shard(rank), early, late }
        };
        let copied: Vec<_> = partners.iter().filter_map(|round| round.owner).map(shard).collect();
        spares.open_inboxes(&copied, device)?;
        let from = |owner| Ok(route(owner, spares.inbox(shard(owner))?.gradient.portion()));
        let routes = partners.iter().map(|round| {
            let owner: Result<_> = round.owner.map(from).transpose();
            Ok([round.holder.map(|holder| route(holder, held)), owner?])
        });
        Ok(Self {
            device,
            deadline,
            is_gradient: true,
            routes: routes.collect::<Result<_>>()?,
            buckets,
            sent: 0,
            receiving: VecDeque::new(),
            downloading: VecDeque::new(),
        })
    }

    /// Starts to exchange the buckets that are not sent yet. `reduced` yields the last one first.
    pub fn send_buckets<'a>(
        &mut self,
        reduced: impl Iterator<Item = &'a B>,
        held: &Portion,
        spares: &mut Spares<B>,
        world: &mut dyn Communicator,
    ) -> Result<()> {
        for (bucket, sum) in (0..self.buckets).rev().zip(reduced).skip(self.sent) {
            let start = held.ranges()[bucket].start;
            for round in 0..self.routes.len() {
                let [sends, receives] = self.pieces(round, |route| &route.early[bucket]);
                let slice =
                    |piece: &Range<usize>| sum.slice(piece.start - start..piece.end - start);
                let sends = sends.iter().map(slice).collect::<Result<_, _>>()?;
                self.transfer(round, (sends, receives), bucket, spares, world)?;
            }
            self.sent += 1;
        }
        Ok(())
    }

    /// Exchanges the rest of the complete `gradient`. The inbox is complete once the host has
    /// waited for the collectives and for compute, as it does before the vote (ST-2).
    pub fn finish(
        mut self,
        gradient: &Sharded<B>,
        spares: &mut Spares<B>,
        world: &mut dyn Communicator,
    ) -> Result<()> {
        self.send_buckets(gradient.buffers().iter().rev(), gradient.portion(), spares, world)?;
        let bucket = 0; // Late elements may be in any bucket, down to the first.
        for round in 0..self.routes.len() {
            let [sends, receives] = self.pieces(round, |route| &route.late);
            self.transfer(round, (gradient.select(&sends)?, receives), bucket, spares, world)?;
        }
        self.download_until(0, spares, world)?;
        // Wait for the copies' last update: a rank whose copy failed to update must not vote.
        spares.settled().map(drop)
    }

    /// Exchanges Muon's update directions instead of a gradient, and returns those of the copies.
    /// `part` selects a shard's elements that have a direction. Requires `overlaps == false`.
    pub(crate) fn directions(
        mut self,
        (own, kind): (&Sharded<B>, B::Kind),
        part: impl Fn(&Portion) -> Portion,
        spares: &mut Spares<B>,
        world: &mut dyn Communicator,
    ) -> Result<Vec<Sharded<B>>> {
        spares.open_directions(&part, (kind, self.device))?;
        self.is_gradient = false;
        self.routes.iter_mut().flatten().flatten().for_each(|route| route.late = part(&route.late));
        let deadline = self.deadline;
        self.finish(own, spares, world)?;
        world.synchronize(deadline)?;
        let arrived = |shard| {
            let inbox = spares.inbox(shard)?;
            inbox.stream.iter().try_for_each(CopyStream::synchronize)?;
            inbox.destination(/* is_gradient */ false).to_device(B::HOST)
        };
        spares.shards().map(arrived).collect()
    }

    /// The ranges to send and to receive in a round, split in the same way at both ends.
    fn pieces(&self, round: usize, part: impl Fn(&Route) -> &Portion) -> [Vec<Range<usize>>; 2] {
        let max_len = B::piece_len(self.device);
        let cut = |range: &Range<usize>| {
            let end = range.end;
            range.clone().step_by(max_len).map(move |start| start..end.min(start + max_len))
        };
        self.routes[round].each_ref().map(|route| {
            route.iter().flat_map(|route| part(route).ranges()).flat_map(cut).collect()
        })
    }

    /// Exchanges pieces pairwise. A CPU receives into the inbox, once the copy's last update has
    /// read `bucket`. A GPU receives into a staging buffer, for [`Self::download_until`].
    fn transfer(
        &mut self,
        round: usize,
        (sends, receives): (Vec<B>, Vec<Range<usize>>),
        bucket: usize,
        spares: &mut Spares<B>,
        world: &mut dyn Communicator,
    ) -> Result<()> {
        let [holder, owner] = self.routes[round].each_ref().map(|of| of.as_ref().map(|of| of.rank));
        let shard = self.routes[round][1].as_ref().map(|owner| owner.shard);
        let (mut sends, mut receives) = (sends.into_iter(), receives.into_iter());
        let (deadline, is_gradient) = (self.deadline, self.is_gradient);
        while sends.len() + receives.len() > 0 {
            self.download_until(IN_FLIGHT - 1, spares, world)?;
            let (sent, elements) = (sends.next(), shard.zip(receives.next()));
            let mut received = match &elements {
                None => None,
                Some((shard, to)) if self.device != B::HOST => {
                    let kind = spares.inbox(*shard)?.destination(is_gradient).at(to)?.kind();
                    Some(B::empty(to.len(), kind, self.device)?)
                }
                Some((shard, to)) => {
                    Some(spares.inbox_from(*shard, bucket)?.destination(is_gradient).at(to)?)
                }
            };
            let pending = world.start(move |comm| {
                let from = sent.as_ref().map(B::view).transpose()?;
                let to = received.as_mut().map(B::view_mut).transpose()?;
                comm.send_receive(holder.zip(from), owner.zip(to), deadline)?;
                Ok(Transfer { _sent: sent, received: received.zip(elements), bucket })
            });
            if self.device != B::HOST {
                self.receiving.push_back(pending);
            } else {
                pending.wait()?;
            }
        }
        Ok(())
    }

    /// Waits for the oldest transfers and starts their downloads, until `max_pending` remain.
    fn download_until(
        &mut self,
        max_pending: usize,
        spares: &mut Spares<B>,
        world: &mut dyn Communicator,
    ) -> Result<()> {
        while self.receiving.len() > max_pending
            && let Some(pending) = self.receiving.pop_front()
        {
            let Transfer { received: Some((staged, (shard, elements))), bucket, .. } =
                pending.wait()?
            else {
                continue;
            };
            let inbox = spares.inbox_from(shard, bucket)?;
            let Some(stream) = &inbox.stream else { continue };
            if inbox.pinned.iter().any(Option::is_none) {
                // The download will block, without a deadline.
                world.synchronize(self.deadline)?;
            }
            if self.downloading.len() == IN_FLIGHT {
                self.downloading.pop_front();
            }
            stream.follow_compute()?;
            let mut to = inbox.destination(self.is_gradient).at(&elements)?;
            // SAFETY: the last update is past these elements, and the next one starts after the
            // vote. The inbox drops its stream first, and `staged` is dropped after its guard.
            unsafe { stream.download(staged.view()?, to.view_mut()?.host()?)? };
            self.downloading.push_back((stream.guard()?, staged));
        }
        Ok(())
    }
}

/// The elements whose gradient changes after their bucket is reduced: those of tied parameters,
/// and of parameters that several lanes (tensor-parallel ranks) repeat.
fn changed_late(layout: &Layout, portion: &Portion) -> Portion {
    let ties = (0..layout.lanes()).flat_map(|lane| layout.ties(lane));
    let tied: Vec<_> = ties.flat_map(<[_; 2]>::from).collect();
    let late = portion
        .slices(layout)
        .filter(|(param, _)| param.parts() < layout.lanes() || tied.contains(&param.range()));
    Portion::new(late.map(|(_, slice)| slice.elements))
}
