//! Initial weights: a function of the seed, the parameter and the element (TRAJ-1).

use super::row_chunks;
use crate::{
    layout::{Initial, Layout},
    model::Error,
    params::sharded::Sharded,
    random::Stream,
};

/// Writes the initial values into zeroed `weights`. They are drawn on the host, so CPUs and GPUs
/// start from the same bits.
pub(super) fn write(
    layout: &Layout,
    seed: u64,
    weights: &mut Sharded,
    abort: &dyn Fn() -> bool,
) -> Result<(), Error> {
    for (param, chunk) in row_chunks(layout, weights.portion()) {
        Error::poll(abort)?;
        let mut out = weights.at(&chunk.elements)?;
        let (std, bound) = match param.initial {
            Initial::Zeros => continue,
            Initial::Ones => {
                out.filled(1.0)?;
                continue;
            }
            Initial::Normal { std } => (std, None),
            Initial::Truncated { std, bound } => (std, Some(bound)),
        };
        let stream = Stream::parameter(seed, param.key());
        out.write_on_host(|host| {
            let values = host.values_mut();
            for (run, first) in param.runs(chunk.rows) {
                let out = &mut values[run.start - chunk.elements.start..][..run.len()];
                match bound {
                    None => stream.fill_normal(first as u64, 0.0, std, out),
                    Some(bound) => {
                        stream.fill_truncated_normal(first as u64, 0.0, std, (-bound, bound), out)
                    }
                }
            }
            Ok::<_, Error>(())
        })?;
    }
    Ok(())
}
