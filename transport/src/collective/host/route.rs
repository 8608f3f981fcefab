//! Routes small all-gathers and all-to-alls over a logarithmic number of connections per rank.
//!
//! The largest power of two of the ranks forms a hypercube, and each further rank is attached to
//! the corner `rank - corners`. A message crosses the dimensions in order, one per round.

use std::time::{Duration, Instant};

use super::wire::{
    frame::Op,
    outgoing::Outgoing,
    sink::{Gathered, Slots},
};
use crate::collective::{Communicator, Error, HostMesh};

const EVERYONE: usize = u32::MAX as usize;

/// Bytes in front of a message: its sender, receiver and length.
const LABEL: usize = 12;

/// Only the neighbors of an absent rank can name it. The others wait this much longer for them.
const GRACE: Duration = Duration::from_secs(1);

/// One exchange with one neighbor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Round {
    /// An attached rank hands its messages to its corner.
    Collect,
    /// Corners exchange across the dimension of this bit.
    Cross(usize),
    /// A corner hands its attached rank the result.
    Deliver,
}

/// The labeled messages that one rank holds. It performs no I/O.
pub(crate) struct Router {
    rank: usize,
    size: usize,
    held: Vec<u8>,
}

struct Message<'a> {
    from: usize,
    to: usize,
    labeled: &'a [u8],
}

/// One rank's result and cost in a simulated routed collective, for benchmarks of large meshes.
#[derive(Clone, Debug)]
pub struct Rehearsal {
    /// The result, by sender.
    pub received: Vec<Vec<u8>>,
    /// Bytes that arrive, those to forward included.
    pub bytes: usize,
    /// The number of sequential exchanges.
    pub rounds: usize,
    /// Time spent sorting and copying messages.
    pub time: Duration,
}

/// The ranks that `rank` exchanges messages with, in ascending order.
pub(crate) fn neighbors(rank: usize, size: usize) -> Vec<usize> {
    let mut peers: Vec<_> = rounds(size).filter_map(|round| round.peer(rank, size)).collect();
    peers.sort_unstable();
    peers.dedup();
    peers
}

fn corners(size: usize) -> usize {
    1 << size.max(1).ilog2()
}

fn rounds(size: usize) -> impl Iterator<Item = Round> {
    let crossings = (0..corners(size).ilog2()).map(|dimension| Round::Cross(1 << dimension));
    [Round::Collect].into_iter().chain(crossings).chain([Round::Deliver])
}

impl Round {
    fn peer(self, rank: usize, size: usize) -> Option<usize> {
        match self {
            Self::Collect | Self::Deliver => Some(rank ^ corners(size)).filter(|peer| *peer < size),
            Self::Cross(bit) => (rank < corners(size)).then_some(rank ^ bit),
        }
    }

    fn sends(self, from: usize, to: usize) -> bool {
        match self {
            Self::Collect => from > to,
            Self::Cross(_) => true,
            Self::Deliver => from < to,
        }
    }
}

/// Parses labeled messages, and stops at the first truncated one.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let (label, _) = bytes.first_chunk::<LABEL>()?.as_chunks::<4>();
        let [from, to, length] = [0, 1, 2].map(|at| u32::from_le_bytes(label[at]) as usize);
        let labeled = bytes.split_off(..LABEL + length)?;
        Some(Message { from, to, labeled })
    })
}

impl Router {
    /// The initial state of an all-gather.
    pub(crate) fn to_everyone(rank: usize, size: usize, own: &[u8]) -> Self {
        Self::new(rank, size, [(EVERYONE, own)].into_iter())
    }

    /// The initial state of an all-to-all.
    pub(crate) fn to_each(rank: usize, size: usize, parts: &[Vec<u8>]) -> Self {
        Self::new(rank, size, parts.iter().map(Vec::as_slice).enumerate())
    }

    /// Labels each `(receiver, bytes)`. Empty parts are not sent.
    fn new<'a>(rank: usize, size: usize, parts: impl Iterator<Item = (usize, &'a [u8])>) -> Self {
        let mut held = Vec::new();
        for (to, part) in parts.filter(|(_, part)| !part.is_empty()) {
            let label = [rank, to, part.len()].map(|word| (word as u32).to_le_bytes());
            held.extend_from_slice(label.as_flattened());
            held.extend_from_slice(part);
        }
        Self { rank, size, held }
    }

    /// Takes out the frame for the round's peer.
    fn send(&mut self, round: Round) -> Vec<u8> {
        let (mut frame, mut kept) = (Vec::new(), Vec::with_capacity(self.held.len()));
        for Message { to, labeled, .. } in messages(&self.held) {
            let (leaves, stays) = match round {
                Round::Collect => (true, false),
                _ if to == EVERYONE => (true, true),
                Round::Cross(bit) => ((to ^ self.rank) & bit != 0, (to ^ self.rank) & bit == 0),
                Round::Deliver => (to != self.rank, to == self.rank),
            };
            if leaves {
                frame.extend_from_slice(labeled);
            }
            if stays {
                kept.extend_from_slice(labeled);
            }
        }
        self.held = kept;
        frame
    }

    fn receive(&mut self, frame: &[u8], limit: usize) -> Result<(), String> {
        let mut parsed = 0;
        for Message { from, to, labeled } in messages(frame) {
            let bytes = labeled.len() - LABEL;
            if from >= self.size || (to >= self.size && to != EVERYONE) {
                return Err(format!("a message from rank {from} to rank {to} of {}", self.size));
            } else if bytes > limit {
                return Err(format!("a message of {bytes} bytes, over the limit of {limit}"));
            }
            parsed += labeled.len();
        }
        if parsed < frame.len() {
            return Err("a frame that ends within a message".into());
        }
        self.held.extend_from_slice(frame);
        Ok(())
    }

    fn by_sender(self) -> Vec<Vec<u8>> {
        let mut parts = vec![Vec::new(); self.size];
        for Message { from, labeled, .. } in messages(&self.held) {
            parts[from] = labeled[LABEL..].to_vec();
        }
        parts
    }
}

impl HostMesh {
    /// Delivers the messages of all ranks, within an operation. No rank returns before every rank
    /// has called it, also if there are no messages (ST-2).
    pub(crate) fn route(
        &mut self,
        op: Op,
        mut router: Router,
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<Vec<u8>>, Error> {
        // Greet all neighbors first. That depends on no third rank, so it shows who is late.
        let (mut outgoing, mut slots) = (self.nothing(), Slots::none(self.size()));
        for peer in neighbors(self.rank(), self.size()) {
            outgoing[peer] = Outgoing::frame(Vec::new());
            slots.set(peer, &mut []);
        }
        self.exchange(op, outgoing, &mut slots, deadline)?;
        for round in rounds(self.size()) {
            self.forward(op, &mut router, round, limit, deadline + GRACE).map_err(|error| {
                // The peer of a later round may only be waiting for another rank.
                self.wire.missing.clear();
                match error {
                    Error::Deadline { op, .. } => Error::Deadline { op, waiting_for: Vec::new() },
                    error => error,
                }
            })?;
        }
        Ok(router.by_sender())
    }

    fn forward(
        &mut self,
        op: Op,
        router: &mut Router,
        round: Round,
        limit: usize,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (rank, size) = (self.rank(), self.size());
        let Some(peer) = round.peer(rank, size) else { return Ok(()) };
        let frame = round.sends(rank, peer).then(|| router.send(round));
        let mut outgoing = self.nothing();
        if let Some(frame) = &frame {
            outgoing[peer] = Outgoing::frame(vec![frame]);
        }
        // Each rank sends at most `limit` bytes, in at most one message per rank.
        let max_bytes = limit.saturating_add(LABEL * size).saturating_mul(size);
        let senders = if round.sends(peer, rank) { peer..peer + 1 } else { 0..0 };
        let mut sink = Gathered::new(size, rank, &[], max_bytes).only(senders);
        self.exchange(op, outgoing, &mut sink, deadline)?;
        let broken = |detail| Error::Protocol { rank: self.origin.names[peer], detail };
        router.receive(&sink.parts[peer], limit).map_err(broken)
    }
}

impl Rehearsal {
    /// [`Communicator::all_gather_bytes`] on `rank` of a sparse mesh, in which rank r gives
    /// `own(r)`.
    pub fn all_gather(rank: usize, size: usize, own: impl Fn(usize) -> Vec<u8>) -> Self {
        Self::of(rank, size, &|rank| Router::to_everyone(rank, size, &own(rank)))
    }

    /// [`Communicator::all_to_all_bytes`] on `rank`, where rank r gives `parts(r)`.
    pub fn all_to_all(rank: usize, size: usize, parts: impl Fn(usize) -> Vec<Vec<u8>>) -> Self {
        Self::of(rank, size, &|rank| Router::to_each(rank, size, &parts(rank)))
    }

    fn of(rank: usize, size: usize, start: &dyn Fn(usize) -> Router) -> Self {
        let rounds: Vec<_> = rounds(size).collect();
        let (router, mut rehearsal) = Self::after(&rounds, rank, size, start);
        let began = Instant::now();
        rehearsal.received = router.by_sender();
        rehearsal.time += began.elapsed();
        rehearsal
    }

    /// Simulates `rank` through `rounds`, and other ranks only as far as it depends on them.
    fn after(
        rounds: &[Round],
        rank: usize,
        size: usize,
        start: &dyn Fn(usize) -> Router,
    ) -> (Router, Self) {
        let Some((&round, earlier)) = rounds.split_last() else {
            let greeting = Self { received: Vec::new(), bytes: 0, rounds: 1, time: Duration::ZERO };
            return (start(rank), greeting);
        };
        let (mut router, mut cost) = Self::after(earlier, rank, size, start);
        let Some(peer) = round.peer(rank, size) else { return (router, cost) };
        let frame = match round.sends(peer, rank) {
            true => Self::after(earlier, peer, size, start).0.send(round),
            false => Vec::new(),
        };
        let began = Instant::now();
        if round.sends(rank, peer) {
            router.send(round);
        }
        // Frames that a router made are well-formed.
        let _ = router.receive(&frame, usize::MAX);
        cost.time += began.elapsed();
        (cost.bytes, cost.rounds) = (cost.bytes + frame.len(), cost.rounds + 1);
        (router, cost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_reaches_its_receiver_at_every_size() {
        let part = |from: usize, to: usize| vec![(from * 7 + to) as u8; (from + 2 * to) % 4];
        for size in (1..=20).chain([31, 32, 33, 47]) {
            for rank in 0..size {
                let expected: Vec<_> = (0..size).map(|from| part(from, rank)).collect();
                let parts = |from| (0..size).map(|to| part(from, to)).collect();
                assert_eq!(Rehearsal::all_to_all(rank, size, parts).received, expected);
                let gathered = Rehearsal::all_gather(rank, size, |from| part(from, rank));
                assert_eq!(gathered.received, expected, "rank {rank} of {size}");
            }
        }
    }

    #[test]
    fn neighbors_are_mutual_and_few() {
        for (size, most) in [(1, 0), (17, 5), (64, 6), (1016, 10), (1024, 10), (4096, 12)] {
            let all: Vec<_> = (0..size).map(|rank| neighbors(rank, size)).collect();
            assert_eq!(all.iter().map(Vec::len).max(), Some(most), "of {size}");
            assert!((0..size).all(|rank| all[rank].iter().all(|peer| all[*peer].contains(&rank))));
        }
    }

    #[test]
    fn a_malformed_frame_is_refused() {
        let refusal = |frame: &[u8]| Router::to_everyone(0, 4, &[]).receive(frame, 2).unwrap_err();
        let frame = |rank, own| Router::to_everyone(rank, 4, own).held;
        assert!(refusal(&frame(1, b"abc")).contains("3 bytes, over the limit of 2"));
        assert!(refusal(&frame(4, b"ab")).contains("from rank 4"));
        assert!(refusal(&frame(1, b"ab")[..13]).contains("ends within a message"));
    }
}
