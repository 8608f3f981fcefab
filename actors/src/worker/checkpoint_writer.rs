//! The actor that makes a rank's shard of a checkpoint durable while training goes on.

use std::{path::PathBuf, sync::Arc, time::Duration};

use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::{
    driver::Driver,
    protocol::{Input, SaveId},
    trainer::Snapshot,
};

pub(super) struct CheckpointWriter(pub(super) Arc<Driver>);

/// The protocol starts one at a time.
pub(super) struct Write {
    pub(super) save: SaveId,
    pub(super) folder: PathBuf,
    pub(super) snapshot: Box<dyn Snapshot>,
    pub(super) stall: Duration,
}

impl Actor for CheckpointWriter {
    type Msg = Write;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Write>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Write>,
        Write { save, folder, snapshot, stall }: Write,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let written = tokio::task::spawn_blocking(move || {
            snapshot.write(&folder, save.rank).inspect_err(|_| {
                // A failed save must not keep the disk full. The leader removes the other shards.
                let _ = std::fs::remove_file(folder.join(format!("__{}_0.distcp", save.rank)));
                let _ = std::fs::remove_dir(&folder);
            })
        });
        // The training state is intact, so a panic costs only this save.
        let written = written.await.unwrap_or_else(|_| Err("the writing thread panicked".into()));
        self.0.handle(Input::Written(save.report(written, stall)));
        Ok(())
    }
}
