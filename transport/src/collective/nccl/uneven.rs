//! NCCL's all-gather and reduce-scatter for splits of unequal length.
//!
//! NCCL needs equal chunks. Instead of padding a copy of the buffer, the collective runs on
//! an even [`Grid`] over it. Bytes whose split and chunk belong to different ranks move point
//! to point, before the all-gather or after the reduce-scatter:
//!
//! ```text
//! splits |   0     |  1  |    2     |
//! grid   |   0   |   1   |   2   |  |  the tail is broadcast, or reduced to its owner
//!                 ^^ between ranks 0 and 1
//! ```
//!
//! A *split* is the byte range that a rank owns, and a *group* is one batch of NCCL calls.

use std::ops::Range;

use super::{
    launch::{ALIGNMENT, Launch},
    ordered::window,
};
use crate::collective::{Cuda, Dtype, Error, Reduce};

/// A range as one equal chunk per rank, and a short tail.
struct Grid {
    body: Range<usize>,
    tail: Range<usize>,
    chunk: usize,
}

impl Grid {
    fn new(range: Range<usize>, ranks: usize, dtype: Dtype) -> Self {
        let mut chunk = range.len() / dtype.size() / ranks * dtype.size();
        // Align the chunks if there is a tail anyway, and it stays shorter than a chunk.
        if chunk * ranks != range.len() && chunk >= ALIGNMENT * ranks {
            chunk -= chunk % ALIGNMENT;
        }
        let end = range.start + chunk * ranks;
        Self { body: range.start..end, tail: end..range.end, chunk }
    }

    fn chunk(&self, rank: usize) -> Range<usize> {
        window(&self.body, rank * self.chunk, self.chunk)
    }

    /// The parts of the tail, each with the rank that owns it.
    fn tails(&self, splits: &[Range<usize>]) -> impl Iterator<Item = (usize, Range<usize>)> {
        (0..splits.len()).filter_map(|rank| Some((rank, overlap(&splits[rank], &self.tail)?)))
    }
}

/// Splits of a buffer that [`all_gather`] handles in one group.
pub(super) fn grid_splits(bytes: usize, ranks: usize, dtype: Dtype) -> Vec<Range<usize>> {
    let grid = Grid::new(0..bytes, ranks, dtype);
    let mut splits: Vec<_> = (0..ranks).map(|rank| grid.chunk(rank)).collect();
    splits[ranks - 1].end = bytes;
    splits
}

/// All-gathers in place, in at most two groups and without scratch.
pub(super) fn all_gather(
    launch: &mut Launch<'_>,
    dtype: Dtype,
    buffer: Cuda,
    splits: &[Range<usize>],
) -> Result<(), Error> {
    let (rank, ranks) = (launch.rank(), splits.len());
    // Gaps between splits keep their content, so each contiguous run has its own grid.
    let grids: Vec<_> = merged(splits).into_iter().map(|it| Grid::new(it, ranks, dtype)).collect();
    launch.group(|calls| {
        for grid in &grids {
            for peer in (0..ranks).filter(|peer| *peer != rank) {
                if let Some(part) = overlap(&splits[rank], &grid.chunk(peer)) {
                    calls.send(buffer.slice(part), peer)?;
                }
                if let Some(part) = overlap(&splits[peer], &grid.chunk(rank)) {
                    calls.receive(buffer.slice(part), peer)?;
                }
            }
        }
        Ok(())
    })?;
    launch.group(|calls| {
        grids.iter().try_for_each(|grid| {
            if grid.chunk > 0 {
                calls
                    .all_gather(buffer.slice(grid.chunk(rank)), buffer.slice(grid.body.clone()))?;
            }
            grid.tails(splits)
                .try_for_each(|(root, part)| calls.broadcast(buffer.slice(part), root))
        })
    })
}

/// Reduce-scatters with NCCL's arithmetic, in at most two groups if a chunk fits the scratch.
pub(super) fn reduce_scatter(
    launch: &mut Launch<'_>,
    how: Reduce,
    dtype: Dtype,
    input: Cuda,
    splits: &[Range<usize>],
    out: Cuda,
) -> Result<(), Error> {
    let (rank, ranks) = (launch.rank(), splits.len());
    let grid = Grid::new(splits[0].start..splits[ranks - 1].end, ranks, dtype);
    let body = input.slice(grid.body.clone());
    if grid.chunk > 0 && (0..ranks).all(|rank| splits[rank] == grid.chunk(rank)) {
        return launch.group(|calls| calls.reduce_scatter(body, out, how, dtype));
    }
    // Longer chunks take several rounds, each of which packs a window of every chunk.
    let packs = grid.chunk > launch.row_limit(1);
    let rows = if packs { ranks } else { 1 };
    let round_bytes = launch.row_limit(rows);
    let scratch = launch.scratch(rows, grid.chunk.min(round_bytes))?;
    let output = |part| out.slice(relative(part, &splits[rank]));
    for offset in (0..grid.chunk.max(1)).step_by(round_bytes) {
        let part = |rank| window(&grid.chunk(rank), offset, round_bytes);
        let bytes = part(rank).len();
        let row = |row: usize| scratch.all().slice(row * bytes..(row + 1) * bytes);
        let (from, reduced) = if packs {
            (0..ranks)
                .try_for_each(|rank| launch.stream()?.copy(row(rank), input.slice(part(rank))))?;
            (scratch.all().slice(0..ranks * bytes), row(rank))
        } else {
            (body, row(0))
        };
        launch.group(|calls| {
            if bytes > 0 {
                calls.reduce_scatter(from, reduced, how, dtype)?;
            }
            grid.tails(splits).filter(|_| offset == 0).try_for_each(|(root, tail)| {
                let from = input.slice(tail.clone());
                calls.reduce(from, if root == rank { output(tail) } else { from }, how, dtype, root)
            })
        })?;
        // Each rank now has its reduced chunk, and passes the bytes to the owners of the splits.
        let result = |range| reduced.slice(relative(range, &part(rank)));
        if let Some(own) = overlap(&splits[rank], &part(rank)) {
            launch.stream()?.copy(output(own.clone()), result(own))?;
        }
        launch.group(|calls| {
            for peer in (0..ranks).filter(|peer| *peer != rank) {
                if let Some(theirs) = overlap(&splits[peer], &part(rank)) {
                    calls.send(result(theirs), peer)?;
                }
                if let Some(own) = overlap(&splits[rank], &part(peer)) {
                    calls.receive(output(own), peer)?;
                }
            }
            Ok(())
        })?;
    }
    Ok(())
}

fn merged(splits: &[Range<usize>]) -> Vec<Range<usize>> {
    let runs = splits.chunk_by(|left, right| left.end == right.start);
    runs.map(|run| run[0].start..run[run.len() - 1].end).collect()
}

fn overlap(one: &Range<usize>, other: &Range<usize>) -> Option<Range<usize>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|both| !both.is_empty())
}

fn relative(part: Range<usize>, whole: &Range<usize>) -> Range<usize> {
    part.start - whole.start..part.end - whole.start
}
