//! Decides what a job starts from (RES-2, DATA-2).
//!
//! `--fresh`, `checkpoint.load_step` and the folders decide it here, and nowhere else. Whatever a
//! job keeps from an earlier one, such as its batch or the commits of its datasets, is read from
//! the resulting [`Start`].

mod contents;
mod note;
mod position;

use std::{
    path::{Path, PathBuf},
    sync::OnceLock,
};

use contents::{Batch, Contents};
pub use contents::{aside, latest_aside};
use dcp::Folder;
pub use note::Note;
use note::Skipped;
pub use position::Position;

use super::Config;

/// What a job starts from.
#[derive(Clone, Debug)]
pub enum Start {
    /// Step 0, with random weights or those of another model.
    New,
    /// The job in the checkpoint folder.
    Resume(Earlier),
    /// A checkpoint of the job that `--fresh` replaces.
    Rollback(Earlier),
    /// The whole training state in `checkpoint.initial_load_path`.
    Branch(Earlier),
    /// Checkpoints in the checkpoint folder whose job is not recorded.
    Adopt(Earlier),
}

/// The training that a job continues.
#[derive(Clone, Debug, Default)]
pub struct Earlier {
    job: Option<Config>,
    /// The checkpoint to load, and then those that replace it if it is damaged.
    checkpoints: Vec<PathBuf>,
    /// The batch of that checkpoint's step.
    recorded: Option<Batch>,
    /// The job's `training.skip_batches`.
    skips: Vec<(u64, u64)>,
    /// What was skipped before the job's latest rollback.
    skipped: Skipped,
    position: OnceLock<Option<Position>>,
}

impl Earlier {
    /// The sequences of the checkpoint's step, if the ledger tells them.
    fn recorded_batch(&self, config: &Config) -> Option<u64> {
        let Batch { micro_batches, size } = self.recorded?;
        // Commits that were salvaged without their job are taken to have this one's size.
        let size =
            if self.job.is_some() { size? } else { size.unwrap_or(config.micro_batch_size()) };
        Some(u64::from(micro_batches) * u64::from(size))
    }

    fn micro_batches(&self) -> Option<u32> {
        self.recorded.map(|batch| batch.micro_batches)
    }
}

/// The folders that a start depends on. Each is read at most once, and only if it matters, because
/// it may be in a bucket.
#[derive(Clone, Debug, Default)]
pub struct Folders {
    own: OnceLock<Contents>,
    aside: OnceLock<Contents>,
    branch: OnceLock<Earlier>,
}

impl Start {
    /// Reads the folders as they are now. `is_fresh` is `--fresh`, until that has taken effect.
    #[must_use]
    pub fn read(config: &Config, is_fresh: bool) -> Self {
        Self::decide(config, is_fresh, &Folders::default())
    }

    /// Where a job without a checkpoint of its own gets its first one. It is never a `Resume`.
    /// `folder` is its checkpoint folder, which must be readable.
    pub fn read_initial(config: &Config, folder: &Folder) -> Result<Self, String> {
        let own = OnceLock::from(Contents::read(folder)?);
        Ok(Self::initial(config, &Folders { own, ..Folders::default() }))
    }

    pub(super) fn decide(config: &Config, is_fresh: bool, folders: &Folders) -> Self {
        if is_fresh {
            return Self::after_fresh(config, folders);
        }
        let own = folders.own(config);
        let Some(job) = &own.job else { return Self::initial(config, folders) };
        let earlier = match own.resumes_at {
            Some(step) => own.up_to(step),
            None => Self::initial(config, folders).earlier().cloned().unwrap_or_default(),
        };
        Self::Resume(Earlier {
            job: Some(job.clone()),
            skips: job.training.skip_batches.0.clone(),
            skipped: own.note.as_ref().map(Note::skipped).unwrap_or_default(),
            ..earlier
        })
    }

    fn after_fresh(config: &Config, folders: &Folders) -> Self {
        if config.checkpoint.load_step < 0 {
            return Self::from_source(config, folders);
        }
        let own = folders.own(config);
        // An interrupted `--fresh` may have moved the job already.
        let replaced = if own.is_bucket || own.is_used { own } else { folders.aside(config) };
        if !replaced.is_bucket && !replaced.is_used {
            return Self::from_source(config, folders);
        }
        match Note::after(config, replaced) {
            Ok(note) => Self::rollback(config, &note, replaced)
                .unwrap_or_else(|| Self::from_source(config, folders)),
            // `--fresh` reports the error, unless it took effect so long ago that the step is gone.
            Err(_) => match Self::decide(config, false, folders) {
                Self::Resume(earlier) => Self::Rollback(earlier),
                _ => Self::Rollback(Earlier::default()),
            },
        }
    }

    fn initial(config: &Config, folders: &Folders) -> Self {
        let own = folders.own(config);
        if !own.checkpoints.is_empty() && (config.checkpoint.enable || own.has_commits) {
            let skips = config.training.skip_batches.0.clone();
            return Self::Adopt(Earlier { skips, ..own.up_to(u64::MAX) });
        }
        let replaced = || if own.is_bucket { own } else { folders.aside(config) };
        let noted = own.note.as_ref().and_then(|note| Self::rollback(config, note, replaced()));
        if let Some(rollback) = noted {
            return rollback;
        }
        // `--fresh` was interrupted before it left its note.
        let keys = &config.checkpoint;
        if keys.load_step >= 0
            && keys.initial_load_path.is_none()
            && !keys.initial_load_in_hf
            && !own.is_bucket
            && let Ok(note) = Note::after(config, replaced())
            && let Some(rollback) = Self::rollback(config, &note, replaced())
        {
            return rollback;
        }
        Self::from_source(config, folders)
    }

    fn rollback(config: &Config, note: &Note, replaced: &Contents) -> Option<Self> {
        let name = note.rollback()?;
        let step = u64::try_from(config.checkpoint.load_step).ok();
        let mut earlier = Earlier {
            job: note.replaced_job().or_else(|| replaced.job.clone()),
            checkpoints: vec![replaced.path.join(name)],
            recorded: step.and_then(|step| replaced.batches.get(&step).copied()),
            skips: config.training.skip_batches.0.clone(),
            skipped: note.skipped(),
            position: OnceLock::new(),
        };
        if !config.for_own_state().loads_part("train_state") {
            earlier.recorded = None;
            earlier.position = OnceLock::from(None);
        }
        Some(Self::Rollback(earlier))
    }

    fn from_source(config: &Config, folders: &Folders) -> Self {
        let keys = &config.checkpoint;
        match &keys.initial_load_path {
            Some(path) if !keys.initial_load_in_hf && config.loads_part("train_state") => {
                Self::Branch(folders.branch.get_or_init(|| branch(config, path.as_ref())).clone())
            }
            _ => Self::New,
        }
    }

    fn earlier(&self) -> Option<&Earlier> {
        match self {
            Self::New => None,
            Self::Resume(earlier)
            | Self::Rollback(earlier)
            | Self::Branch(earlier)
            | Self::Adopt(earlier) => Some(earlier),
        }
    }

    /// The job that is resumed. Keys that only a new job reads may then be left out.
    #[must_use]
    pub fn resumed_job(&self) -> Option<&Config> {
        match self {
            Self::Resume(earlier) => earlier.job.as_ref(),
            _ => None,
        }
    }

    /// The job that is resumed or rolled back. What it has derived stays as it is.
    #[must_use]
    pub fn own_job(&self) -> Option<&Config> {
        match self {
            Self::Resume(earlier) | Self::Rollback(earlier) => earlier.job.as_ref(),
            _ => None,
        }
    }

    /// The checkpoint that is continued.
    #[must_use]
    pub fn checkpoint(&self) -> Option<&Path> {
        self.earlier()?.checkpoints.first().map(PathBuf::as_path)
    }

    /// How far training has come. The first call reads a checkpoint's index.
    #[must_use]
    pub fn position(&self) -> Option<&Position> {
        let earlier = self.earlier()?;
        let read = || earlier.checkpoints.iter().find_map(|path| Position::read(path));
        earlier.position.get_or_init(read).as_ref()
    }

    /// The batches that were skipped before `step`.
    #[must_use]
    pub fn skipped_before(&self, step: u64) -> u64 {
        self.earlier().map_or(0, |earlier| earlier.skipped.until(step, &earlier.skips).batches)
    }

    /// The commits of the hub's datasets that the job stays on.
    #[must_use]
    pub fn dataset_commits(&self) -> &[String] {
        let job = self.earlier().and_then(|earlier| earlier.job.as_ref());
        job.map_or(&[], |job| &job.training.dataset_commits.0)
    }

    /// The sequences of a step so far, if they are known.
    #[must_use]
    pub fn batch(&self, config: &Config) -> Option<u64> {
        let earlier = self.earlier()?;
        let job = earlier.job.as_ref();
        let configured = job.and_then(|job| u64::try_from(job.training.global_batch_size).ok());
        let size = u64::from(job.unwrap_or(config).micro_batch_size());
        let latest = earlier.micro_batches().map(|count| u64::from(count) * size);
        let mean = || self.mean_batch(config);
        match self {
            // A restart may have changed the batch since the checkpoint.
            Self::Resume(_) => configured.or(latest).or_else(mean),
            _ => earlier.recorded_batch(config).or_else(mean).or(configured).or(latest),
        }
    }

    fn mean_batch(&self, config: &Config) -> Option<u64> {
        let position = self.position()?;
        position.batch(config, self.skipped_before(position.step))
    }

    /// Says if a new job's [`Self::batch`] may not be that of its checkpoint's step.
    #[must_use]
    pub fn batch_warning(&self, config: &Config) -> Option<String> {
        if matches!(self, Self::Resume(_)) || self.earlier()?.recorded_batch(config).is_some() {
            return None;
        }
        let batch = self.batch(config)?;
        let source = match self.mean_batch(config) {
            Some(_) => "the mean of the steps so far",
            None => "by the earlier job's latest settings",
        };
        Some(format!(
            "continuing with {batch} sequences a step, {source}. If the checkpoint's step had \
             another batch, set training.global_batch_size"
        ))
    }

    /// The micro-batches that the job keeps while `training.global_batch_size` is unset.
    #[must_use]
    pub fn micro_batches(&self, config: &Config) -> Option<u32> {
        let earlier = self.earlier()?;
        if earlier.recorded.is_some() && matches!(self, Self::Resume(_) | Self::Adopt(_)) {
            return earlier.micro_batches();
        }
        // Initial weights fix no batch.
        if earlier.recorded.is_none() && self.position()?.step == 0 {
            return None;
        }
        let batch = u32::try_from(self.batch(config)?).ok()?;
        let size = config.micro_batch_size();
        batch.is_multiple_of(size).then_some(batch / size)
    }
}

impl Folders {
    fn own(&self, config: &Config) -> &Contents {
        self.own.get_or_init(|| Contents::at(&config.checkpoint_folder()))
    }

    fn aside(&self, config: &Config) -> &Contents {
        self.aside.get_or_init(|| {
            let own = config.checkpoint_folder();
            let number = latest_aside(&own).unwrap_or(1);
            Contents::at(&aside(&own, number))
        })
    }
}

/// The training that the checkpoint in `source` belongs to.
fn branch(config: &Config, source: &Path) -> Earlier {
    let Ok(checkpoint) = config.checkpoint_in(source) else { return Earlier::default() };
    let folder = checkpoint.parent().map(Contents::at).unwrap_or_default();
    let step = folder.step_of(&checkpoint);
    Earlier {
        recorded: step.and_then(|step| folder.batches.get(&step).copied()),
        job: step.and(folder.job),
        checkpoints: vec![checkpoint],
        skips: config.training.skip_batches.0.clone(),
        ..Earlier::default()
    }
}

impl Config {
    /// The checkpoint that `checkpoint.load_step` selects in `source`, or else the newest.
    pub fn checkpoint_in(&self, source: &Path) -> Result<PathBuf, String> {
        match u64::try_from(self.checkpoint.load_step) {
            Ok(step) => Ok(hub::saved::checkpoint_folder(source).join(format!("step-{step}"))),
            Err(_) => hub::saved::newest(source).map_err(|error| error.to_string()),
        }
    }

    /// Whether a new job takes a part of its initial checkpoint other than the model.
    #[must_use]
    pub fn loads_part(&self, part: &str) -> bool {
        let keys = &self.checkpoint;
        // The job's own state is taken whole.
        let is_foreign = keys.initial_load_path.is_some() || keys.initial_load_in_hf;
        let is_excluded = keys.exclude_from_loading.0.iter().any(|excluded| excluded == part);
        !(is_excluded || is_foreign && keys.initial_load_model_only)
    }

    /// The configuration under which a rollback loads the job's own state: the keys for its first
    /// start do not apply.
    #[must_use]
    pub fn for_own_state(&self) -> Self {
        let mut config = self.clone();
        let keys = &mut config.checkpoint;
        if keys.initial_load_path.is_some() || keys.initial_load_in_hf {
            keys.initial_load_path = None;
            keys.initial_load_in_hf = false;
            keys.exclude_from_loading.0.clear();
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(local_batch_size: u32) -> Config {
        let mut config = Config::default();
        config.training.local_batch_size = local_batch_size;
        // Its tokens are not checked against its samples.
        config.sft.enable = true;
        config
    }

    #[test]
    fn data_2_a_new_job_keeps_the_sequences_of_its_checkpoint_or_warns() {
        // The earlier job's micro-batch size at the checkpoint and at its end, the samples of its
        // 100 steps, and the new job's size. Then its micro-batches, and whether it warns.
        for (sizes, samples, size, expected, warns) in [
            (Some((4, 4)), 1600, 4, Some(4), false),
            (Some((4, 4)), 1600, 2, Some(8), false),
            (Some((4, 4)), 1200, 4, Some(4), false),
            (Some((4, 4)), 1600, 3, None, false),
            (Some((4, 2)), 1200, 2, Some(8), false),
            (None, 1200, 4, Some(3), true),
            (None, 1201, 4, None, false),
        ] {
            let mut position = Position::default();
            position.step = 100;
            position.samples = Some(samples);
            let earlier = Earlier {
                job: sizes.map(|(_, latest)| config(latest)),
                recorded: sizes.map(|(size, _)| Batch { micro_batches: 4, size: Some(size) }),
                position: OnceLock::from(Some(position)),
                ..Earlier::default()
            };
            let mine = config(size);
            for start in [Start::Rollback(earlier.clone()), Start::Branch(earlier)] {
                let found = (start.micro_batches(&mine), start.batch_warning(&mine).is_some());
                assert_eq!(found, (expected, warns), "{sizes:?}, {samples} samples, size {size}");
            }
        }
    }

    #[test]
    fn a_checkpoint_of_an_earlier_job_in_a_bucket_is_not_the_current_jobs() {
        let checkpoints = [(4, "step-4.new".to_owned())].into();
        let contents = Contents { checkpoints, ..Contents::default() };
        let names = ["step-4.new", "step-4", "step-4.old", "step-2"];
        let steps = names.map(|name| contents.step_of(Path::new(name)));
        assert_eq!(steps, [Some(4), Some(4), None, None]);
    }
}
