//! `elastic ckpt average`: the weighted mean of the models in several checkpoints.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use dcp::convert::{Progress, Report, Source, Tensor, average, cast, to_dcp_with};
use layouts::model::Moe;
use settings::schema::ExportDtype;

use super::{
    Error, FILE_BYTES, Selected, convert::dtype, found, hugging_face::Model, is_checkpoint,
    is_model_key,
};

/// Each source checkpoint holds its index in memory, and up to 256 files open.
const MAX_SOURCES: usize = 64;

/// Arguments of `elastic ckpt average`.
#[derive(Debug, Args)]
pub(in crate::command) struct AverageArgs {
    /// The checkpoints, or with --last a folder of them; paths or URLs.
    #[arg(required = true, value_name = "CHECKPOINT")]
    sources: Vec<PathBuf>,
    /// The new checkpoint, which holds only the model.
    #[arg(long, value_name = "DIR")]
    pub(super) out: PathBuf,
    /// Average the latest N checkpoints of the folder.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    last: Option<u16>,
    /// With --last, take only steps that are multiples of this.
    #[arg(long, value_name = "STEPS", requires = "last", value_parser = clap::value_parser!(u64).range(1..))]
    every: Option<u64>,
    /// Relative weights, one for each checkpoint in order; equal by default.
    #[arg(long, value_name = "W,W,...", value_delimiter = ',', value_parser = weight)]
    weights: Vec<f64>,
    /// Cast floating-point tensors to this dtype.
    #[arg(long, alias = "export_dtype", value_name = "TYPE", value_parser = super::args::dtypes())]
    export_dtype: Option<ExportDtype>,
}

fn weight(text: &str) -> Result<f64> {
    let weight = text.parse().ok().filter(|weight| (1e-100..=1e100).contains(weight));
    weight.context("must be a positive number")
}

pub(super) fn run(args: &AverageArgs, progress: Progress<'_>) -> Result<Report, Error> {
    let paths = sources(args)?;
    let (count, weights) = (paths.len(), args.weights.len());
    if count > MAX_SOURCES || ![0, count].contains(&weights) {
        return Err(Error::Arguments(format!(
            "{count} checkpoints and {weights} weights: give at most {MAX_SOURCES} checkpoints, \
             and either no --weights or one for each"
        )));
    }
    actors::open_files::raise_limit();
    let models = paths.iter().map(|path| Model::open(path)).collect::<Result<Vec<_>, _>>()?;
    let parts =
        models.iter().map(|model| Selected { source: &*model.weights, keep: &is_model_key });
    let parts = Vec::from_iter(parts);
    let weights = args.weights.iter().copied().chain(std::iter::repeat(1.0));
    let mean = average(&Vec::from_iter(weights.zip(parts.iter().map(|it| it as &dyn Source))))?;
    let mean = cast(&mean, args.export_dtype.map(dtype)).except(Moe::is_balance_bias);
    // The tokenizer and `config.json` let the result be used outside of its job's folder.
    let files = models.last().map(|model| model.portable_assets(args.export_dtype));
    let files = Vec::from_iter(files.unwrap_or_default());
    let file_count = mean.tensors().iter().map(Tensor::bytes).sum::<u64>().div_ceil(FILE_BYTES);
    Ok(to_dcp_with(&mean, &args.out, file_count as u32, &files, progress)?)
}

fn sources(args: &AverageArgs) -> Result<Vec<PathBuf>, Error> {
    let refuse = |why: &str| Err(Error::Arguments(why.into()));
    let (folder, last) = match (&args.sources[..], args.last) {
        ([_], None) => {
            return refuse("give several checkpoints, or a folder of them with --last N");
        }
        (sources, None) => return Ok(sources.to_vec()),
        ([folder], Some(last)) if !is_checkpoint(folder) => (folder, usize::from(last)),
        _ => return refuse("--last needs one folder of checkpoints"),
    };
    let mut all = Vec::new();
    for it in found(folder)? {
        let is_wanted = it.step.is_some_and(|step| step.is_multiple_of(args.every.unwrap_or(1)));
        if is_wanted && it.size()?.is_some() {
            all.push(it);
        }
    }
    let Some(first) = all.len().checked_sub(last) else {
        let (folder, count) = (folder.display(), all.len());
        return refuse(&format!("--last {last}: {folder} has only {count} such checkpoints"));
    };
    let steps = Vec::from_iter(all[first..].iter().flat_map(|it| it.step.map(|it| it.to_string())));
    eprintln!("elastic: averaging steps {}", steps.join(", "));
    Ok(all.drain(first..).map(|it| it.path).collect())
}
