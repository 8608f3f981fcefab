//! The part of an optimizer step that needs whole matrices, such as Muon's orthogonalization.
//!
//! Applying a step has no collective (ST-3), so this is part of preparing it. The ranks first
//! exchange their ballots, which gives the clipping coefficient. Each matrix is then gathered on one
//! of the ranks that hold a part of it, and the resulting *direction* returns the same way. It also
//! goes to the holders of peer copies (PEER-1). No state changes until the vote.
//!
//! The matrices are spread over all ranks that share one copy of the state. Each replica repeats
//! the work, and so sends nothing to another.

use std::{collections::BTreeMap, ops::Range, time::Instant};

use job::{mesh::Mesh, peers};
use shards::exchange::Exchange;
use tch::{Device, Kind, Tensor};
use transport::collective::Communicator;

use super::update::buffers;
use crate::{
    Engine, Error,
    device::Flat,
    layout::Layout,
    model,
    optimizer::{
        Update,
        rules::{MatrixRule, Optimizers},
    },
    parallel::sharding::{Placement, Portion},
    params::sharded::Sharded,
};

/// Elements that a rank gathers in one round, unless a single matrix has more.
const ROUND_ELEMENTS: usize = 64 << 20;

/// The directions of a step: bfloat16, for the parameters that have a [`MatrixRule`].
#[derive(Debug, Default)]
pub(crate) struct Directions {
    pub(crate) own: Sharded,
    /// For each peer copy, in host memory.
    pub(crate) copies: Vec<Sharded>,
}

/// A rank's part in the exchanges, for one generation. All ranks have equally many rounds.
#[derive(Debug)]
pub(super) struct Plan(Vec<Round>);

#[derive(Debug, Default)]
struct Round {
    /// This rank's pieces, with the ranks that gather them, in the order of those.
    given: Vec<(usize, Piece)>,
    /// The pieces that it gathers, with their holders, in the order of those.
    taken: Vec<(usize, Piece)>,
    /// Whether a piece of any rank leaves it.
    communicates: bool,
}

/// A parameter in declared order, which of the lanes' copies of it, and the expert.
type Matrix = (usize, usize, usize);

/// A box of a matrix, and its place in the layout.
#[derive(Clone, Debug)]
struct Piece {
    matrix: Matrix,
    shape: [usize; 2],
    rows: Range<usize>,
    columns: Range<usize>,
    elements: Range<usize>,
}

impl Plan {
    pub(super) fn new(
        optimizers: &Optimizers,
        placement: &Placement,
        mesh: Mesh,
        me: usize,
    ) -> Self {
        let mut ranks =
            Vec::from_iter((0..mesh.ranks()).filter(|at| mesh.copy(*at) == mesh.copy(me as u32)));
        ranks.sort_by_key(|rank| mesh.shard(*rank).index);
        let mut matrices = BTreeMap::<Matrix, Vec<(usize, Piece)>>::new();
        for rank in ranks {
            let portion = placement.portion(mesh.shard(rank));
            for piece in pieces(optimizers, placement.layout(), &portion) {
                matrices.entry(piece.matrix).or_default().push((rank as usize, piece));
            }
        }
        // By rank: the cost of its matrices, its last round, and the elements in that.
        let mut loads = vec![(0, 0, 0); mesh.ranks() as usize];
        let mut rounds = Vec::<Round>::new();
        for pieces in matrices.into_values() {
            let least = pieces.iter().min_by_key(|(rank, _)| loads[*rank].0);
            let Some(&(gatherer, Piece { shape: [rows, columns], .. })) = least else { continue };
            let (cost, round, filled) = &mut loads[gatherer];
            if *filled > 0 && *filled + rows * columns > ROUND_ELEMENTS {
                (*round, *filled) = (*round + 1, 0);
            }
            *filled += rows * columns;
            *cost += (rows * columns) as u128 * rows.min(columns) as u128;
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
        Self(rounds)
    }

    /// Makes NCCL allocate the buffers of this rank's peers now, before memory is checked.
    pub(super) fn connect_peers(
        &self,
        comm: &mut dyn Communicator,
        device: Device,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut counts = vec![0; comm.size()];
        let pieces = self.0.iter().flat_map(|round| round.given.iter().chain(&round.taken));
        pieces.for_each(|(rank, _)| counts[*rank] = 1);
        let splits = Vec::from_iter(consecutive(counts.into_iter()));
        let sent = Flat::empty(comm.size(), Kind::BFloat16, device)?.filled(0.0)?;
        let mut received = Flat::empty(comm.size(), Kind::BFloat16, device)?;
        comm.all_to_all(sent.view()?, &splits, received.view_mut()?, &splits, deadline)?;
        Ok(comm.synchronize(deadline)?)
    }
}

impl Engine {
    /// All ranks call it together. `partners` are those of this rank's peer copies.
    pub(super) fn directions(
        &mut self,
        (update, gradient): (Update, &Sharded),
        partners: &[peers::Round],
        comm: &mut dyn Communicator,
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<Directions, Error> {
        let (Plan(rounds), device) =
            (self.matrices.as_ref().ok_or(Error::NotEntered)?, self.config.device.torch());
        let (optimizers, layout) = (&self.optimizers, &self.layout);
        let with_rule = |portion: &Portion| {
            let slices = portion.slices(layout).map(|(_, slice)| slice);
            let has_rule = |param| optimizers.of(param).optimizer.matrix_rule().is_some();
            Portion::new(slices.filter(|of| has_rule(of.param)).map(|of| of.elements))
        };
        let portion = with_rule(gradient.portion());
        let room = |range: &Range<usize>| Flat::empty(range.len(), Kind::BFloat16, device);
        let parts = portion.ranges().iter().map(room).collect::<Result<_, _>>()?;
        let own = Sharded::new(portion, parts);
        for Round { given, taken, communicates } in rounds {
            let mut given = Packed::new(given, comm.size(), device)?;
            for (piece, part) in &mut given.parts {
                model::Error::poll(abort)?;
                let (state, elements) = (&self.state.store.tensors, &piece.elements);
                let (state, gradient) = (buffers(state, elements)?, gradient.at(elements)?);
                part.copy_from(&self.rule(piece)?.input(update, &state, &gradient)?)?;
            }
            if *communicates {
                let mut taken = Packed::new(taken, comm.size(), device)?;
                given.send(&mut taken, comm, deadline)?;
                self.transform(&taken, abort)?;
                taken.send(&mut given, comm, deadline)?;
                if self.options.cpu_offload {
                    // The next round's upload blocks, without a deadline.
                    comm.synchronize(deadline)?;
                }
            } else {
                self.transform(&given, abort)?;
            }
            for (piece, part) in &given.parts {
                own.at(&piece.elements)?.copy_from(part)?;
            }
        }
        let (held, place) = ((&**layout, gradient.portion()), (self.place()?.mesh, device));
        let spares = &mut self.state.store.spares;
        // ST-2: this also waits for the all-to-alls.
        let copies = Exchange::new(partners, held, spares, place, false, deadline)?.directions(
            (&own, Kind::BFloat16),
            with_rule,
            spares,
            comm,
        )?;
        Ok(Directions { own, copies })
    }

    /// Replaces the pieces of each matrix by those of its direction.
    fn transform(&self, packed: &Packed, abort: &dyn Fn() -> bool) -> Result<(), model::Error> {
        let mut parts = Vec::from_iter(&packed.parts);
        parts.sort_by_key(|(piece, _)| piece.matrix);
        for parts in parts.chunk_by(|a, b| a.0.matrix == b.0.matrix) {
            model::Error::poll(abort)?;
            let (first, options) = (parts[0].0, (Kind::BFloat16, packed.all.device()));
            let matrix = Tensor::f_empty(first.shape.map(|size| size as i64), options)?;
            for (piece, part) in parts {
                piece.within(&matrix)?.f_copy_(&piece.shaped(part)?)?;
            }
            let direction = self.rule(first)?.direction(&matrix)?;
            for (piece, part) in parts {
                piece.shaped(part)?.f_copy_(&piece.within(&direction)?)?;
            }
        }
        Ok(())
    }

    fn rule(&self, piece: &Piece) -> Result<&dyn MatrixRule, model::Error> {
        let rule = self.optimizers.of(piece.matrix.0).optimizer.matrix_rule();
        rule.ok_or_else(|| model::Error::torch("a matrix has no rule"))
    }
}

/// The boxes of the matrices that a portion has.
fn pieces(optimizers: &Optimizers, layout: &Layout, portion: &Portion) -> Vec<Piece> {
    let mut pieces = Vec::new();
    for (param, slice) in portion.slices(layout) {
        if optimizers.of(slice.param).optimizer.matrix_rule().is_none() {
            continue;
        }
        let Some(&shape) = param.declared_shape().last_chunk::<2>() else { continue };
        let columns = param.origin[1]..param.origin[1] + param.shape[1];
        let lane = param.lane / param.parts();
        let mut row = slice.rows.start;
        while row < slice.rows.end {
            let (expert, top) =
                ((param.origin[0] + row) / shape[0], (param.origin[0] + row) % shape[0]);
            let count = (shape[0] - top).min(slice.rows.end - row);
            let start = param.offset + row * columns.len();
            pieces.push(Piece {
                matrix: (slice.param % layout.lane(0).len(), lane, expert),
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

impl Piece {
    fn within(&self, matrix: &Tensor) -> Result<Tensor, model::Error> {
        let rows = matrix.f_narrow(0, self.rows.start as i64, self.rows.len() as i64)?;
        Ok(rows.f_narrow(1, self.columns.start as i64, self.columns.len() as i64)?)
    }

    fn shaped(&self, elements: &Flat) -> Result<Tensor, model::Error> {
        elements.shaped(&[self.rows.len(), self.columns.len()])
    }
}

/// One side of an all-to-all.
struct Packed<'a> {
    all: Flat,
    parts: Vec<(&'a Piece, Flat)>,
    /// Each rank's elements of `all`.
    splits: Vec<Range<usize>>,
}

impl<'a> Packed<'a> {
    fn new(pieces: &'a [(usize, Piece)], ranks: usize, device: Device) -> Result<Self, Error> {
        let mut counts = vec![0; ranks];
        pieces.iter().for_each(|(rank, piece)| counts[*rank] += piece.elements.len());
        let all = Flat::empty(counts.iter().sum(), Kind::BFloat16, device)?;
        let places = consecutive(pieces.iter().map(|(_, piece)| piece.elements.len()));
        let parts = pieces.iter().zip(places).map(|((_, piece), at)| Ok((piece, all.slice(at)?)));
        let parts = parts.collect::<Result<_, model::Error>>()?;
        Ok(Self { all, parts, splits: consecutive(counts.into_iter()).collect() })
    }

    fn send(
        &self,
        to: &mut Self,
        comm: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (sent, received) = (self.all.view()?, to.all.view_mut()?);
        Ok(comm.all_to_all(sent, &self.splits, received, &to.splits, deadline)?)
    }
}

fn consecutive(lengths: impl Iterator<Item = usize>) -> impl Iterator<Item = Range<usize>> {
    lengths.scan(0, |end, length| {
        *end += length;
        Some(*end - length..*end)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use job::{mesh::Parallel, model::find, spec::Sharding};

    use super::*;
    use crate::{Options, config, train::build::units};

    #[test]
    fn a_rank_of_1024_gathers_few_matrices_of_llama_70b() {
        let outline = find("llama3", "70B").unwrap().outline().unwrap();
        let layout = std::sync::Arc::new(Layout::new(outline.parameters()).unwrap());
        let options = Options { optimizer: Some("Muon".into()), ..Options::default() };
        let optimizers = Optimizers::new(&config::Optimizer::default(), &options, &layout).unwrap();
        let units = units(&layout, &outline);
        let placement = Placement::new(layout, units, 0, (1, Default::default()));
        let mesh = Parallel::default().over(Sharding::Zero3, 1, 1024);
        for rank in [0, 100, 500] {
            let Plan(rounds) = Plan::new(&optimizers, &placement, mesh, rank);
            let taken = rounds.iter().flat_map(|round| &round.taken);
            let matrices: std::collections::BTreeSet<_> = taken.map(|(_, of)| of.matrix).collect();
            assert!(rounds.len() <= 2 && matrices.len() <= 4, "{} {matrices:?}", rounds.len());
        }
    }
}
