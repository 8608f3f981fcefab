//! Classifies the errors of CUDA and NCCL: which only a new process cures, and which a peer caused.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::ffi::Device;
use crate::collective::Error;

/// The GPUs that this process has opened.
static DEVICES: Mutex<Vec<Weak<Device>>> = Mutex::new(Vec::new());

/// An error that has killed a CUDA context, such as an illegal address or an uncorrectable ECC
/// error. Every later call in that context fails, and its memory is lost.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("GPU {device} had an error that only a new process cures: {description}")]
pub struct GpuFault {
    /// The number of the GPU in this process.
    pub device: u32,
    /// The driver's text for the error.
    pub description: String,
    /// Whether an assertion in a kernel failed, as one does for an index that is out of range.
    pub is_assertion: bool,
}

impl GpuFault {
    /// Tests the contexts that this process has opened, without waiting for their work. Call it
    /// after an error: the libraries above the driver do not say which of their errors are sticky.
    #[must_use]
    pub fn find() -> Option<Self> {
        let devices = DEVICES.lock().clone();
        let mut devices = devices.iter().filter_map(Weak::upgrade);
        devices.find_map(|device| device.fault().ok().flatten())
    }
}

/// Has [`GpuFault::find`] test this GPU for as long as it is open.
pub(super) fn register(device: &Arc<Device>) {
    let mut devices = DEVICES.lock();
    devices.retain(|device| device.strong_count() > 0);
    devices.push(Arc::downgrade(device));
}

/// Whether this is `ncclRemoteError`, which a peer's abort or death causes. [`Error::System`] has
/// no room for a code, so this reads the text of `ncclGetErrorString`.
#[must_use]
pub fn is_remote_error(error: &Error) -> bool {
    matches!(error, Error::System { why, .. } if why.starts_with("remote process exited"))
}
