//! Writes the checkpoint shard of simulated worker `w`. It holds a [`History`] instead of tensors.

use std::time::Duration;

use actors::worker::protocol::{SaveId, io::Input};
use dcp::{ShardWriter, Value};

use super::{History, World};

/// What has become of a worker's write of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteState {
    Running,
    Stored,
    Failed,
    Cancelled,
}

impl World {
    pub(super) fn write(&mut self, w: usize, save: SaveId, state: &History) {
        self.memory.set_full(self.now < self.full_until);
        let written = self.shard_writer(w, save).and_then(|mut writer| {
            let name = format!("history-{}", save.rank);
            writer.object(&name, &[name.as_str().into()], &Value::Str(state.to_string()))?;
            writer.finish()
        });
        self.memory.set_full(false);
        self.nodes[self.workers[w].node].costs.shards_written += 1;
        let state = if written.is_ok() { WriteState::Stored } else { WriteState::Failed };
        self.workers[w].device.end_write(state);
        let report = save.report(written.map_err(|error| error.to_string()), Duration::ZERO);
        self.drive(w, Input::Written(report));
    }

    /// Simulates a kill during a write, which leaves either no shard file or an incomplete one.
    pub(super) fn tear(&mut self, w: usize, save: SaveId) {
        if self.random.percent(50) {
            drop(self.shard_writer(w, save));
        }
    }

    fn shard_writer(&self, w: usize, save: SaveId) -> Result<ShardWriter, dcp::Error> {
        let folder = self.nodes[self.workers[w].node].storage.open();
        ShardWriter::create_in(&folder.stage_dir(&save.staging_name()), save.rank, 0)
    }
}
