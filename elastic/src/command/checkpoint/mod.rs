//! `elastic ckpt`: what is in a checkpoint folder, whether it can be trusted
//! (CKPT-1), and the same in other formats. What is read stays as it is, also
//! what is damaged.

mod args;
mod average;
mod bar;
mod convert;
mod export;
mod hugging_face;
mod lora;
mod rehearsal;
mod script;
mod select;
mod show;
mod torchtitan;

use std::path::{Path, PathBuf};

use actors::agent::folder::record::JobRecord;
use anyhow::anyhow;
use common::{
    error::describe,
    exit::Exit,
    print::{bytes, counted, grouped, quoted},
};
use dcp::{Checkpoint, Dir, Folder, folder::Commit, value::shown};
use hub::saved::{self, Found, Saved, found, is_checkpoint, whole};
use job::validations::Score;

use super::{fail, print};
use bar::Bar;

pub(super) use args::CkptCommand;
pub(super) use bar::Lines;
pub(crate) use export::export_patiently;
pub(super) use export::locked;
pub(super) use hub::saved::is_model_key;
pub(super) use lora::has_adapters;
pub(super) use rehearsal::rehearse_export;
pub(super) use saved::newest;
pub(super) use script::{described, for_transformers};
pub(super) use select::Selected;

/// The size of the files that a large converted checkpoint is sharded into.
pub(super) const FILE_BYTES: u64 = 5_000_000_000;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Path(Box<saved::Error>),
    #[error(transparent)]
    Checkpoint(#[from] dcp::Error),
    #[error(transparent)]
    Convert(#[from] dcp::convert::Error),
    #[error(
        "the model architecture is unknown: pass --hf-assets-path DIR with its config.json, or \
         --model-name and --model-flavor; for Llama, --heads N (num_attention_heads) is enough"
    )]
    Model,
    #[error(transparent)]
    Shape(layouts::model::Error),
    #[error("{}: {}", .path.display(), describe(.detail))]
    Config { path: PathBuf, detail: anyhow::Error },
    #[error("{0}")]
    Arguments(String),
}

impl From<saved::Error> for Error {
    fn from(error: saved::Error) -> Self {
        Self::Path(error.into())
    }
}

/// Runs one of the commands.
pub(super) fn run(command: CkptCommand) -> Exit {
    match command {
        CkptCommand::Ls { dir } => list(&dir),
        CkptCommand::Verify { dir } => verify(&dir),
        CkptCommand::Show(args) => conclude(show::show(&args).map(|text| print(&text))),
        other => convert::run(other),
    }
}

/// Prints a command's error, if any, and returns its exit code.
fn conclude(result: Result<(), Error>) -> Exit {
    match result {
        Ok(()) => Exit::Finished,
        Err(error @ Error::Arguments(_)) => fail(Exit::Usage, &error),
        Err(error) => fail(Exit::Failed, &error),
    }
}

/// Lists the checkpoints of a folder, or the content of one.
fn list(dir: &Path) -> Exit {
    let list = |dir: PathBuf| if is_checkpoint(&dir) { tensors(&dir) } else { steps(&dir) };
    let text = readable(&saved::checkpoint_folder(dir)).and_then(list);
    conclude(text.map(|text| print(&text)))
}

/// Verifies one checkpoint, or all of a folder.
fn verify(dir: &Path) -> Exit {
    let all = match readable(dir).and_then(|dir| Ok(found(&dir)?)) {
        Ok(all) => all,
        Err(error) => return fail(Exit::Failed, &error),
    };
    let mut exit = Exit::Finished;
    for Found { path, commit, .. } in &all {
        match check(path, commit.as_ref()) {
            Ok(line) => print(&format!("{}: {line}\n", path.display())),
            // Each further checkpoint would wait for the same storage.
            Err(Error::Checkpoint(error)) if error.is_unavailable() => {
                return fail(Exit::Failed, &Error::Checkpoint(error));
            }
            Err(error) => exit = fail(Exit::Failed, &error),
        }
    }
    exit
}

/// Refuses a missing or unavailable path, and a model in a file of `torch.save`, which has no
/// index.
fn readable(path: &Path) -> Result<PathBuf, Error> {
    match Saved::at(path) {
        Ok(Saved::Model(folder)) if !is_checkpoint(&folder) => {
            let folder = quoted(&folder.to_string_lossy());
            let detail = anyhow!(
                "it is a model in PyTorch's format: convert it with `elastic ckpt from-hf {folder} \
                 DIR`, and give DIR"
            );
            Err(Error::Config { path: path.to_owned(), detail })
        }
        Err(saved::Error::Checkpoint(error)) if error.is_unavailable() => Err(error.into()),
        Err(error @ (saved::Error::Io { .. } | saved::Error::AboveJobs(..))) => Err(error.into()),
        _ => Ok(path.to_owned()),
    }
}

fn check(path: &Path, commit: Option<&Commit>) -> Result<String, Error> {
    let (recorded, bar) = (commit.map(|commit| &*commit.files), Bar::new("checking"));
    let report = Checkpoint::open(path)?
        .verify_against(recorded.unwrap_or_default(), &|done, total| bar.set(done, total))?;
    drop(bar);
    let vouched = match (commit, report.digests) {
        (Some(_), _) => "XXH128 of the checkpoint index",
        (None, true) => "XXH128 beside it, not in a checkpoint index",
        (None, false) => "CRC-32 where the format has it, no hashes",
    };
    Ok(format!(
        "good: {}, {} in {}, {}, {}; checked by {vouched}",
        counted(report.files, "file"),
        counted(report.tensors, "tensor"),
        counted(report.shards, "shard"),
        counted(report.objects, "object"),
        bytes(report.bytes),
    ))
}

fn steps(dir: &Path) -> Result<String, Error> {
    let mut text = format!("{:>12}  {:<28}  {:>10}  folder\n", "step", "state", "size");
    let kept = kept(dir)?;
    let all = match found(dir) {
        Err(saved::Error::Nothing(_)) if !kept.is_empty() => Vec::new(),
        all => all?,
    };
    let kept = kept.into_iter().map(|found| (found, "set aside"));
    for (found, unrecorded) in kept.chain(all.into_iter().map(|found| (found, "no record"))) {
        let size = found.size()?;
        let Found { step, path, commit } = found;
        let (state, size) = match (&commit, size) {
            (Some(commit), Some(size)) => {
                let state = format!("committed, generation {}.{}", commit.era, commit.generation);
                (state, bytes(size))
            }
            (Some(_), None) => ("committed, but missing".to_owned(), "-".to_owned()),
            (None, size) => (unrecorded.to_owned(), size.map_or_else(|| "-".to_owned(), bytes)),
        };
        let step = step.map_or_else(String::new, grouped);
        text += &format!("{step:>12}  {state:<28}  {size:>10}  {}\n", path.display());
    }
    text.extend(best(dir).map(|Score { step, loss }| {
        format!("best checkpoint: step {step}, with the validation loss {loss:.5}\n")
    }));
    text.extend(hub::folders::best_model(dir).map(|name| {
        format!("the Trainer's best model, by its own metric: {}\n", dir.join(name).display())
    }));
    Ok(text)
}

/// The checkpoint with the lowest validation loss in a job's checkpoint folder.
fn best(folder: &Path) -> Option<Score> {
    let folder = Folder::look(Dir::at(folder).ok()?);
    let validations = JobRecord::read(&folder).ok()??.overview.validations;
    validations.best()?;
    let commits = folder.commits().ok()?;
    validations.scores().find(|it| commits.contains_key(&it.step.0))
}

/// The checkpoints in a bucket that `--fresh` or a divergence has set aside.
fn kept(path: &Path) -> Result<Vec<Found>, Error> {
    let dir = Dir::at(path)?;
    let names = dir.list()?;
    let stages = names.iter().filter_map(|name| name.strip_prefix("kept-"));
    let stages = stages.map(|stage| format!(".stage-{stage}")).filter(|name| names.contains(name));
    let found = stages.map(|name| Found {
        step: name.rsplit('-').next().and_then(|step| step.parse().ok()),
        path: dir.path_of(&name),
        commit: None,
    });
    let mut found = Vec::from_iter(found);
    found.sort_by_key(|found| found.step);
    Ok(found)
}

fn tensors(dir: &Path) -> Result<String, Error> {
    let checkpoint = Checkpoint::open(dir)?;
    let mut text = String::new();
    let mut elements = 0;
    for tensor in checkpoint.tensors() {
        let shape: Vec<_> = tensor.shape.iter().map(ToString::to_string).collect();
        let shards = counted(checkpoint.shards(tensor.fqn).count(), "shard");
        elements += tensor.shape.iter().product::<u64>();
        text += &format!(
            "{:<9} {:<16} {shards:>11}  {}\n",
            tensor.dtype.torch_name(),
            format!("[{}]", shape.join(", ")),
            shown(tensor.fqn)
        );
    }
    for object in checkpoint.objects() {
        text += &format!("{:<9} {:<16} {:>11}  {}\n", "object", "", "", shown(object));
    }
    text += &format!("{} elements in tensors\n", grouped(elements));
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dcp::folder::{Record, stage_name};
    use dcp::{Dtype, FileDigest, Region, Segment, ShardWriter, write_metadata};

    use super::*;

    /// A folder with one committed checkpoint of one tensor.
    fn folder() -> (tempfile::TempDir, PathBuf) {
        let root = tempfile::tempdir().expect("a temporary folder");
        let folder = Folder::open(root.path()).expect("writable");
        let stage = folder.stage(&stage_name(1, 2, 50));
        fs::create_dir(&stage).expect("a stage");
        let mut shard = ShardWriter::create(&stage, 0).expect("a shard");
        let key = [Segment::Key("weight".into())];
        let whole = Region { offsets: vec![0, 0], sizes: vec![2, 3] };
        shard.tensor("weight", &key, Dtype::F32, &[2, 3], &whole, &[7; 24]).expect("a tensor");
        let index = shard.finish().expect("a durable shard");
        write_metadata(&stage, &[index]).expect("an index");
        let names = [".metadata", "__0_0.distcp"];
        let commit = Commit {
            step: 50,
            stage: stage_name(1, 2, 50),
            era: 1,
            generation: 2,
            files: names
                .map(|name| {
                    FileDigest::of(&folder.stage_dir(&stage_name(1, 2, 50)), name).expect("a file")
                })
                .to_vec(),
            micro_batches: None,
        };
        folder.append(0, &Record::Commit(commit.clone())).expect("a record");
        let path = folder.publish(&commit).expect("published");
        (root, path)
    }

    #[test]
    fn a_folder_and_a_checkpoint_are_listed() {
        let (root, path) = folder();
        let text = steps(root.path()).expect("a folder");
        assert!(text.contains("          50  committed, generation 1.2"), "{text}");
        let text = tensors(&path).expect("a checkpoint");
        assert!(text.contains("float32   [2, 3]               1 shard  weight\n"), "{text}");
        assert!(text.contains("6 elements"), "{text}");
    }

    /// Also where nothing can be written: a mounted backup, another user's folder.
    #[test]
    fn looking_writes_nothing() {
        let (root, path) = folder();
        let ledger = root.path().join("ledger");
        let touched = || fs::metadata(&ledger).and_then(|facts| facts.modified()).expect("a time");
        let before = touched();
        assert_eq!(list(root.path()), Exit::Finished);
        assert_eq!(verify(root.path()), Exit::Finished);
        assert_eq!(verify(&path), Exit::Finished);
        assert_eq!(touched(), before, "a file was made in the ledger");
    }

    #[test]
    fn a_good_checkpoint_is_vouched_for_by_the_ledger() {
        let (root, path) = folder();
        for dir in [root.path(), &path] {
            let all = found(dir).expect("a checkpoint");
            assert_eq!(all.len(), 1);
            let line = check(&all[0].path, all[0].commit.as_ref()).expect("good");
            assert!(line.ends_with("checked by XXH128 of the checkpoint index"), "{line}");
            assert_eq!(verify(dir), Exit::Finished);
        }
    }

    /// Damages the checkpoint and expects `part` in the message.
    #[track_caller]
    fn refuse(damage: impl FnOnce(&Path), part: &str) {
        let (root, path) = folder();
        damage(&path);
        assert_eq!(verify(root.path()), Exit::Failed);
        let all = found(root.path()).expect("a record");
        let error = check(&all[0].path, all[0].commit.as_ref()).expect_err("damage").to_string();
        assert!(error.contains(part), "{error:?} does not name {part:?}");
    }

    #[test]
    fn damage_is_named() {
        let shard = "__0_0.distcp";
        refuse(|path| fs::remove_dir_all(path).expect("removed"), "step-50");
        refuse(|path| fs::remove_file(path.join(shard)).expect("removed"), shard);
        refuse(|path| fs::write(path.join(shard), b"torn").expect("written"), shard);
        refuse(
            |path| {
                let mut bytes = fs::read(path.join(shard)).expect("read");
                let at = bytes.windows(24).position(|w| w == [7; 24]).expect("the payload");
                bytes[at] ^= 1;
                fs::write(path.join(shard), bytes).expect("written");
            },
            shard,
        );
    }

    /// As PyTorch and Hugging Face write them.
    #[test]
    fn checkpoints_with_other_indices_are_listed() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/dcp/tests/golden");
        for name in ["hf_whole", "hf_sharded", "rank_indices"] {
            assert_eq!(list(&golden.join(name)), Exit::Finished, "{name}");
            assert_eq!(verify(&golden.join(name)), Exit::Finished, "{name}");
        }
    }

    #[test]
    fn a_folder_without_checkpoints_says_so() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let error = steps(root.path()).expect_err("empty").to_string();
        assert!(error.ends_with("holds no checkpoint: no .metadata, no step-N"), "{error}");
        assert!(!root.path().join("ledger").exists(), "looking founds nothing");
        let error = steps(&root.path().join("absent")).expect_err("absent").to_string();
        assert!(error.ends_with("absent: No such file or directory (os error 2)"), "{error}");
    }
}
