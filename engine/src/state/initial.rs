//! Initial weights: a function of the seed, the parameter and the element (TRAJ-1).

use std::ops::Range;

use layouts::model::Initial;
use rayon::prelude::*;
use shards::{
    CHUNK,
    layout::{Layout, Param},
    row_chunks,
};

use crate::{model::Error, params::sharded::Sharded, random::Stream};

/// The elements that a thread draws at a time, in about half a millisecond.
const PER_TASK: usize = 1 << 16;

/// Writes the initial values into zeroed `weights`. They are drawn on the host, so CPUs and GPUs
/// start from the same bits.
pub(super) fn write(
    layout: &Layout,
    seed: u64,
    weights: &mut Sharded,
    abort: &dyn Fn() -> bool,
) -> Result<(), Error> {
    for (param, chunk) in row_chunks(layout, weights.portion(), CHUNK) {
        Error::poll(abort)?;
        if param.initial != Initial::Zeros {
            weights.at(&chunk.elements)?.write_on_host(|host| {
                draw(param, chunk.rows, seed, host.values_mut());
                Ok::<_, Error>(())
            })?;
        }
    }
    Ok(())
}

pub(crate) fn draw(param: &Param, rows: Range<usize>, seed: u64, values: &mut [f32]) {
    let stream = Stream::parameter(seed, param.key());
    let start = param.offset + rows.start * param.row_elements();
    for (run, whole_index) in param.runs(rows) {
        let out = &mut values[run.start - start..][..run.len()];
        match param.initial {
            Initial::Zeros => out.fill(0.0),
            Initial::Ones => out.fill(1.0),
            Initial::Normal { std } => in_parallel(whole_index, out, |first, part| {
                stream.fill_normal(first, 0.0, std, part);
            }),
            Initial::Truncated { std, bound } => in_parallel(whole_index, out, |first, part| {
                stream.fill_truncated_normal(first, 0.0, std, (-bound, bound), part);
            }),
        }
    }
}

/// Fills `out`, which begins at element `first`, on all CPUs. Their number changes no value.
fn in_parallel(first: usize, out: &mut [f32], fill: impl Fn(u64, &mut [f32]) + Sync) {
    let parts = out.par_chunks_mut(PER_TASK).enumerate();
    parts.for_each(|(index, part)| fill((first + index * PER_TASK) as u64, part));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_threads_draw_as_one_does() {
        let stream = Stream::parameter(1, "weight");
        let mut alone = vec![0.0; 3 * PER_TASK + 77];
        let mut together = alone.clone();
        stream.fill_normal(5, 0.0, 1.0, &mut alone);
        in_parallel(5, &mut together, |first, part| stream.fill_normal(first, 0.0, 1.0, part));
        assert!(alone.iter().zip(&together).all(|(a, b)| a.to_bits() == b.to_bits()));
    }
}
