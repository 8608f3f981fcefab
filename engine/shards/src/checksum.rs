//! Checksums of the training state, to which each rank adds its own shard. Unlike the SHA-256
//! [digests](crate::digest), they are as fast in a larger job. They detect accidents, not forgery.
//!
//! All arithmetic is modulo 2⁶⁴, so the order of the terms, and with it the mesh, does not matter
//! (TRAJ-1). The oracle `digest.py` recomputes them from a checkpoint.
//!
//! * Element `i` of a tensor, in C order, adds `mix((key + i · GAMMA) ^ bits)`, where `bits` are
//!   those of its f32 value, and `mix` and `GAMMA` are SplitMix64's.
//! * `key` is the first 8 bytes, little-endian, of SHA-256 over the parameter's name and shape, as
//!   in the digests, and one byte: 0 for weights, and 1, 2, … for the optimizer's tensors.
//! * The state's checksum is the sum over all tensors, plus `mix(step)`.

use std::{ops::Range, time::Instant};

use job_types::Step;
use layouts::mesh::Mesh;
use transport::collective::Communicator;

use crate::{
    Buffer, CHUNK, Error, Result, Store, digest, layout::Layout, placement::Portion, row_chunks,
    transfer::Transfer,
};

const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Checksums that are the same on every mesh. A change of any one element changes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateChecksums {
    /// The checksum of the weights.
    pub weights: u64,
    /// The checksum of the weights, the optimizer's state and the step.
    pub state: u64,
}

impl<B: Buffer, P: Copy> Store<B, P> {
    /// The checksums of the state at `step`. All ranks call it together, and exchange one number
    /// for each tensor. `abort` is polled between parameters.
    pub fn checksums(
        &self,
        comm: &mut dyn Communicator,
        (mesh, step): (Mesh, Step),
        abort: &dyn Fn() -> bool,
        deadline: Instant,
    ) -> Result<StateChecksums> {
        let portion = self.spoken_for(mesh, comm.rank()); // Replicas divide their shard.
        let mut transfer = Transfer::<B>::new(comm, self.compute, deadline);
        let tensors: Vec<_> = self.tensors.all().collect();
        let own = sums(self.placement.layout(), &portion, tensors.len(), |tensor, elements| {
            Error::poll(abort)?;
            tensors[tensor].at(elements)?.to_device(B::HOST)
        })?;
        let all = transfer.all_gather(&own)?;
        Ok(StateChecksums {
            weights: all.iter().map(|sums| sums[0]).fold(0, u64::wrapping_add),
            state: all.into_iter().flatten().fold(mix(step.0), u64::wrapping_add),
        })
    }
}

/// The checksum of `portion` in each state tensor. `read(tensor, range)` downloads its values.
pub fn sums<B: Buffer>(
    layout: &Layout,
    portion: &Portion,
    tensors: usize,
    read: impl Fn(usize, &Range<usize>) -> Result<B>,
) -> Result<Vec<u64>> {
    let mut sums = vec![0_u64; tensors];
    for (param, chunk) in row_chunks(layout, portion, CHUNK).filter(|(of, _)| !of.is_copy()) {
        for (tensor, sum) in sums.iter_mut().enumerate() {
            let key = digest::key(param, tensor as u8);
            let host = read(tensor, &chunk.elements)?;
            let host = host.view()?.typed::<f32>()?;
            for (run, first) in param.runs(chunk.rows.clone()) {
                let values = &host[run.start - chunk.elements.start..][..run.len()];
                let position = key.wrapping_add(GAMMA.wrapping_mul(first as u64));
                *sum = sum.wrapping_add(sum_run(position, values));
            }
        }
    }
    Ok(sums)
}

fn sum_run(mut position: u64, values: &[f32]) -> u64 {
    let mut sum = 0_u64;
    for value in values {
        sum = sum.wrapping_add(mix(position ^ u64::from(value.to_bits())));
        position = position.wrapping_add(GAMMA);
    }
    sum
}

/// SplitMix64's finalizer, which is a bijection.
#[inline(always)]
fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_add_up_and_every_bit_and_position_counts() {
        let values = [0.0, -0.0, 1.5, f32::NAN, 1.5];
        let whole = sum_run(7, &values);
        let rest = sum_run(GAMMA.wrapping_mul(2).wrapping_add(7), &values[2..]);
        assert_eq!(sum_run(7, &values[..2]).wrapping_add(rest), whole);
        for at in 0..values.len() {
            for bit in 0..32 {
                let mut flipped = values;
                flipped[at] = f32::from_bits(values[at].to_bits() ^ (1 << bit));
                assert_ne!(sum_run(7, &flipped), whole);
            }
            let mut swapped = values;
            swapped.swap(at, (at + 1) % values.len());
            assert_ne!(sum_run(7, &swapped), whole);
        }
    }
}
