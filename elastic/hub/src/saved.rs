//! What a path names: a model, an adapter, a checkpoint, a folder of checkpoints, or a job. Every
//! command that reads weights resolves its argument here.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use dcp::{Dir, Folder, folder::Commit, storage::is_url};

use super::weights;

/// The default of `checkpoint.folder`, within a job's dump folder.
const CHECKPOINTS: &str = "checkpoint";

/// Why a path names nothing that can be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path does not exist, or is not accessible.
    #[error("cannot read {}: {error}", .path.display())]
    Io {
        /// The path as the user gave it.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The folder has no checkpoint.
    #[error("{} holds no checkpoint: no .metadata, no step-N", .0.display())]
    Nothing(PathBuf),
    /// The folder is not a job's, but contains the dump folders of the listed jobs.
    #[error("{} holds no checkpoint; name the job below it: {}", .0.display(), .1.join(" or "))]
    AboveJobs(PathBuf, Vec<String>),
    /// The ledger cannot be read.
    #[error(transparent)]
    Folder(#[from] dcp::folder::Error),
    /// The folder cannot be listed.
    #[error(transparent)]
    Checkpoint(#[from] dcp::Error),
}

/// Stored weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Saved {
    /// The folder of a Hugging Face model, a LitGPT model or a PEFT adapter.
    Model(PathBuf),
    /// One checkpoint. An unrecognized path counts as one too, and fails when it is opened.
    Checkpoint(PathBuf),
}

impl Saved {
    /// A file of a model stands for its folder. A job, or a folder of checkpoints, stands for its
    /// newest checkpoint.
    pub fn at(path: &Path) -> Result<Self, Error> {
        whole(path)?;
        check_available(path)?;
        let parent =
            path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let folder = if path.is_file() && weights::is_part(parent, name) { parent } else { path };
        match weights::is_model(folder) {
            true => Ok(Self::Model(folder.to_owned())),
            false => newest(path).map(Self::Checkpoint),
        }
    }

    /// The folder of the model, or of the export that a job has made of this checkpoint.
    pub fn model(&self) -> Option<PathBuf> {
        let path = match self {
            Self::Model(folder) => return Some(folder.clone()),
            Self::Checkpoint(path) => path,
        };
        let step = step_of(path.file_name()?.to_str()?)?;
        let exports =
            ["export", "adapter"].map(|kind| path.with_file_name(format!("{kind}-{step}")));
        exports.into_iter().find(|folder| weights::is_model(folder))
    }
}

/// A checkpoint that is in a folder, or in the folder's ledger (its log of commits).
pub struct Found {
    /// The N of `step-N`.
    pub step: Option<u64>,
    /// The checkpoint's folder, which may be missing.
    pub path: PathBuf,
    /// The checkpoint's record in the ledger.
    pub commit: Option<Commit>,
}

/// The checkpoint folder of a job's dump folder. Any other path stays as it is.
pub fn checkpoint_folder(path: &Path) -> PathBuf {
    let inner = path.join(CHECKPOINTS);
    let is_job = !is_url(path) && !is_checkpoint(path) && !has_steps(path) && has_steps(&inner);
    if is_job { inner } else { path.to_owned() }
}

/// A checkpoint, or the newest of a job or a folder of them.
pub fn newest(path: &Path) -> Result<PathBuf, Error> {
    check_available(path)?;
    let dir = checkpoint_folder(path);
    if is_checkpoint(&dir) || !has_steps(&dir) {
        return check_not_above_jobs(&dir).map(|()| dir);
    }
    for found in found(&dir)?.into_iter().rev() {
        if found.size()?.is_some() {
            return Ok(found.path);
        }
    }
    Err(Error::Nothing(dir))
}

/// Each guess at what a path names would wait for a bucket that is down, and then take it for empty.
fn check_available(path: &Path) -> Result<(), Error> {
    match names(path) {
        Err(error) if error.is_unavailable() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Refuses a folder such as `outputs` whose checkpoints are those of `outputs/llama`.
fn check_not_above_jobs(path: &Path) -> Result<(), Error> {
    if is_checkpoint(path) || weights::is_model(path) {
        return Ok(());
    }
    let jobs = jobs_below(path, |job| has_steps(&job.join(CHECKPOINTS)));
    let names = jobs.iter().map(|job| common::print::quoted(&job.to_string_lossy()));
    if jobs.is_empty() { Ok(()) } else { Err(Error::AboveJobs(path.into(), names.collect())) }
}

/// The jobs that are one or two levels below a local folder, such as `out/finetune/lora` in `out`.
pub fn jobs_below(path: &Path, is_job: fn(&Path) -> bool) -> Vec<PathBuf> {
    /// A folder of data may have millions of entries.
    const MAX_ENTRIES: usize = 100;
    let below = |folder: &Path| {
        fs::read_dir(folder).into_iter().flatten().flatten().take(MAX_ENTRIES).map(|it| it.path())
    };
    let folders = below(path).flat_map(|child| below(&child).chain([child]));
    let mut jobs = Vec::from_iter(folders.filter(|folder| is_job(folder)));
    jobs.sort();
    jobs
}

fn has_steps(dir: &Path) -> bool {
    let is_ours =
        |name: &String| name == "ledger" || name.starts_with(".stage-") || step_of(name).is_some();
    names(dir).is_ok_and(|names| names.iter().any(is_ours))
}

/// Whether a path is one checkpoint: a safetensors file, or a folder with such a file or with a DCP
/// index (`.metadata`, shared or per rank).
pub fn is_checkpoint(path: &Path) -> bool {
    let is_index = |name: &str| name.ends_with(".metadata") || name.ends_with(".safetensors");
    match names(path) {
        Ok(names) if !names.is_empty() => names.iter().any(|name| is_index(name)),
        _ => path.extension().is_some_and(|end| end == "safetensors"),
    }
}

/// The names in a folder, or below a URL.
fn names(path: &Path) -> Result<Vec<String>, dcp::Error> {
    Dir::at(path)?.list()
}

/// Canonicalizes a local path. A URL is returned unchanged.
pub fn whole(path: &Path) -> Result<PathBuf, Error> {
    let whole = if is_url(path) { Ok(path.to_owned()) } else { fs::canonicalize(path) };
    whole.map_err(|error| Error::Io { path: path.to_owned(), error })
}

/// Lists the checkpoints at or in `path` by step, including committed ones that are missing.
pub fn found(path: &Path) -> Result<Vec<Found>, Error> {
    let path = &checkpoint_folder(path);
    let whole = whole(path)?;
    if is_checkpoint(path) {
        let step = whole.file_name().and_then(|name| step_of(name.to_str()?));
        let mut commits = whole.parent().map(commits).transpose()?.unwrap_or_default();
        let commit = step.and_then(|step| commits.remove(&step));
        return Ok(vec![Found { step, path: path.to_owned(), commit }]);
    }
    let (dir, mut commits) = (Dir::at(path)?, commits(path)?);
    let names = dir.list()?;
    let mut steps: BTreeMap<_, _> =
        names.iter().filter_map(|name| Some((step_of(name)?, dir.path_of(name)))).collect();
    // List a committed checkpoint even if its folder is gone, unless it is in quarantine.
    let folder = Folder::look(dir);
    for (step, commit) in
        commits.iter().filter(|(_, commit)| !folder.is_quarantined(commit, &names))
    {
        steps.entry(*step).or_insert(folder.dir_of(commit).path());
    }
    if steps.is_empty() {
        check_not_above_jobs(path)?;
        return Err(Error::Nothing(path.to_owned()));
    }
    let found = |(step, path)| Found { step: Some(step), path, commit: commits.remove(&step) };
    Ok(steps.into_iter().map(found).collect())
}

/// The N of `step-N`.
pub fn step_of(name: &str) -> Option<u64> {
    name.strip_prefix("step-")?.parse().ok()
}

/// The checkpoints that the ledger of a folder says exist; none without one.
fn commits(root: &Path) -> Result<BTreeMap<u64, Commit>, Error> {
    Ok(Folder::look(Dir::at(root)?).commits()?)
}

impl Found {
    /// Bytes of all files; `None` when there are none. Fails if the storage is unavailable.
    pub fn size(&self) -> Result<Option<u64>, Error> {
        let Ok(dir) = Dir::at(&self.path) else { return Ok(None) };
        let names = match dir.list() {
            Err(error) if error.is_unavailable() => return Err(error.into()),
            names => names.unwrap_or_default(),
        };
        Ok((!names.is_empty()).then(|| match &self.commit {
            // Use the recorded sizes, because an object store would need a request per file.
            Some(commit) => commit.files.iter().map(|file| file.bytes).sum(),
            None => names.iter().filter_map(|name| Some(dir.open(name).ok()?.len())).sum(),
        }))
    }
}

/// Whether a key of a training checkpoint belongs to the model.
#[must_use]
pub fn is_model_key(fqn: &str) -> bool {
    let others = ["optimizer.", "optim.", "lr_scheduler.", "dataloader.", "train_state."];
    !others.iter().any(|other| fqn.starts_with(other))
}

#[cfg(test)]
mod tests {
    use dcp::folder::{Record, next_seq, stage_name};

    use super::*;

    #[test]
    fn a_quarantined_checkpoint_of_a_bucket_is_skipped() {
        let path = Path::new("memory:///saved-quarantine");
        let folder = Folder::found(Dir::at(path).unwrap()).unwrap();
        let commits = [10, 20].map(|step| {
            let (stage, files) = (stage_name(0, 1, step), Vec::new());
            Commit { step, stage, era: 0, generation: 1, files, micro_batches: None }
        });
        for commit in &commits {
            let seq = next_seq(&folder.history().unwrap());
            folder.append(seq, &Record::Commit(commit.clone())).unwrap();
        }
        let steps = || Vec::from_iter(found(path).unwrap().iter().map(|found| found.step));
        assert_eq!(steps(), [Some(10), Some(20)]);
        folder.quarantine(&commits[1]).unwrap();
        assert_eq!(steps(), [Some(10)]);
    }
}
