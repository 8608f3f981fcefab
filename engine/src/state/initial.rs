//! Initial weights: a function of the seed, the parameter and the element (TRAJ-1).

use std::ops::Range;

use layouts::model::Initial;
use shards::{
    CHUNK,
    layout::{Layout, Param},
    row_chunks,
};

use crate::{model::Error, params::sharded::Sharded, random::Stream};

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
            Initial::Normal { std } => stream.fill_normal(whole_index as u64, 0.0, std, out),
            Initial::Truncated { std, bound } => {
                stream.fill_truncated_normal(whole_index as u64, 0.0, std, (-bound, bound), out)
            }
        }
    }
}
