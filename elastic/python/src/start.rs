//! Creates a replicated or a sharded trainer for a script, as a job's worker or on its own.

use actors::worker::{Settings, Start, Trainer};
use common::error::describe;
use settings::Config;
use shards::Buffer;
use transport::collective::Dtype;

use crate::{
    block::{self, Block},
    failure::failed,
    replica::Replica,
    replicated::Replicated,
    sharded::Shards,
    solo,
    trainer::{Result, ScriptTrainer},
};

enum AnyTrainer {
    Replicated(Box<ScriptTrainer<Replicated>>),
    Sharded(Box<ScriptTrainer<Shards>>),
}

/// Waits until the script has called `fit`.
fn new_trainer(replica: Replica, config: Config) -> Result<AnyTrainer> {
    let sizes = replica.sizes()?;
    block::set_operations(replica.blocks()?);
    // Loading kernels may wait for the whole GPU, so it comes before any collective.
    Block::kernels(sizes.gpu).map_err(failed)?;
    let sums = if config.sums_in_bfloat16() { Dtype::Bf16 } else { Dtype::F32 };
    if sums == Dtype::Bf16 {
        replica.sum_in_bfloat16()?;
    }
    if let Some(outline) = replica.outline()? {
        let micro_batches = config.micro_batches().unwrap_or(1);
        let shards = Shards::new(&replica, outline, micro_batches, (sums, sizes.gpu))?;
        let trainer = ScriptTrainer::new(replica, config, sizes, shards)?;
        return Ok(AnyTrainer::Sharded(Box::new(trainer)));
    }
    let trainer = ScriptTrainer::new(replica, config, sizes, Replicated::default())?;
    Ok(AnyTrainer::Replicated(Box::new(trainer)))
}

pub(crate) fn for_job(
    replica: Replica,
    start: &Start,
) -> Result<(Box<dyn Trainer>, Settings), actors::worker::BuildError> {
    let config: Config = serde_json::from_str(&start.config)
        .map_err(|error| format!("the job's configuration does not fit this worker: {error}"))?;
    config.check_encryption().map_err(describe)?;
    let folder = start.dump_folder.join("nodes").join(start.node.as_str());
    let log = folder.join(format!("worker-{}.log", start.slot));
    let trainer = new_trainer(replica, config).map_err(|failure| actors::worker::BuildError {
        kind: failure.cause.kind,
        why: format!("{failure} (see {})", log.display()),
    });
    match trainer? {
        AnyTrainer::Replicated(mut trainer) => {
            let settings = trainer.join(start, &folder, &log)?;
            Ok((trainer, settings))
        }
        AnyTrainer::Sharded(mut trainer) => {
            let settings = trainer.join(start, &folder, &log)?;
            Ok((trainer, settings))
        }
    }
}

pub(crate) fn train_alone(replica: Replica, config: Config) -> Result<()> {
    match new_trainer(replica, config)? {
        AnyTrainer::Replicated(trainer) => solo::train(*trainer),
        AnyTrainer::Sharded(trainer) => solo::train(*trainer),
    }
}
