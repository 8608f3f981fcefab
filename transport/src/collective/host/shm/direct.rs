//! All-reduce of buffers that all ranks have mapped: nothing is copied on the way.
//!
//! Whoever has a processor takes the next piece, reads it from every rank's buffer
//! and writes the result into every rank's buffer. The meetings before and after
//! are the only times that ranks wait for each other, and a piece has one rank.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::{
    Region, TAKEN,
    barrier::{Errand, Local},
};
use crate::collective::{
    Dtype, Error, Reduce,
    host::wire::{exchange::Wire, frame::Op},
    reduce::kernels::{Operands, Part},
};

/// Bytes of a piece.
const PIECE: usize = 128 << 10;

/// Between looks whether everybody is still there.
const LOOK: Duration = Duration::from_millis(1);

impl Local {
    /// Where this rank's operand lies.
    pub(crate) fn find(&self, bytes: &[u8]) -> Errand {
        let place = |(number, region): (usize, &Arc<Region>)| {
            Some((number as u64 + 1, region.offset_of(bytes)? as u64))
        };
        let (region, offset) = self.regions.iter().enumerate().find_map(place).unwrap_or_default();
        Errand { bytes: bytes.len() as u64, region, offset }
    }

    /// Where all operands lie, if that is in shared regions, after a meeting.
    pub(crate) fn found(&self) -> Option<Vec<(Arc<Region>, usize)>> {
        let place = |rank| {
            let Errand { bytes, region, offset } = self.errand(rank);
            let region = self.regions.get((region as usize).checked_sub(1)?)?;
            let end = offset.checked_add(bytes)?;
            (end <= region.memory(rank).len() as u64).then(|| (Arc::clone(region), offset as usize))
        };
        (0..self.segments.len()).map(place).collect()
    }

    /// The next of so many pieces of work, if one is left.
    fn take(&self, pieces: u64) -> Option<u64> {
        let taken = self.segments[0].word(TAKEN).fetch_add(1, Relaxed);
        Some(taken.wrapping_sub(self.taken)).filter(|piece| *piece < pieces)
    }

    /// Reduces operands that lie in these places into all of them.
    pub(crate) fn reduce_directly(
        &mut self,
        wire: &mut Wire,
        (op, how, dtype): (Op, Reduce, Dtype),
        places: &[(Arc<Region>, usize)],
        length: usize,
        deadline: Instant,
    ) -> Result<(), Error> {
        let pieces = length.div_ceil(PIECE) as u64;
        let mut looked = Instant::now();
        while let Some(piece) = self.take(pieces) {
            if looked.elapsed() > LOOK {
                wire.check_alive()?;
                looked = Instant::now();
                if looked >= deadline {
                    return Err(Error::Deadline { op: op.name(), waiting_for: Vec::new() });
                }
            }
            let start = piece as usize * PIECE;
            let end = length.min(start + PIECE);
            let mut operands = Operands::default();
            for (rank, (region, offset)) in places.iter().enumerate() {
                operands.share(Part::Both, region.memory(rank), offset + start..offset + end);
            }
            operands.reduce(how, dtype);
        }
        // Every rank found once that nothing was left.
        self.taken = self.taken.wrapping_add(pieces + places.len() as u64);
        self.meet(wire, op, Errand { bytes: length as u64, ..Errand::default() }, deadline)
    }
}
