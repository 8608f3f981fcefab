//! Run-time checks of an optimized GPU kernel against a reference, before training relies on it.

use shards::OutOfMemory;
use tch::Tensor;
use transport::collective::Gpu;

use crate::model::Error;

/// Whether the `faster` path agrees with the plain one, by its count of `wrong_values`. If not, a
/// warning names the `fallback`. An error, such as a kernel that cannot be launched, also fails the
/// check. Only a lack of memory is returned: it may pass, and must not change the rounding.
pub(crate) fn passes(
    faster: &str,
    fallback: &str,
    wrong_values: Result<i64, Error>,
) -> Result<bool, Error> {
    let problem = match wrong_values {
        Ok(0) => return Ok(true),
        Ok(count) => format!("wrong values: {count}"),
        Err(error) if OutOfMemory::classify(&error.to_string()).is_some() => return Err(error),
        Err(error) => error.to_string(),
    };
    warn(faster, &problem, fallback);
    Ok(false)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_memory_says_nothing_about_a_kernel() {
        let check = |problem: &str| passes("a kernel", "another", Err(Error::torch(problem))).ok();
        assert_eq!(check("CUDNN_STATUS_NOT_SUPPORTED"), Some(false));
        assert_eq!(check("CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED"), None);
        assert_eq!(check("CUDA out of memory. Tried to allocate 2.00 MiB"), None);
    }
}
