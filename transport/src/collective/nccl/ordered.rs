//! GPU reduce-scatters that match the host backend bit for bit (TRAJ-1). NCCL only moves bytes:
//! each rank receives its shard of all inputs, in rounds that fit a scratch buffer, and adds them
//! itself. `splits` has each rank's shard as a byte range.

use std::ops::Range;

use job_types::shares::Shares;

use super::{
    ffi::Stream,
    kernels::Inputs,
    launch::{Launch, Scratch},
};
use crate::collective::{
    Cuda, Dtype, Error, Reduce, View,
    reduce::tree::{Addition, Operand, Tree},
};

/// Reduce-scatters a sum or a mean in rank order, with one NCCL group and one kernel per round.
pub(super) fn reduce_scatter(
    launch: &mut Launch<'_>,
    how: Reduce,
    dtype: Dtype,
    input: Cuda,
    splits: &[Range<usize>],
    out: Cuda,
) -> Result<(), Error> {
    let (rank, ranks) = (launch.rank(), splits.len());
    let kernels = &launch.context.kernels;
    let divisor = if how == Reduce::Mean { ranks } else { 1 };
    exchange(launch, &[input], &vec![1; ranks], splits, 0, |stream, range, inputs, scratch| {
        let inputs = Inputs { dtype, rows: scratch.all(), own: inputs[rank], rank, ranks };
        kernels.sum(stream, out.slice(range), &inputs, divisor)
    })
}

/// Reduce-scatters in tree order. `pieces` are this rank's `f32` sums of subtrees of micro-batches.
pub(super) fn reduce_scatter_tree(
    launch: &mut Launch<'_>,
    shares: &Shares,
    pieces: &[View],
    splits: &[Range<usize>],
    out: Cuda,
) -> Result<(), Error> {
    let pieces: Vec<_> =
        pieces.iter().map(|piece| launch.place(*piece)).collect::<Result<_, _>>()?;
    let counts: Vec<_> = (0..splits.len()).map(|rank| shares.pieces(rank).len()).collect();
    let nodes: Vec<_> = (0..splits.len()).flat_map(|rank| shares.pieces(rank)).collect();
    let tree = Tree::new(shares.total(), &nodes)?;
    let kernels = &launch.context.kernels;
    // A block is a buffer for an intermediate sum. The first is `out`, and the others are scratch.
    let spare = tree.blocks().saturating_sub(1);
    exchange(launch, &pieces, &counts, splits, spare, |stream, range, inputs, scratch| {
        let out = out.slice(range);
        let value = |operand| match operand {
            Operand::Piece(piece) => inputs[piece],
            Operand::Block(0) => out,
            Operand::Block(block) => scratch.row(inputs.len() + block - 1, out.bytes),
        };
        for &Addition { to, left, right } in tree.additions() {
            kernels.add(stream, value(Operand::Block(to)), value(left), value(right))?;
        }
        match tree.result() {
            Operand::Piece(only) => stream.copy(out, inputs[only]),
            Operand::Block(_) => Ok(()),
        }
    })
}

/// Sends each rank its split of `own`, and receives `counts[r]` inputs from each rank r.
///
/// After each round, `combine` gets a range of this rank's split and that range of all inputs
/// in rank order. The scratch has a row for each input, and then `spare` more.
fn exchange(
    launch: &mut Launch<'_>,
    own: &[Cuda],
    counts: &[usize],
    splits: &[Range<usize>],
    spare: usize,
    combine: impl Fn(&Stream, Range<usize>, &[Cuda], &Scratch) -> Result<(), Error>,
) -> Result<(), Error> {
    let (rank, rows) = (launch.rank(), counts.iter().sum::<usize>() + spare);
    let round_bytes = launch.row_limit(rows);
    let scratch = launch.scratch(rows, splits[rank].len().min(round_bytes))?;
    let longest = splits.iter().map(Range::len).max().unwrap_or(0);
    for offset in (0..longest).step_by(round_bytes) {
        let part = |rank: usize| window(&splits[rank], offset, round_bytes);
        let (bytes, mut inputs) = (part(rank).len(), Vec::with_capacity(rows));
        launch.group(|calls| {
            for (peer, &count) in counts.iter().enumerate() {
                let mut parts = own.iter().map(|input| input.slice(part(peer)));
                if peer == rank {
                    inputs.extend(parts);
                    continue;
                }
                parts.try_for_each(|part| calls.send(part, peer))?;
                for _ in 0..count {
                    let row = scratch.row(inputs.len(), bytes);
                    calls.receive(row, peer)?;
                    inputs.push(row);
                }
            }
            Ok(())
        })?;
        if bytes > 0 {
            combine(launch.stream()?, offset..offset + bytes, &inputs, &scratch)?;
        }
    }
    Ok(())
}

/// Up to `length` bytes of a split, from `offset` on.
pub(super) fn window(split: &Range<usize>, offset: usize, length: usize) -> Range<usize> {
    let start = (split.start + offset).min(split.end);
    start..start.saturating_add(length).min(split.end)
}
