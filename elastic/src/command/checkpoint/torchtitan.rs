//! `elastic ckpt to-torchtitan`: fuses a checkpoint's projections, as torchtitan 0.4.0 expects.

use std::path::PathBuf;

use anyhow::anyhow;
use common::console;
use dcp::convert::{Progress, Report, Source, Tensor, to_dcp};
use hub::torchtitan::{fuse, is_fused};
use layouts::model::Moe;

use super::{
    Error, FILE_BYTES,
    hugging_face::{Model, about},
};
use crate::command::checkpoint::args::HfModel;

/// Arguments of `elastic ckpt to-torchtitan`.
#[derive(Debug, clap::Args)]
pub(in crate::command) struct ToTorchtitanArgs {
    /// A checkpoint, or a folder of checkpoints to take the latest from.
    source: PathBuf,
    /// The new checkpoint.
    pub(super) target: PathBuf,
    #[command(flatten)]
    model: HfModel,
}

pub(super) fn run(args: &ToTorchtitanArgs, progress: Progress<'_>) -> Result<Report, Error> {
    let (model, refused) = (Model::open(&args.source)?, about(&args.source));
    if is_fused(&*model.weights) {
        return Err(refused(anyhow!("it already has the fused projections of torchtitan 0.4.0")));
    }
    let names = model.names(&args.model)?;
    let fused = fuse(&*model.weights, &names).map_err(refused)?;
    // torchtitan would load these without a word, and compute something else.
    if names.family.name == "deepseek_v3" {
        console::err(
            "elastic: note: torchtitan 0.4.0's DeepSeek sizes differ from 0.2.2's: give the \
             recipe this model's norm_eps, score_func, route_norm and yarn_factor",
        );
    } else if model.weights.tensors().iter().any(|it| Moe::is_balance_bias(&it.fqn)) {
        console::err(
            "elastic: note: set load_balance_coeff in the recipe's MoE layers, or torchtitan 0.4.0 \
             ignores the expert bias and may choose other experts",
        );
    }
    let files = fused.tensors().iter().map(Tensor::bytes).sum::<u64>().div_ceil(FILE_BYTES);
    Ok(to_dcp(&fused, &args.target, files as u32, progress)?)
}
