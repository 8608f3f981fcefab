//! What the workspace's crates share beyond the stable API. It may change in any release.

pub mod relay;

use crate::spikes::LossMonitor;

/// Attributes the history to `data`, unless it was saved with the identity of its data.
pub fn assume_data(monitor: &mut LossMonitor, data: u64) {
    if monitor.data == 0 {
        monitor.data = data;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_history_without_an_identity_is_attributed_to_the_current_data() {
        for (saved, expected) in [(0, 7), (5, 5)] {
            let mut monitor = LossMonitor::default();
            monitor.data = saved;
            assume_data(&mut monitor, 7);
            assert_eq!(monitor.data, expected);
        }
    }
}
