//! What the workspace's crates share beyond the stable API. It may change in any release.

use crate::spikes::LossMonitor;
pub use crate::{
    count::{Count, Hasher},
    relay::Relay,
};

/// Attributes the history to `data`, unless it was saved with the identity of its data.
pub fn assume_data(monitor: &mut LossMonitor, data: u64) {
    if monitor.data == 0 {
        monitor.data = data;
    }
}
