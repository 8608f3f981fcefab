//! What callers pass, checked before anything is sent.

use std::ops::Range;

use job_types::shares::Shares;

use crate::collective::{Dtype, Error, View, ViewMut};

pub(crate) fn check_limit(bytes: usize, limit: usize) -> Result<(), Error> {
    if bytes <= limit {
        return Ok(());
    }
    Err(Error::refused(format!("{bytes} bytes to gather are over the limit of {limit}")))
}

pub(crate) fn check_rank(rank: usize, size: usize) -> Result<(), Error> {
    if rank < size {
        return Ok(());
    }
    Err(Error::refused(format!("rank {rank} is not one of the {size} ranks")))
}

/// The output of a rank that gets so many elements of this type.
pub(crate) fn check_output(out: &ViewMut, dtype: Dtype, needs: usize) -> Result<(), Error> {
    if (out.dtype(), out.len()) == (dtype, needs) {
        return Ok(());
    }
    let (has, of) = (out.len(), out.dtype());
    Err(Error::refused(format!("the output has {has} {of}, this rank's split has {needs} {dtype}")))
}

/// Splits of what is only read, one for each rank: they may overlap.
pub(crate) fn check_tails(
    splits: &[Range<usize>],
    size: usize,
    length: usize,
) -> Result<(), Error> {
    if splits.len() != size {
        return Err(Error::refused(format!("{} splits for {size} ranks", splits.len())));
    }
    match splits.iter().find(|split| split.start > split.end || split.end > length) {
        None => Ok(()),
        Some(split) => Err(Error::refused(format!("split {split:?} leaves the {length} elements"))),
    }
}

/// Disjoint, in order, within the buffer, one for each rank.
pub(crate) fn check_splits(
    splits: &[Range<usize>],
    size: usize,
    length: usize,
) -> Result<(), Error> {
    let mut at = 0;
    for (rank, split) in splits.iter().enumerate() {
        if split.start < at || split.end < split.start || split.end > length {
            return Err(Error::refused(format!(
                "split {split:?} of rank {rank} overlaps or leaves the {length} elements"
            )));
        }
        at = split.end;
    }
    if splits.len() == size {
        return Ok(());
    }
    Err(Error::refused(format!("{} splits for {size} ranks", splits.len())))
}

/// One piece of `length` elements for each node of this rank's share.
pub(crate) fn check_pieces(
    shares: &Shares,
    rank: usize,
    size: usize,
    pieces: &[View],
    length: usize,
) -> Result<(), Error> {
    if shares.ranks() != size {
        return Err(Error::refused(format!("shares of {} ranks for {size}", shares.ranks())));
    }
    let nodes = shares.pieces(rank).len();
    if pieces.len() != nodes {
        return Err(Error::refused(format!(
            "{} pieces for the {nodes} nodes of rank {rank}'s share",
            pieces.len()
        )));
    }
    let fits = |piece: &&View| (piece.dtype(), piece.len()) != (Dtype::F32, length);
    match pieces.iter().find(fits) {
        None => Ok(()),
        Some(piece) => {
            let (has, of) = (piece.len(), piece.dtype());
            Err(Error::refused(format!("a piece has {has} {of} instead of {length} f32")))
        }
    }
}

/// One part for each rank, of at most `limit` bytes in all.
pub(crate) fn check_parts(parts: &[Vec<u8>], size: usize, limit: usize) -> Result<(), Error> {
    if parts.len() != size {
        return Err(Error::refused(format!("{} parts for {size} ranks", parts.len())));
    }
    check_limit(parts.iter().map(Vec::len).sum(), limit)
}
