//! The actor that makes a rank's shard of a checkpoint durable while training goes on.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use ractor::{Actor, ActorProcessingErr, ActorRef};
use transport::collective::GpuFault;

use super::{
    driver::Driver,
    gpu_fault,
    links::Upload,
    protocol::{SaveId, io::Input},
    trainer::Snapshot,
};

pub(super) struct CheckpointWriter(pub(super) Arc<Driver>);

/// The protocol starts one at a time.
pub(super) struct Write {
    pub(super) save: SaveId,
    pub(super) folder: PathBuf,
    pub(super) snapshot: Box<dyn Snapshot>,
    pub(super) stall: Duration,
    pub(super) upload: Upload,
}

impl Actor for CheckpointWriter {
    type Msg = Write;
    /// The staging folder of the previous write.
    type State = PathBuf;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Write>, (): ()) -> Result<PathBuf, ActorProcessingErr> {
        Ok(PathBuf::new())
    }

    async fn handle(
        &self,
        _: ActorRef<Write>,
        Write { save, folder, snapshot, stall, upload }: Write,
        previous: &mut PathBuf,
    ) -> Result<(), ActorProcessingErr> {
        let is_retry = std::mem::replace(previous, folder.clone()) == folder;
        let driver = Arc::clone(&self.0);
        let written = tokio::task::spawn_blocking(move || {
            if is_retry {
                remove_shard(&folder, save.rank).map_err(|error| error.to_string())?;
            }
            snapshot.write(&folder, save.rank).inspect_err(|error| {
                // A failed save must not keep the disk full. The leader removes the other shards.
                let _ = std::fs::remove_file(folder.join(format!("__{}_0.distcp", save.rank)));
                let _ = std::fs::remove_dir(&folder);
                // The snapshot's download from the GPU ends on this thread.
                if let Some(fault) = GpuFault::find() {
                    gpu_fault::crash(&driver, &fault, error);
                }
            })
        });
        // The training state is intact, so a panic costs only this save.
        let written = written.await.unwrap_or_else(|_| Err("the writing thread panicked".into()));
        drop(upload);
        self.0.handle(Input::Written(save.report(written, stall)));
        Ok(())
    }
}

/// Removes what an earlier attempt has left, such as an upload whose response was lost.
fn remove_shard(folder: &Path, rank: u32) -> Result<(), dcp::Error> {
    let (stage, prefix) = (dcp::Dir::at(folder)?, format!("__{rank}_"));
    let mut names = stage.list()?.into_iter().filter(|name| name.starts_with(&prefix));
    names.try_for_each(|name| stage.remove(&name))
}
