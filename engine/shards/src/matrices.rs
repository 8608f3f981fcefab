//! The part of an optimizer step that needs whole matrices, such as Muon's orthogonalization.
//!
//! Applying a step has no collective (ST-3), so this is part of preparing it. The ranks first
//! exchange their gradient norms, for clipping. Each matrix is then gathered on one of the ranks
//! that hold a part of it, which computes its update *direction* and sends the parts back. They
//! also go to the holders of peer copies (PEER-1). No state changes until the vote.
//!
//! The matrices are spread over all ranks that share one copy of the state. Each replica repeats
//! the work, and so sends nothing to another.

use std::{collections::BTreeMap, ops::Range, time::Instant};

use layouts::{mesh::Mesh, peers};
use transport::collective::{Communicator, FirstTransfer};

use crate::{
    Buffer, Error, Result, Sharded, Store, Tensors,
    exchange::Exchange,
    layout::Layout,
    placement::{Placement, Portion},
    policy::Context,
    reduce_scatter::slots as consecutive_ranges,
};

/// Elements that a rank gathers in one round, unless a single matrix has more.
const ROUND_ELEMENTS: usize = 64 << 20;

/// The directions of a step, for the parameters that need whole matrices.
#[derive(Debug)]
pub struct Directions<B> {
    /// The directions of this rank's shard.
    pub own: Sharded<B>,
    /// The directions of each peer copy, in host memory.
    pub copies: Vec<Sharded<B>>,
}

/// A rank's part in the exchanges, for one generation. All ranks have equally many rounds.
#[derive(Debug)]
pub struct Plan<B: Buffer> {
    rounds: Vec<Round>,
    /// For each parameter of the layout, whether it has a direction.
    chosen: Vec<bool>,
    mesh: Mesh,
    /// The dtype and device of the matrices.
    memory: (B::Kind, B::Device),
}

/// The matrices that are gathered at once, to bound memory. Unrelated to a round of micro-batches.
#[derive(Debug, Default)]
struct Round {
    /// The pieces that this rank sends, as `(gathering rank, piece)`, sorted by rank.
    given: Vec<(usize, Piece)>,
    /// The pieces that this rank gathers, as `(holding rank, piece)`, sorted by rank.
    taken: Vec<(usize, Piece)>,
    /// Whether any rank sends a piece to another in this round.
    communicates: bool,
}

/// Identifies a matrix: `(parameter index, index among the lanes' duplicates, expert)`.
pub type Matrix = (usize, usize, usize);

/// A rectangle of a matrix that one rank holds.
#[derive(Clone, Debug)]
pub struct Piece {
    /// Which matrix.
    pub matrix: Matrix,
    /// The shape of the whole matrix.
    pub shape: [usize; 2],
    /// The piece's rows within the matrix.
    pub rows: Range<usize>,
    /// The piece's columns within the matrix.
    pub columns: Range<usize>,
    /// The piece's range in the flat buffer.
    pub elements: Range<usize>,
}

/// The direction of some rows of a parameter, if `all` has it.
pub fn direction<B: Buffer>(all: &Sharded<B>, elements: &Range<usize>) -> Option<Result<B>> {
    all.portion().within(elements.clone()).next().map(|_| all.at(elements))
}

impl<B> Default for Directions<B> {
    fn default() -> Self {
        Self { own: Sharded::default(), copies: Vec::new() }
    }
}

impl<B: Buffer> Plan<B> {
    /// The plan of rank `me`, or `None` if no parameter `is_chosen`.
    pub fn new(
        is_chosen: impl Fn(usize) -> bool,
        placement: &Placement,
        (mesh, me): (Mesh, usize),
        memory: (B::Kind, B::Device),
    ) -> Option<Self> {
        let chosen = Vec::from_iter((0..placement.layout().params().len()).map(is_chosen));
        if !chosen.contains(&true) {
            return None;
        }
        let mut replica =
            Vec::from_iter((0..mesh.ranks()).filter(|at| mesh.copy(*at) == mesh.copy(me as u32)));
        replica.sort_by_key(|rank| mesh.shard(*rank).index);
        let mut matrices = BTreeMap::<Matrix, Vec<(usize, Piece)>>::new();
        for rank in replica {
            let portion = placement.portion(mesh.shard(rank));
            for piece in pieces(&chosen, placement.layout(), &portion) {
                matrices.entry(piece.matrix).or_default().push((rank as usize, piece));
            }
        }
        // Per rank: `(cost so far, round, elements in it)`. The least loaded holder gathers.
        let mut loads = vec![(0, 0, 0); mesh.ranks() as usize];
        let mut rounds = Vec::<Round>::new();
        for pieces in matrices.into_values() {
            let least_loaded = pieces.iter().min_by_key(|(rank, _)| loads[*rank].0);
            let Some(&(gatherer, Piece { shape: [rows, columns], .. })) = least_loaded else {
                continue;
            };
            let (cost, round, filled) = &mut loads[gatherer];
            if *filled > 0 && *filled + rows * columns > ROUND_ELEMENTS {
                (*round, *filled) = (*round + 1, 0);
            }
            *filled += rows * columns;
            *cost += (rows * columns) as u128 * rows.min(columns) as u128; // As for `X · Xᵀ`.
            rounds.resize_with(rounds.len().max(*round + 1), Round::default);
            let round = &mut rounds[*round];
            for (holder, piece) in pieces {
                round.communicates |= holder != gatherer;
                round.given.extend((holder == me).then(|| (gatherer, piece.clone())));
                round.taken.extend((gatherer == me).then_some((holder, piece)));
            }
        }
        for round in &mut rounds {
            round.given.sort_by_key(|(rank, _)| *rank);
            round.taken.sort_by_key(|(rank, _)| *rank);
        }
        Some(Self { rounds, chosen, mesh, memory })
    }

    /// For each round, the pieces that this rank gathers, with their holders.
    pub fn gathered(&self) -> impl Iterator<Item = &[(usize, Piece)]> {
        self.rounds.iter().map(|round| &round.taken[..])
    }

    /// Makes NCCL allocate the buffers of this rank's peers now, before memory is checked.
    pub fn connect_peers(&self, comm: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        let (kind, device) = self.memory;
        let mut counts = vec![0; comm.size()];
        let pieces = self.rounds.iter().flat_map(|round| round.given.iter().chain(&round.taken));
        pieces.for_each(|(rank, _)| counts[*rank] = 1);
        let splits = consecutive_ranges(counts.into_iter());
        let sent = B::empty(comm.size(), kind, device)?.zeroed()?;
        let mut received = B::empty(comm.size(), kind, device)?;
        let _timer = FirstTransfer::begin();
        comm.all_to_all(sent.view()?, &splits, received.view_mut()?, &splits, deadline)?;
        Ok(comm.synchronize(deadline)?)
    }

    /// Computes the directions. All ranks call it together. `partners` are for the peer copies.
    ///
    /// `input(piece, state, gradient, out)` writes a piece to `out`. `transform` replaces all
    /// pieces of one matrix, in the order of their rows, by those of its direction.
    pub fn directions<P: Copy>(
        &self,
        (store, gradient): (&mut Store<B, P>, &Sharded<B>),
        partners: &[peers::Round],
        input: impl Fn(&Piece, &Tensors<B>, B, &mut B) -> Result<()>,
        transform: impl Fn(&[(&Piece, B)]) -> Result<()>,
        Context { comm, abort, deadline }: Context,
    ) -> Result<Directions<B>> {
        let layout = store.placement().layout().clone();
        let (kind, device) = self.memory;
        let chosen_part = |portion: &Portion| {
            let slices = portion.slices(&layout).map(|(_, slice)| slice);
            Portion::new(slices.filter(|of| self.chosen[of.param]).map(|of| of.elements))
        };
        let transform_all = |Packed { parts, .. }: &mut Packed<B>| {
            parts.sort_by_key(|(piece, _)| (piece.matrix, piece.rows.start));
            let mut matrices = parts.chunk_by(|a, b| a.0.matrix == b.0.matrix);
            matrices.try_for_each(|parts| Error::poll(abort).and_then(|()| transform(parts)))
        };
        let portion = chosen_part(gradient.portion());
        let allocate = |range: &Range<usize>| B::empty(range.len(), kind, device);
        let parts = portion.ranges().iter().map(allocate).collect::<Result<_>>()?;
        let own = Sharded::new(portion, parts);
        for Round { given, taken, communicates } in &self.rounds {
            let mut given = Packed::new(given, comm.size(), self.memory)?;
            for (piece, part) in &mut given.parts {
                Error::poll(abort)?;
                input(piece, &store.tensors, gradient.at(&piece.elements)?, part)?;
            }
            if *communicates {
                let mut taken = Packed::new(taken, comm.size(), self.memory)?;
                given.send(&mut taken, comm, deadline)?;
                transform_all(&mut taken)?;
                taken.send(&mut given, comm, deadline)?;
                if store.device() != device {
                    // With CPU offload, the next round's upload blocks, without a deadline.
                    comm.synchronize(deadline)?;
                }
            } else {
                transform_all(&mut given)?;
            }
            for (piece, part) in &given.parts {
                own.at(&piece.elements)?.copy_from(part)?;
            }
        }
        let held = (&*layout, gradient.portion());
        let spares = &mut store.spares; // The peer copies that this rank keeps for others.
        let overlaps_compute = false;
        let exchange =
            Exchange::new(partners, held, spares, (self.mesh, device), overlaps_compute, deadline)?;
        // This also waits for the all-to-alls, so the directions are whole before the vote (ST-2).
        let copies = exchange.directions((&own, kind), chosen_part, spares, comm)?;
        Ok(Directions { own, copies })
    }
}

/// The pieces of the `chosen` parameters within `portion`, split at expert boundaries.
/// The layout lists all parameters once for each tensor-parallel lane. A lane's part begins at
/// `origin` in the whole parameter, whose rows stack the experts' matrices of `shape`.
fn pieces(chosen: &[bool], layout: &Layout, portion: &Portion) -> Vec<Piece> {
    let mut pieces = Vec::new();
    for (param, slice) in portion.slices(layout).filter(|(_, slice)| chosen[slice.param]) {
        let Some(&shape) = param.declared_shape().last_chunk::<2>() else { continue };
        let columns = param.origin[1]..param.origin[1] + param.shape[1];
        let duplicate = param.lane / param.parts(); // With more lanes than parts, the parts repeat.
        let mut row = slice.rows.start;
        while row < slice.rows.end {
            let expert = (param.origin[0] + row) / shape[0];
            let top = (param.origin[0] + row) % shape[0];
            let count = (shape[0] - top).min(slice.rows.end - row);
            let start = param.offset + row * columns.len();
            pieces.push(Piece {
                matrix: (slice.param % layout.lane(0).len(), duplicate, expert),
                shape,
                rows: top..top + count,
                columns: columns.clone(),
                elements: start..start + count * columns.len(),
            });
            row += count;
        }
    }
    pieces
}

/// The send or receive buffer of an all-to-all. `parts` are views of `all`, one for each piece.
struct Packed<'a, B> {
    all: B,
    parts: Vec<(&'a Piece, B)>,
    /// Each rank's elements of `all`.
    splits: Vec<Range<usize>>,
}

impl<'a, B: Buffer> Packed<'a, B> {
    fn new(
        pieces: &'a [(usize, Piece)],
        ranks: usize,
        (kind, device): (B::Kind, B::Device),
    ) -> Result<Self> {
        let mut counts = vec![0; ranks];
        pieces.iter().for_each(|(rank, piece)| counts[*rank] += piece.elements.len());
        let all = B::empty(counts.iter().sum(), kind, device)?;
        let places = consecutive_ranges(pieces.iter().map(|(_, piece)| piece.elements.len()));
        let parts = pieces.iter().zip(places).map(|((_, piece), at)| Ok((piece, all.slice(at)?)));
        let parts = parts.collect::<Result<_>>()?;
        Ok(Self { all, parts, splits: consecutive_ranges(counts.into_iter()) })
    }

    fn send(&self, to: &mut Self, comm: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        let (sent, received) = (self.all.view()?, to.all.view_mut()?);
        Ok(comm.all_to_all(sent, &self.splits, received, &to.splits, deadline)?)
    }
}
