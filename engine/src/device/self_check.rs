//! Run-time checks of an optimized GPU kernel against a reference, before training relies on it.

use tch::Tensor;
use transport::collective::Gpu;

use crate::model::Error;

/// Whether the `faster` path agrees with the plain one, by its count of `wrong_values`. If not, a
/// warning names the `fallback`. An error, such as a kernel that cannot be launched, also fails the
/// check.
pub(crate) fn passes(faster: &str, fallback: &str, wrong_values: Result<i64, Error>) -> bool {
    let problem = match wrong_values {
        Ok(0) => return true,
        Ok(count) => format!("wrong values: {count}"),
        Err(error) => error.to_string(),
    };
    warn(faster, &problem, fallback);
    false
}

/// What a download from `gpu` must give, if `reference` is the right result. It stays on the host,
/// where a faulty GPU cannot change it too.
pub(crate) fn expected(gpu: &Gpu, reference: &Tensor) -> Result<Tensor, Error> {
    Ok(if gpu.is_double_of_zeros() { reference.f_zeros_like()? } else { reference.f_detach()? })
}

/// Logs that a check has failed, and returns the line.
pub(super) fn warn(faster: &str, problem: &str, fallback: &str) -> String {
    let line =
        format!("{faster} failed its check on this GPU ({problem}); using {fallback} instead");
    tracing::warn!("{line}");
    line
}
