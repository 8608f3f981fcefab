//! The conversions, with a progress bar each.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use dcp::convert::{
    self, Difference, Report, Source, TorchFile, cast, diff,
    hugging_face::{self as hf, Family},
    to_dcp, to_safetensors, to_safetensors_folder, to_torch,
};
use dcp::value::shown;
use dcp::{Checkpoint, Dir, Dtype, Folder};

use crate::cli::{CkptCommand, ExportDtype, FromHfArgs, HfModel, ToHfArgs};
use crate::command::print::{bytes, counted, grouped};
use crate::command::{fail, print};
use crate::config::{Config, Field};
use crate::exit::Exit;
use crate::hugging_face;
use crate::tokenizer::Tokenizer;

use super::bar::Bar;
use super::{Error, is_checkpoint, newest, whole};

/// What safetensors hold.
const TENSORS: &str = "tensors";
/// What the formats of PyTorch hold, where nothing may run to read them.
const VALUES: &str = "plain values and tensors outside of tuples";

/// Runs a conversion or a comparison.
pub(super) fn run(command: CkptCommand) -> Exit {
    let done = match command {
        CkptCommand::Diff { first, second } => return compare(&first, &second),
        CkptCommand::Reshard { source, target, ranks } => converted(&target, VALUES, |progress| {
            Ok(to_dcp(&verified(&source)?, &target, ranks, progress)?)
        }),
        CkptCommand::DcpToTorch { source, target } => converted(&target, VALUES, |progress| {
            Ok(to_torch(&verified(&source)?, &target, progress)?)
        }),
        CkptCommand::TorchToDcp { source, target, ranks } => {
            converted(&target, VALUES, |progress| {
                Ok(to_dcp(&verified_file(&source)?, &target, ranks, progress)?)
            })
        }
        CkptCommand::ToHf(args) => {
            converted(&args.target, TENSORS, |progress| to_hf(&args, progress))
        }
        CkptCommand::FromHf(args) => {
            converted(&args.target, VALUES, |progress| from_hf(&args, progress))
        }
        CkptCommand::ToSafetensors { source, target, export_dtype } => {
            converted(&target, TENSORS, |progress| {
                let source = any(&source)?;
                let source = cast(&*source, export_dtype.map(dtype));
                Ok(to_safetensors(&source, &target, progress)?)
            })
        }
        CkptCommand::Ls { .. } | CkptCommand::Verify { .. } | CkptCommand::Show(_) => Ok(()),
    };
    done.map_or_else(|error| fail(Exit::Failed, &error), |()| Exit::Finished)
}

/// Converts, and says what was written, and what was not: the target holds only `kept`.
fn converted(
    target: &Path,
    kept: &str,
    work: impl FnOnce(convert::Progress<'_>) -> Result<Report, Error>,
) -> Result<(), Error> {
    let started = Instant::now();
    let bar = Bar::new("writing");
    let report = work(&mut |done, total| bar.set(done, total))?;
    drop(bar);
    if let Some(note) = left_out(&report.skipped, kept) {
        eprintln!("elastic: note: {note}");
    }
    print(&format!(
        "{}: {}, {}, {}, in {:.1} s\n",
        target.display(),
        counted(report.tensors, "tensor"),
        bytes(report.bytes),
        counted(report.objects, "object"),
        started.elapsed().as_secs_f64(),
    ));
    Ok(())
}

/// Says what was not written, in one line whatever there is.
fn left_out(skipped: &[String], kept: &str) -> Option<String> {
    let (first, rest) = skipped.split_first()?;
    let (others, are) = match rest.len() {
        0 => (String::new(), "is"),
        others => (format!(" and {}", counted(others, "other")), "are"),
    };
    Some(format!("{}{others} {are} left out: only {kept} are written", shown(first)))
}

/// The checkpoint that is meant: of a folder of them the newest, which is told.
fn chosen(path: &Path) -> Result<PathBuf, Error> {
    let found = newest(path)?;
    if found != path {
        eprintln!("elastic: {} is the newest in {}", found.display(), path.display());
    }
    Ok(found)
}

/// A checkpoint whose bytes are known to be what was saved: pieces of shards
/// are not checked when they are read.
pub(super) fn verified(path: &Path) -> Result<Checkpoint, Error> {
    let (checkpoint, bar) = (Checkpoint::open(&chosen(path)?)?, Bar::new("checking"));
    checkpoint.verify_against(&[], &|done, total| bar.set(done, total))?;
    Ok(checkpoint)
}

/// The same of a file of torch.save.
fn verified_file(path: &Path) -> Result<TorchFile, Error> {
    let (file, bar) = (TorchFile::open(path)?, Bar::new("checking"));
    file.verify(&mut |done, total| bar.set(done, total))?;
    Ok(file)
}

/// A checkpoint, or a file of torch.save.
fn any(path: &Path) -> Result<Box<dyn Source>, Error> {
    if path.is_file() && !is_checkpoint(path) {
        return Ok(Box::new(verified_file(path)?));
    }
    Ok(Box::new(verified(path)?))
}

pub(super) fn dtype(export: ExportDtype) -> Dtype {
    match export {
        ExportDtype::Float32 => Dtype::F32,
        ExportDtype::Float16 => Dtype::F16,
        ExportDtype::Bfloat16 => Dtype::BF16,
    }
}

pub(super) fn to_hf(args: &ToHfArgs, progress: convert::Progress<'_>) -> Result<Report, Error> {
    let path = chosen(&args.source)?;
    let source = verified(&path)?;
    let job = job(&path);
    let (family, _) = family(&args.model, None, job.as_ref())?;
    let renamed = hf::to_hf(&source, family)?;
    let cast = cast(&renamed, args.export_dtype.map(dtype));
    let mut extra =
        args.model.hf_assets_path.as_deref().map(assets).transpose()?.unwrap_or_default();
    if let Some(job) = &job {
        // What the job says of its model is newer than what it began with.
        extra.retain(|(name, _)| name != "config.json");
        let (dataset, dtype) = (Path::new(&job.training.dataset_path), args.export_dtype);
        let tokenizer = Tokenizer::of_dataset(dataset).ok().flatten();
        let dtype = dtype.unwrap_or(ExportDtype::Float32).text();
        let context = job.training.seq_len as usize;
        if let Ok(shape) = job.shape() {
            let config = hugging_face::config(&shape, context, &dtype, tokenizer.as_ref());
            extra.push(("config.json".to_owned(), config));
        }
        if let Some(tokenizer) = tokenizer.filter(|_| args.model.hf_assets_path.is_none()) {
            extra.extend(hugging_face::tokenizer(&tokenizer));
        }
    }
    Ok(to_safetensors_folder(&cast, &args.target, args.max_shard_size, &extra, progress)?)
}

/// The job that saved a checkpoint, as its ledger tells it.
fn job(checkpoint: &Path) -> Option<Config> {
    let root = whole(checkpoint).ok()?.parent()?.to_owned();
    let folder = Folder::look(Dir::at(&root).ok()?);
    serde_json::from_value(actors::agent::restart::recorded_config(&folder)?).ok()
}

fn from_hf(args: &FromHfArgs, progress: convert::Progress<'_>) -> Result<Report, Error> {
    let source = verified(&args.source)?;
    let (family, tied) = family(&args.model, Some(&args.source), None)?;
    let renamed = hf::from_hf(&source, family, tied)?;
    let cast = cast(&renamed, args.export_dtype.map(dtype));
    Ok(to_dcp(&cast, &args.target, args.ranks, progress)?)
}

/// The model that is meant, and whether its output projection is its embedding.
fn family(
    model: &HfModel,
    source: Option<&Path>,
    job: Option<&Config>,
) -> Result<(Family, bool), Error> {
    let of = |name: &str, heads: u64, tied| {
        let family = Family::named(name, model.heads.unwrap_or(heads));
        family.map(|family| (family, tied)).ok_or(Error::Model)
    };
    if let Some(shape) = job.and_then(|job| job.shape().ok()) {
        return of(&shape.name, shape.n_heads as u64, shape.enable_weight_tying);
    }
    let folders = [model.hf_assets_path.as_deref(), source];
    for file in folders.into_iter().flatten().map(|folder| folder.join("config.json")) {
        if !file.is_file() {
            continue;
        }
        let wrong = |detail: String| Error::Config { path: file.clone(), detail };
        let text = fs::read(&file).map_err(|error| wrong(error.to_string()))?;
        let config: serde_json::Value =
            serde_json::from_slice(&text).map_err(|error| wrong(error.to_string()))?;
        let name = hugging_face::name(&config).map_err(wrong)?;
        let heads =
            ["num_attention_heads", "n_head"].iter().find_map(|key| config.get(key)?.as_u64());
        let heads = heads.ok_or_else(|| wrong("has no num_attention_heads".to_owned()))?;
        return of(name, heads, name != "llama3" && hugging_face::is_tied(&config));
    }
    let name = model.model_name.as_deref().unwrap_or("llama3");
    match (&model.model_flavor, model.heads) {
        (Some(flavor), _) => {
            let shape = job::model::find(name, flavor).map_err(Error::Shape)?;
            of(name, shape.n_heads as u64, shape.enable_weight_tying)
        }
        (None, Some(heads)) if name == "llama3" => of(name, heads, false),
        _ => Err(Error::Model),
    }
}

/// What Hugging Face's programs need beside the weights.
fn assets(folder: &Path) -> Result<Vec<(String, Vec<u8>)>, Error> {
    const NAMES: [&str; 6] = [
        "config.json",
        "generation_config.json",
        "special_tokens_map.json",
        "tokenizer.json",
        "tokenizer.model",
        "tokenizer_config.json",
    ];
    let there = NAMES.map(|name| (name, folder.join(name))).into_iter();
    there
        .filter(|(_, path)| path.is_file())
        .map(|(name, path)| {
            let read = std::fs::read(&path).map_err(|error| Error::Io { path, error });
            Ok((name.to_owned(), read?))
        })
        .collect()
}

fn compare(first: &Path, second: &Path) -> Exit {
    match differences(first, second) {
        Ok(found) if found.is_empty() => {
            print("no difference\n");
            Exit::Finished
        }
        Ok(found) => {
            print(&found.iter().map(|difference| told(difference) + "\n").collect::<String>());
            Exit::Failed
        }
        Err(error) => fail(Exit::Failed, &error),
    }
}

fn differences(first: &Path, second: &Path) -> Result<Vec<Difference>, Error> {
    let (first, second) = (any(first)?, any(second)?);
    let bar = Bar::new("comparing");
    Ok(diff(&*first, &*second, &mut |done, total| bar.set(done, total))?)
}

fn told(difference: &Difference) -> String {
    match difference {
        Difference::OnlyFirst(fqn) => format!("{}: only in the first", shown(fqn)),
        Difference::OnlySecond(fqn) => format!("{}: only in the second", shown(fqn)),
        Difference::Kind { fqn, first, second } => format!("{}: {first} and {second}", shown(fqn)),
        Difference::Value(fqn) => format!("{}: the values differ", shown(fqn)),
        Difference::Elements { fqn, differing, elements, largest } => {
            let (differing, elements) = (grouped(*differing), grouped(*elements));
            let by = largest.map_or_else(String::new, |by| format!(", by {by:e} at most"));
            format!("{}: {differing} of {elements} elements differ{by}", shown(fqn))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hugging_face_model_comes_back_in_the_type_that_is_asked_for() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/dcp/tests/golden");
        let scratch = tempfile::tempdir().expect("a temporary folder");
        let (hf, back) = (scratch.path().join("hf"), scratch.path().join("back"));
        let model =
            HfModel { heads: Some(2), hf_assets_path: None, model_name: None, model_flavor: None };
        let to = ToHfArgs {
            source: golden.join("titan_v022"),
            target: hf.clone(),
            model: model.clone(),
            export_dtype: None,
            max_shard_size: 1 << 30,
        };
        to_hf(&to, &mut |_, _| ()).expect("a model");
        let export_dtype = Some(ExportDtype::Bfloat16);
        let from = FromHfArgs { source: hf, target: back.clone(), model, export_dtype, ranks: 2 };
        from_hf(&from, &mut |_, _| ()).expect("a checkpoint");
        let checkpoint = Checkpoint::open(&back).expect("a checkpoint");
        assert!(checkpoint.tensor("layers.0.attention.wq.weight").is_some());
        assert!(checkpoint.tensors().all(|tensor| tensor.dtype == Dtype::BF16));
    }

    #[test]
    fn a_file_of_safetensors_is_compared_with_a_folder() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/dcp/tests/golden");
        let scratch = tempfile::tempdir().expect("a temporary folder");
        let (folder, file) = (golden.join("hf_whole"), scratch.path().join("all.safetensors"));
        let source = any(&folder).expect("a folder with an index");
        to_safetensors(&*source, &file, &mut |_, _| ()).expect("a file");
        assert!(differences(&folder, &file).expect("both are read").is_empty());
        let other = differences(&file, &golden.join("fsdp2")).expect("both are read");
        assert!(!other.is_empty());
        assert_eq!(super::super::list(&file), Exit::Finished);
        assert_eq!(super::super::verify(&file), Exit::Finished);
    }

    #[test]
    fn what_is_left_out_takes_one_line() {
        let names = |count: usize| (0..count).map(|n| format!("o{n}")).collect::<Vec<_>>();
        assert_eq!(left_out(&[], TENSORS), None);
        let told = |count| left_out(&names(count), TENSORS).unwrap_or_default();
        assert_eq!(told(1), "o0 is left out: only tensors are written");
        assert_eq!(told(2), "o0 and 1 other are left out: only tensors are written");
        assert_eq!(told(1_001), "o0 and 1,000 others are left out: only tensors are written");
    }
}
