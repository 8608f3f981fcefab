//! All-reduce among the ranks of one machine, through the stage that each shares.
//!
//! A buffer is reduced in rounds, and of a round every rank owns a part. Each puts
//! the others' parts on its stage, each reduces its own from all stages into its
//! buffer and onto its stage, and from there the others take it. Rounds overlap, so
//! that ranks meet once for each, and what is on a stage stays in the caches. Copies are
//! reductions of one operand: those ask for memory ahead of time.

use std::{ops::Range, time::Instant};

use job_types::shares::Shares;

use super::{
    HALF, STAGE,
    barrier::{Errand, Local},
};
use crate::collective::{
    Dtype, Error, Reduce,
    host::{
        mesh::SMALL,
        wire::{exchange::Wire, frame::Op},
    },
    reduce::{
        kernels::{Operands, Part},
        tree::Tree,
    },
};

/// Parts begin at cache lines.
const LINE: usize = 64;
/// With smaller parts, the barriers of a tree sum would cost more than staging saves.
const MIN_PART: usize = 4 << 10;

/// Of a buffer that is reduced in rounds: which bytes are whose, and when.
struct Rounds {
    length: usize,
    ranks: usize,
    part: usize,
    /// The most inputs of a rank. A stage has room for so many parts for each owner.
    inputs: usize,
    /// The rounds of earlier operations: two halves of the stage take turns.
    before: u64,
}

/// The inputs of a sum in tree order.
struct Pieces<'a> {
    own: &'a [&'a [u8]],
    /// By rank.
    counts: Vec<usize>,
    most: usize,
    tree: Tree,
}

impl Rounds {
    fn new(length: usize, ranks: usize, inputs: usize, before: u64) -> Self {
        let most = HALF / ranks / inputs / LINE * LINE;
        let count = length.div_ceil(most * ranks);
        let part = length.div_ceil(count * ranks).next_multiple_of(LINE);
        Self { length, ranks, part, inputs, before }
    }

    fn count(&self) -> usize {
        self.length.div_ceil(self.part * self.ranks)
    }

    /// The part that a rank owns of a round, in a buffer and on a stage.
    fn part(&self, round: usize, rank: usize) -> (Range<usize>, Range<usize>) {
        let start = (round * self.ranks + rank) * self.part;
        let of = start.min(self.length)..(start + self.part).min(self.length);
        let at = half(self.before + round as u64) + rank * self.inputs * self.part;
        (of.clone(), at..at + of.len())
    }
}

fn most_pieces(shares: &Shares) -> usize {
    (0..shares.ranks()).map(|rank| shares.pieces(rank).len()).fold(1, usize::max)
}

fn half(round: u64) -> usize {
    STAGE + round as usize % 2 * HALF
}

impl Local {
    /// Bytes that a rank gives the others in an all-reduce, as it would in frames.
    pub(crate) fn sends(bytes: usize, ranks: usize) -> u64 {
        let times = if bytes <= SMALL { ranks } else { 2 };
        (bytes * times * (ranks - 1) / ranks) as u64
    }

    /// All-reduce in rank order.
    pub(crate) fn reduce(
        &mut self,
        wire: &mut Wire,
        what: (Op, Reduce, Dtype),
        buffer: &mut [u8],
        deadline: Instant,
    ) -> Result<(), Error> {
        let errand = Errand { bytes: buffer.len() as u64, shares: 0 };
        if buffer.len() <= SMALL {
            return self.reduce_at_once(wire, what, buffer, errand, deadline);
        }
        self.reduce_in_rounds(wire, what, buffer, None, errand, deadline)
    }

    /// Whether [`Self::reduce_tree`] suits these shares.
    pub(crate) fn can_stage(shares: &Shares) -> bool {
        shares.ranks() * most_pieces(shares) * MIN_PART <= HALF
    }

    /// All-reduce in tree order (TRAJ-1).
    pub(crate) fn reduce_tree(
        &mut self,
        wire: &mut Wire,
        shares: &Shares,
        own: &[&[u8]],
        out: &mut [f32],
        deadline: Instant,
    ) -> Result<(), Error> {
        let nodes: Vec<_> = (0..shares.ranks()).map(|rank| shares.pieces(rank)).collect();
        let counts: Vec<_> = nodes.iter().map(Vec::len).collect();
        let checksum = counts
            .iter()
            .fold(0, |sum: u64, count| sum.wrapping_mul(67).wrapping_add(*count as u64));
        let errand = Errand { bytes: size_of_val(out) as u64, shares: checksum };
        let pieces = Pieces {
            own,
            counts,
            most: most_pieces(shares),
            tree: Tree::new(shares.total(), &nodes.concat())?,
        };
        let what = (Op::AllReduceTree, Reduce::Sum, Dtype::F32);
        self.reduce_in_rounds(
            wire,
            what,
            bytemuck::cast_slice_mut(out),
            Some(pieces),
            errand,
            deadline,
        )
    }

    /// Adds up this rank's part of a round, into `out` and onto its stage.
    fn add_pieces(
        &self,
        pieces: &mut Pieces,
        rounds: &Rounds,
        round: usize,
        out: &mut [u8],
    ) -> Result<(), Error> {
        let ((of, at), mut inputs) = (rounds.part(round, self.rank), Vec::new());
        for (rank, stage) in self.segments.iter().enumerate() {
            if self.errand(rank) != self.errand(self.rank) {
                return Err(Error::refused(format!(
                    "rank {rank} divides the micro-batches differently"
                )));
            }
            for piece in 0..pieces.counts[rank] {
                inputs.push(bytemuck::cast_slice(if rank == self.rank {
                    &pieces.own[piece][of.clone()]
                } else {
                    // SAFETY: its rank wrote it before the last barrier, and leaves it until the next.
                    unsafe { stage.slice(at.start + piece * rounds.part, at.len()) }
                }));
            }
        }
        pieces.tree.sum(&inputs, bytemuck::cast_slice_mut(&mut out[of.clone()]));
        self.segments[self.rank].write(at.start, &out[of]);
        Ok(())
    }

    /// Every rank reduces everything.
    fn reduce_at_once(
        &mut self,
        wire: &mut Wire,
        (op, how, dtype): (Op, Reduce, Dtype),
        buffer: &mut [u8],
        errand: Errand,
        deadline: Instant,
    ) -> Result<(), Error> {
        let at = half(self.rounds)..half(self.rounds) + buffer.len();
        self.rounds += 1;
        self.segments[self.rank].write(at.start, buffer);
        self.meet(wire, op, errand, deadline)?;
        self.operands(buffer, &at).reduce(how, dtype);
        Ok(())
    }

    /// Without `pieces`, the buffer is the input too.
    fn reduce_in_rounds(
        &mut self,
        wire: &mut Wire,
        (op, how, dtype): (Op, Reduce, Dtype),
        buffer: &mut [u8],
        mut pieces: Option<Pieces>,
        errand: Errand,
        deadline: Instant,
    ) -> Result<(), Error> {
        let inputs = pieces.as_ref().map_or(1, |pieces| pieces.most);
        let rounds = Rounds::new(buffer.len(), self.segments.len(), inputs, self.rounds);
        let count = rounds.count();
        let others = |rank| (0..rounds.ranks).filter(move |other| *other != rank);
        for step in 0..count + 2 {
            if step > 0 {
                self.meet(wire, op, errand, deadline)?;
            }
            if let Some(round) = step.checked_sub(2) {
                for other in others(self.rank) {
                    let (of, at) = rounds.part(round, other);
                    let mut copy = Operands::default();
                    copy.share(Part::Input, &self.segments[other], at);
                    copy.lend(Part::Output, &mut buffer[of]);
                    copy.reduce(how, dtype);
                }
            }
            let due = step.checked_sub(1).filter(|round| *round < count);
            if let (Some(round), Some(pieces)) = (due, &mut pieces) {
                self.add_pieces(pieces, &rounds, round, buffer)?;
            } else if let Some(round) = due {
                let (of, at) = rounds.part(round, self.rank);
                let mut operands = self.operands(&mut buffer[of], &at);
                // Nobody else has written on this rank's own part of its stage.
                operands.share(Part::Output, &self.segments[self.rank], at);
                operands.reduce(how, dtype);
            }
            let in_place = [&*buffer];
            let inputs = pieces.as_ref().map_or(&in_place[..], |pieces| pieces.own);
            for (index, input) in inputs.iter().enumerate().filter(|_| step < count) {
                for other in others(self.rank) {
                    let ((of, at), shift) = (rounds.part(step, other), index * rounds.part);
                    let mut copy = Operands::default();
                    copy.read(&input[of]);
                    copy.share(
                        Part::Output,
                        &self.segments[self.rank],
                        at.start + shift..at.end + shift,
                    );
                    copy.reduce(how, dtype);
                }
            }
        }
        self.rounds += count as u64;
        Ok(())
    }

    /// In rank order what lies on the others' stages, and this rank's own memory.
    fn operands<'a>(&'a self, own: &'a mut [u8], at: &Range<usize>) -> Operands<'a> {
        let mut operands = Operands::default();
        let (before, after) = self.segments.split_at(self.rank);
        before.iter().for_each(|stage| operands.share(Part::Input, stage, at.clone()));
        operands.lend(Part::Both, own);
        after[1..].iter().for_each(|stage| operands.share(Part::Input, stage, at.clone()));
        operands
    }
}
