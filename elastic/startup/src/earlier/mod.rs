//! Decides what a job starts from (RES-2, DATA-2).
//!
//! `--fresh`, `checkpoint.load_step` and the folders decide it here, and nowhere else. Whatever a
//! job keeps from an earlier one, such as its batch or the commits of its datasets, is read from
//! the resulting [`Start`]. A negative `load_step` is unset. On a file system, `--fresh` moves the
//! old checkpoint folder *aside*, to `.old-N`. In a bucket, the old checkpoints stay in place.

mod batch;
mod contents;
mod note;
mod position;
mod source;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use anyhow::{Context, Result, bail};
use dcp::{Dir, Folder};
use settings::Config;

use self::{
    contents::{Batch, Contents},
    note::{Origin, Skipped},
    source::checkpoint_in,
};
pub use self::{
    contents::{aside, latest_aside},
    note::Note,
    position::Position,
    source::{initial_source, recorded_job},
};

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
    /// Whether that job began with other arithmetic than the engine has.
    rounds_differently: bool,
    /// The checkpoint to load, followed by the fallbacks in case it is damaged.
    checkpoints: Vec<PathBuf>,
    /// The batch of that checkpoint's step.
    recorded: Option<Batch>,
    /// The job's `training.skip_batches`.
    skips: Vec<(u64, u64)>,
    /// What was skipped before the job's latest rollback.
    skipped: Skipped,
    position: OnceLock<Option<Position>>,
}

/// The job's checkpoint folder, the one that `--fresh` moved aside, and the source of a branch.
/// Each is read at most once, and only if it matters, because it may be in a bucket.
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
    pub fn read_initial(config: &Config, folder: &Folder) -> Result<Self> {
        let own = OnceLock::from(Contents::read(folder)?);
        Ok(Self::initial(config, &Folders { own, ..Folders::default() }))
    }

    pub(crate) fn decide(config: &Config, is_fresh: bool, folders: &Folders) -> Self {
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
            rounds_differently: own.rounds_differently,
            skips: job.training.skip_batches.0.clone(),
            skipped: own.note.as_ref().map(|note| note.skipped).unwrap_or_default(),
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
        let name = note.rollback.as_ref()?;
        let step = u64::try_from(config.checkpoint.load_step).ok();
        let mut earlier = Earlier {
            job: note.replaced_job().or_else(|| replaced.job.clone()),
            rounds_differently: replaced.rounds_differently,
            checkpoints: vec![replaced.path.join(name)],
            recorded: step.and_then(|step| replaced.batches.get(&step).copied()),
            skips: config.training.skip_batches.0.clone(),
            skipped: note.skipped,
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

    /// The folder of the job that `--fresh` replaces, even if an interrupted run has moved it.
    pub fn replaced_folder(config: &Config) -> Result<Option<Folder>> {
        let own = look_at(&config.checkpoint_folder())?;
        if own.is_bucket() || contents::is_used(&own) {
            return Ok(Some(own));
        }
        latest_aside(own.root()).map(|number| look_at(&aside(own.root(), number))).transpose()
    }

    /// Whether `config` names a step to roll back to, and changes what the folder's job has already
    /// trained. A restart is refused then, with the advice to roll back.
    #[must_use]
    pub fn needs_rollback(config: &Config, folder: &Folder) -> bool {
        let Some(previous) = actors::agent::restart::previous(folder) else { return false };
        let Ok(job) = serde_json::from_str(&previous.config) else { return false };
        let wanted = config.over(&job, |_| true);
        let continues_from = |step| wanted.check_changes(&job, step).is_ok();
        config.checkpoint.load_step >= 0
            && continues_from(0)
            && previous.checkpoint.is_some_and(|step| !continues_from(step.0))
    }

    /// Refuses to adopt step `latest` if `checkpoint.load_step` asks for another, which needs
    /// `--fresh`. An earlier step whose checkpoint is deleted counts as a leftover, and is ignored.
    pub fn check_adoption(config: &Config, latest: u64, folder: &Folder) -> Result<()> {
        let keys = &config.checkpoint;
        if let (None, Ok(step)) = (&keys.initial_load_path, u64::try_from(keys.load_step))
            && (step > latest || step < latest && has_step(folder, step)?)
        {
            bail!("checkpoint.load_step asks for step {step}");
        }
        Ok(())
    }

    /// The configuration and the source of the first start of `job`, before any rollback.
    /// Fails if they do not tell which weights the job started from.
    pub fn first_of(job: &Config, folder: &Folder) -> Result<(Config, PathBuf)> {
        let mut job = job.clone();
        let keys = &mut job.checkpoint;
        if let Some(note) = Note::read(folder)
            && let Some(load_step) = note.first_load_step(keys.initial_load_path.as_deref())
        {
            keys.load_step = load_step;
            keys.initial_load_in_hf |= keys.initial_load_path.is_none();
        }
        let path = initial_source(&job)?.context("the job does not name their source")?;
        let named = job.checkpoint.initial_load_path.as_deref().map(Path::new);
        if job.checkpoint.load_step < 0 && named.is_some_and(|named| named != path) {
            bail!("{} may be newer than what the job started from", path.display());
        }
        Ok((job, path))
    }

    /// What a new job copies its first checkpoint from; none for random weights.
    pub fn source(&self, config: &Config) -> Result<Option<PathBuf>> {
        match self {
            Self::Rollback(_) => Ok(self.checkpoint().map(Path::to_owned)),
            _ => initial_source(config),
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

    /// The stored configuration of a resumed or rolled-back job, whose derived keys are kept.
    #[must_use]
    pub fn own_job(&self) -> Option<&Config> {
        match self {
            Self::Resume(earlier) | Self::Rollback(earlier) => earlier.job.as_ref(),
            _ => None,
        }
    }

    /// The stored configuration of whichever job is continued, also by a branch.
    #[must_use]
    pub fn earlier_job(&self) -> Option<&Config> {
        self.earlier()?.job.as_ref()
    }

    /// Whether that job began with other arithmetic than the engine has. The canary's step is too
    /// small to show it.
    #[must_use]
    pub fn rounds_differently(&self) -> bool {
        self.earlier().is_some_and(|earlier| earlier.rounds_differently)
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
        self.earlier_job().map_or(&[], |job| &job.training.dataset_commits.0)
    }
}

impl Folders {
    /// Why the job's bucket looked empty, if it has not answered.
    pub(crate) fn outage(&self) -> Option<String> {
        self.own.get()?.outage.clone()
    }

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

/// The step and the name of the checkpoint among `steps` that `--fresh` rolls back to, if it does.
/// `origin` is where the replaced job first started from.
fn rollback_target(
    asked: &Origin,
    origin: Option<&Origin>,
    steps: &BTreeMap<u64, String>,
) -> Result<Option<(u64, String)>> {
    let Ok(step) = u64::try_from(asked.load_step) else { return Ok(None) };
    let mut hint = String::new();
    if let Some(path) = &asked.path {
        hint = format!(
            ". To start from {path}, set checkpoint.initial_load_path to {path}/step-{step} and \
             leave checkpoint.load_step out"
        );
        match origin {
            None if steps.contains_key(&step) => bail!(
                "checkpoint.load_step = {step} may mean this job or \
                     checkpoint.initial_load_path: to roll back, leave that path out{hint}"
            ),
            // The path is left over from the first start, so another step means a rollback.
            Some(origin) if origin.path == asked.path && origin != asked => {}
            // Another source, or the command that created the job.
            _ => return Ok(None),
        }
    }
    let latest: Vec<String> = steps.keys().rev().take(10).rev().map(u64::to_string).collect();
    let held = if latest.is_empty() { "none".into() } else { latest.join(", ") };
    steps.get(&step).map(|name| Some((step, name.clone()))).with_context(|| {
        format!(
            "checkpoint.load_step: this job has no step-{step} to roll back to (its latest \
             checkpoints: {held}){hint}"
        )
    })
}

/// The training that the checkpoint in `source` belongs to.
fn branch(config: &Config, source: &Path) -> Earlier {
    let Ok(checkpoint) = checkpoint_in(config, source) else { return Earlier::default() };
    let folder = checkpoint.parent().map(Contents::at).unwrap_or_default();
    let step = folder.step_of(&checkpoint);
    Earlier {
        recorded: step.and_then(|step| folder.batches.get(&step).copied()),
        rounds_differently: step.is_some() && folder.rounds_differently,
        job: step.and(folder.job),
        checkpoints: vec![checkpoint],
        skips: config.training.skip_batches.0.clone(),
        ..Earlier::default()
    }
}

fn has_step(folder: &Folder, step: u64) -> Result<bool> {
    match folder.is_bucket() {
        true => Ok(folder.commits()?.contains_key(&step)),
        false => Ok(folder.step(step).exists()),
    }
}

pub(crate) fn look_at(path: &Path) -> Result<Folder> {
    Ok(Folder::look(Dir::at(path)?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn res_2_load_step_means_this_job_unless_the_source_is_new_or_the_command_is_the_first() {
        let origin = |path: &str, load_step| Origin {
            path: Some(path.to_owned()).filter(|path| !path.is_empty()),
            load_step,
        };
        let steps = BTreeMap::from([(4, "own".to_owned())]);
        let rolls_back = |asked, first: Option<Origin>| {
            rollback_target(&asked, first.as_ref(), &steps).map(|name| name.is_some()).ok()
        };
        assert_eq!(rolls_back(origin("", 4), None), Some(true));
        assert_eq!(rolls_back(origin("", 4), Some(origin("base", -1))), Some(true));
        assert_eq!(rolls_back(origin("base", 4), Some(origin("base", -1))), Some(true));
        assert_eq!(rolls_back(origin("base", 4), Some(origin("base", 9))), Some(true));
        assert_eq!(rolls_back(origin("base", 4), Some(origin("base", 4))), Some(false));
        assert_eq!(rolls_back(origin("other", 4), Some(origin("base", -1))), Some(false));
        assert_eq!(rolls_back(origin("base", -1), Some(origin("base", -1))), Some(false));
        assert_eq!(rolls_back(origin("base", 2), Some(origin("base", -1))), None);
        assert_eq!(rolls_back(origin("base", 4), None), None);
    }

    /// A job whose checkpoint folder holds these steps, and no ledger.
    fn job_with_steps(dump: &Path, steps: &[u64]) -> Config {
        let mut config = Config::default();
        config.job.dump_folder = dump.display().to_string();
        for step in steps {
            fs::create_dir_all(config.checkpoint_folder().join(format!("step-{step}"))).unwrap();
        }
        config
    }

    #[test]
    fn res_2_only_fresh_rolls_back_to_a_step_that_the_folder_holds() {
        let dump = tempfile::tempdir().unwrap();
        let mut config = job_with_steps(dump.path(), &[2, 4]);
        let folder = look_at(&config.checkpoint_folder()).unwrap();
        for (load_step, is_adopted) in [(-1, true), (1, true), (2, false), (4, true), (6, false)] {
            config.checkpoint.load_step = load_step;
            let checked = Start::check_adoption(&config, 4, &folder);
            assert_eq!(checked.is_ok(), is_adopted, "{load_step}");
        }
        config.checkpoint.load_step = 2;
        assert_eq!(Start::read(&config, true).source(&config).unwrap(), Some(folder.step(2)));
        assert!(Start::New.source(&config).is_err());
    }

    #[test]
    fn res_2_fresh_finds_the_job_that_it_has_moved_aside() {
        let dump = tempfile::tempdir().unwrap();
        let config = job_with_steps(dump.path(), &[]);
        let replaced = || Some(Start::replaced_folder(&config).unwrap()?.root().to_owned());
        assert_eq!(replaced(), None);

        let own = job_with_steps(dump.path(), &[2]).checkpoint_folder();
        assert_eq!(replaced(), Some(own.clone()));

        fs::rename(&own, aside(&own, 1)).unwrap();
        assert_eq!(replaced(), Some(aside(&own, 1)));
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
