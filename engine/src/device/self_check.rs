//! Run-time checks of an optimized GPU kernel against a reference, before training relies on it.

use tch::{Device, Kind, Tensor};

use super::Flat;
use crate::model::Error;

/// Whether the `faster` path agrees with the plain one. If not, a warning names the `fallback`.
///
/// `differences` are boolean tensors on the GPU that mark the wrong elements. An error, such as a
/// kernel that cannot be launched, also fails the check.
pub(crate) fn passes(
    faster: &str,
    fallback: &str,
    differences: Result<Vec<Tensor>, Error>,
) -> bool {
    let problem = match differences.and_then(|differences| count(&differences)) {
        Ok(0) => return true,
        Ok(count) => format!("wrong values: {count}"),
        Err(error) => error.to_string(),
    };
    warn(faster, &problem, fallback);
    false
}

/// Logs that a check has failed, and returns the line.
pub(super) fn warn(faster: &str, problem: &str, fallback: &str) -> String {
    let line =
        format!("{faster} failed its check on this GPU ({problem}); using {fallback} instead");
    tracing::warn!("{line}");
    line
}

fn count(differences: &[Tensor]) -> Result<i64, Error> {
    let counts = differences.iter().map(|marks| marks.f_sum(Kind::Int64));
    let counts = counts.collect::<Result<Vec<_>, _>>()?;
    let total = Tensor::f_stack(&counts, 0)?.f_sum(Kind::Int64)?;
    Ok(Flat::of(&total)?.to_device(Device::Cpu)?.values()[0])
}
