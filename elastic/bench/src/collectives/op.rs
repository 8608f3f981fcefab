//! What is measured.

use std::time::Instant;

use job_types::shares::Shares;
use transport::collective::{Buffer, Communicator, Error, Reduce, View};

use crate::collectives::args::Op;

impl Op {
    /// Bytes that cross the slowest link for each byte of the buffer.
    pub(super) fn bus_factor(self, ranks: usize) -> f64 {
        let others = (ranks - 1) as f64 / ranks as f64;
        match self {
            Self::AllReduce | Self::AllReduceTree => 2.0 * others,
            Self::ReduceScatter | Self::AllGather | Self::AllToAll => others,
            Self::Broadcast | Self::SendReceive => 1.0,
        }
    }

    /// Bytes that have to be read and written in memory for each byte of a buffer, by
    /// all ranks together.
    pub(super) fn touches(self, ranks: usize) -> f64 {
        let ranks = ranks as f64;
        match self {
            Self::AllReduce | Self::AllReduceTree | Self::AllToAll | Self::SendReceive => {
                2.0 * ranks
            }
            Self::ReduceScatter => ranks + 1.0,
            Self::AllGather | Self::Broadcast => ranks,
        }
    }

    /// Runs it once.
    pub(super) fn run(
        self,
        comm: &mut dyn Communicator,
        buffer: &mut Buffer,
        other: &mut Buffer,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (rank, size) = (comm.rank(), comm.size());
        let splits = comm.even_splits(buffer.view().len());
        match self {
            Self::AllReduce => comm.all_reduce(Reduce::Sum, buffer.view_mut(), deadline),
            Self::AllReduceTree => {
                let shares = Shares::even(size as u32, size as u32);
                comm.all_reduce_tree(&shares, &[buffer.view()], other.view_mut(), deadline)
            }
            Self::ReduceScatter => {
                let out = other.view_mut().slice(splits[rank].clone());
                comm.reduce_scatter(Reduce::Sum, buffer.view(), &splits, out, deadline)
            }
            Self::AllGather => comm.all_gather(buffer.view_mut(), &splits, deadline),
            Self::Broadcast => comm.broadcast(0, buffer.view_mut(), deadline),
            Self::AllToAll => {
                // Every rank's parts have one size, so that the pairs agree.
                let part = buffer.view().len() / size;
                let splits: Vec<_> = (0..size).map(|at| at * part..(at + 1) * part).collect();
                comm.all_to_all(buffer.view(), &splits, other.view_mut(), &splits, deadline)
            }
            Self::SendReceive => {
                comm.send((rank + 1) % size, buffer.view(), deadline)?;
                comm.receive((rank + size - 1) % size, other.view_mut(), deadline)
            }
        }
    }

    /// Elements that are not what one run gives, if each rank brings its number plus one.
    pub(super) fn wrong(self, comm: &dyn Communicator, buffer: View, other: View) -> usize {
        let (rank, size) = (comm.rank(), comm.size());
        let (Ok(buffer), Ok(other)) = (buffer.typed::<f32>(), other.typed::<f32>()) else {
            return buffer.len();
        };
        let splits = comm.even_splits(buffer.len());
        let sum = (size * (size + 1) / 2) as f32;
        let differ = |part: &[f32], value: f32| part.iter().filter(|at| **at != value).count();
        match self {
            Self::AllReduce => differ(buffer, sum),
            Self::AllReduceTree => differ(other, sum),
            Self::ReduceScatter => differ(&other[splits[rank].clone()], sum),
            Self::AllGather => {
                let parts = splits.into_iter().enumerate();
                parts.map(|(from, split)| differ(&buffer[split], (from + 1) as f32)).sum()
            }
            Self::Broadcast => differ(buffer, 1.0),
            Self::AllToAll => {
                let part = buffer.len() / size;
                let parts = other.chunks(part.max(1)).take(size).enumerate();
                parts.map(|(from, part)| differ(part, (from + 1) as f32)).sum()
            }
            Self::SendReceive => differ(other, ((rank + size - 1) % size + 1) as f32),
        }
    }
}
