//! Tells a machine without GPUs from one whose NVIDIA driver fails.

use std::path::Path;

use transport::collective::{Libraries, driver_error, driver_version};

const STUB_LIBRARY: u32 = 34;
const NO_DEVICE: u32 = 100;
/// CUDA returns this code on machines with NVSwitches, until the fabric manager is up.
const SYSTEM_NOT_READY: u32 = 802;

/// Ends the refusal of a machine whose GPUs cannot be used.
pub const CPU_ADVICE: &str = "To train on the CPU, add --elastic.device cpu";

/// A driver error on a machine that has GPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// One line for the user.
    pub why: String,
    /// Whether a later process may succeed. The driver repeats an error within one process.
    pub is_starting: bool,
}

/// `None` if the driver works, or if this machine has no NVIDIA GPU.
#[must_use]
pub fn failure() -> Option<Failure> {
    let (code, text) = driver_error(&Libraries::default())?;
    // Container images bring the library to machines without the kernel module.
    classify(code, &text, Path::new("/dev/nvidiactl").exists())
}

fn classify(code: u32, text: &str, has_module: bool) -> Option<Failure> {
    let is_starting = code == SYSTEM_NOT_READY;
    let is_absent = matches!(code, STUB_LIBRARY | NO_DEVICE) || !has_module && !is_starting;
    let why = format!("the NVIDIA driver fails with error {code} ({text})");
    (!is_absent).then_some(Failure { why, is_starting })
}

/// The newest CUDA that the driver supports, as major and minor version.
#[must_use]
pub fn cuda_version() -> Option<(u32, u32)> {
    driver_version(&Libraries::default()).map(|number| (number / 1000, number % 1000 / 10))
}

/// What to do if the driver sees GPUs and torch does not.
#[must_use]
pub fn version_advice() -> String {
    match cuda_version() {
        Some((major @ ..13, minor)) => format!(
            "the driver supports CUDA {major}.{minor}, and PyPI's torch needs 13 since 2.11: \
             upgrade the driver, or install torch with --index-url \
             https://download.pytorch.org/whl/cu128"
        ),
        _ => "check that the driver supports the CUDA version of torch".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_with_gpus_has_a_failing_driver() {
        let starts = |code, has_module| classify(code, "", has_module).map(|it| it.is_starting);
        assert_eq!([starts(100, true), starts(34, true), starts(999, false)], [None; 3]);
        assert_eq!([starts(802, false), starts(803, true)], [Some(true), Some(false)]);
    }
}
