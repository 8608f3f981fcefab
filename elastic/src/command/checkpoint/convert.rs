//! The conversions, with a progress bar each.

use std::{
    path::{Path, PathBuf},
    time::Instant,
};

use common::{
    exit::Exit,
    print::{bytes, counted, grouped},
};
use dcp::{
    Checkpoint, Dtype,
    convert::{
        self, Difference, Report, Source, TorchFile, cast, diff, to_dcp, to_safetensors, to_torch,
    },
    value::shown,
};
use hub::saved::step_of;
use job::validations::Score;
use script_export::OMITTED;
use settings::schema::ExportDtype;

use super::{
    Error, average,
    bar::Bar,
    best, conclude,
    hugging_face::{about, from_hf, to_hf, to_litgpt},
    is_checkpoint, newest, torchtitan,
};
use crate::command::{checkpoint::args::CkptCommand, fail, print};

/// What safetensors hold.
const TENSORS: &str = "tensors";
/// What the formats of PyTorch hold, where nothing may run to read them.
const VALUES: &str = "plain values and tensors outside of tuples";

/// What to do if an export would not be the trained model.
#[derive(Clone, Copy)]
pub(super) enum Inexact {
    Refuse,
    /// The user has asked for this export, by a flag or by the job's settings.
    Warn,
}

impl Inexact {
    pub(super) fn allowed_if(flag: bool) -> Self {
        if flag { Self::Warn } else { Self::Refuse }
    }

    /// Refuses the export of `path` with the `cure`, or prints `why` it is inexact.
    pub(super) fn report(self, path: &Path, why: &str, cure: &str) -> Result<(), Error> {
        match self {
            Self::Refuse => return Err(about(path)(anyhow::anyhow!("{why}: {cure}"))),
            Self::Warn => common::console::err(&format!("elastic: warning: {why}")),
        }
        Ok(())
    }
}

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
            let inexact = Inexact::allowed_if(args.drop_expert_bias);
            converted(&args.target, TENSORS, |progress| to_hf(&args, inexact, progress))
        }
        CkptCommand::ToPeft { source, target, export_dtype } => {
            converted(&target, TENSORS, |progress| {
                super::lora::to_peft(&source, &target, export_dtype, Inexact::Refuse, progress)
            })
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
        CkptCommand::Average(args) => {
            converted(&args.out, TENSORS, |progress| average::run(&args, progress))
        }
        CkptCommand::ToLitgpt(args) => {
            converted(&args.target, TENSORS, |progress| to_litgpt(&args, progress))
        }
        CkptCommand::ToTorchtitan(args) => {
            converted(&args.target, VALUES, |progress| torchtitan::run(&args, progress))
        }
        CkptCommand::Ls { .. } | CkptCommand::Verify { .. } | CkptCommand::Show(_) => Ok(()),
    };
    conclude(done)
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
    let objects = (report.objects > 0).then(|| format!(", {}", counted(report.objects, "object")));
    print(&format!(
        "{}: {}, {}{}, in {:.1} s\n",
        target.display(),
        counted(report.tensors, "tensor"),
        bytes(report.bytes),
        objects.unwrap_or_default(),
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
pub(super) fn chosen(path: &Path) -> Result<PathBuf, Error> {
    let found = newest(&super::readable(path)?)?;
    if found != path {
        eprintln!("elastic: {} is the newest in {}", found.display(), path.display());
    }
    let own = found.file_name().and_then(|name| step_of(name.to_str()?));
    if let Some(own) = own
        && let Some(name) = found.parent().and_then(hub::folders::best_model)
    {
        let model = found.with_file_name(name);
        eprintln!("elastic: note: this is step {own}; the Trainer's best is {}", model.display());
    } else if let Some(own) = own
        && let Some(Score { step, loss }) = found.parent().and_then(best)
        && step.0 != own
    {
        eprintln!(
            "elastic: note: this is step {own}, but {} has the lowest validation loss, {loss:.5}",
            found.with_file_name(format!("step-{step}")).display()
        );
    }
    Ok(found)
}

/// A checkpoint with a verified index, for a conversion of some of its tensors. That checks the
/// shards which it reads.
pub(super) fn opened(path: &Path) -> Result<Checkpoint, Error> {
    let checkpoint = Checkpoint::open(path)?;
    checkpoint.verify_index()?;
    Ok(checkpoint)
}

/// A checkpoint all of whose bytes are known to be what was saved.
pub(super) fn verified(path: &Path) -> Result<Checkpoint, Error> {
    let (checkpoint, bar) = (Checkpoint::open(&chosen(path)?)?, Bar::new("checking"));
    checkpoint.verify_against(&[], &|done, total| bar.set(done, total))?;
    drop(bar);
    let omitted = checkpoint.object(&format!("train_state.{OMITTED}"));
    if let Some(count) = omitted.ok().and_then(|it| it.as_int()) {
        eprintln!(
            "elastic: note: the checkpoint lacks {}, which the script loads itself \
             (checkpoint.save_frozen_weights = false)",
            counted(count as usize, "frozen tensor")
        );
    }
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
    if hub::litgpt::is_model(path) {
        return any(&path.join(hub::litgpt::WEIGHTS_FILE));
    }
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
    use crate::command::checkpoint::args::{FromHfArgs, HfModel, ToHfArgs};

    #[test]
    fn a_hugging_face_model_comes_back_in_the_type_that_is_asked_for() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/dcp/tests/golden");
        let scratch = tempfile::tempdir().expect("a temporary folder");
        let (hf, back) = (scratch.path().join("hf"), scratch.path().join("back"));
        let model =
            HfModel { heads: Some(2), hf_assets_path: None, model_name: None, model_flavor: None };
        let to = ToHfArgs {
            drop_expert_bias: false,
            source: golden.join("titan_v022"),
            target: hf.clone(),
            model: model.clone(),
            export_dtype: None,
            max_shard_size: 1 << 30,
        };
        to_hf(&to, Inexact::Refuse, &mut |_, _| ()).expect("a model");
        let export_dtype = Some(ExportDtype::Bfloat16);
        let from = FromHfArgs { source: hf, target: back.clone(), model, export_dtype, ranks: 2 };
        from_hf(&from, &mut |_, _| ()).expect("a checkpoint");
        let checkpoint = Checkpoint::open(&back).expect("a checkpoint");
        assert!(checkpoint.tensor("layers.0.attention.wq.weight").is_some());
        assert!(checkpoint.tensors().all(|tensor| tensor.dtype == Dtype::BF16));
    }

    #[test]
    fn ckpt_1_an_export_checks_the_weights_and_not_the_moments() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/dcp/tests/golden");
        let saved = Checkpoint::open(&golden.join("titan_v022")).expect("a checkpoint");
        let weight = "layers.0.attention.wq.weight";
        let export = |damaged: &str| {
            let scratch = tempfile::tempdir().expect("a temporary folder");
            let (source, target) = (scratch.path().join("step"), scratch.path().join("hf"));
            to_dcp(&saved, &source, 1, &mut |_, _| ()).expect("a copy");
            let whole = dcp::Region::whole(saved.tensor(damaged).expect("a tensor").shape);
            let elements = saved.read_vec(damaged, &whole).expect("its elements");
            let file = source.join("__0_0.distcp");
            let mut bytes = std::fs::read(&file).expect("the shards");
            let at = bytes.windows(elements.len()).position(|window| window == elements);
            bytes[at.expect("a shard")] ^= 1;
            std::fs::write(file, bytes).expect("damage");
            let model = HfModel {
                heads: Some(2),
                hf_assets_path: None,
                model_name: None,
                model_flavor: None,
            };
            let to = ToHfArgs {
                source,
                target,
                model,
                export_dtype: None,
                max_shard_size: 1 << 30,
                drop_expert_bias: false,
            };
            let exported =
                to_hf(&to, Inexact::Refuse, &mut |_, _| ()).map_err(|error| error.to_string());
            assert_eq!(to.target.exists(), exported.is_ok());
            exported
        };
        assert!(export(weight).is_err_and(|why| why.contains("bytes changed")));
        export(&format!("optimizer.state.{weight}.exp_avg")).expect("a model");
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
