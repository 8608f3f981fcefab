//! Checks a job's data and its stored job for commands that start nothing. It downloads no data,
//! tokenizes little, and does not write to the cache.

use std::{io::ErrorKind, num::NonZeroU64, path::Path};

use actors::agent::restart::{Policy, Previous};
use anyhow::Result;
use chat::Prompter;
use common::{console, error::describe, exit::Exit};
use datasets::{Corpus, Split, TokenFile};
use dcp::storage::is_url;
use prepare::{cache, examples::Leeway};
use settings::Config;
use startup::{
    Resolved, Start,
    earlier::Position,
    impatience::{self, promptly},
};

use super::{
    batch,
    dataset::{self, check, entries},
    fresh,
    lengths::Lengths,
    restart::Restart,
    stages::{prepare, prepare_with},
};
use crate::command::{ExitError, grouped, hold::Hold};

/// Raw files up to this size are tokenized, which takes a few seconds.
const PREVIEW_BYTES: u64 = 8 << 20;
/// The examples of larger files up to this size can be sampled. For that, all of them are parsed.
const SAMPLED_BYTES: u64 = 4 << 30;

/// What the data tells about a job.
#[derive(Default)]
pub(crate) struct Preview {
    pub(crate) unchecked: Vec<String>,
    /// Why the nodes would train nothing, by the job in its bucket.
    pub(crate) warnings: Vec<String>,
    /// Why they would refuse the job, by that and the data in buckets.
    pub(crate) refusals: Vec<String>,
    /// How far a job that continues with other settings has read its data.
    pub(crate) position: Option<Position>,
    /// Only the headers can still be read.
    pub(crate) corpus: Option<Corpus>,
    /// The lengths of a fine-tune's examples, and of those that it validates on.
    pub(crate) lengths: Option<Lengths>,
    pub(crate) held_out: Option<Lengths>,
    /// The job in the bucket, if it has a checkpoint.
    pub(crate) stored: Option<Config>,
    /// Whether there may be one that could not be read.
    pub(crate) is_job_unread: bool,
    /// Whether the keys that follow from the data are those that a node would derive.
    is_exact: bool,
}

enum Verdict {
    Note(String),
    Warning(String),
    Refusal(String),
}

impl Preview {
    fn unchecked(what: String) -> Self {
        Self { unchecked: vec![what], ..Self::default() }
    }
}

/// Prepares and checks the data, except for the default path. For a plan (`estimates`), it also
/// samples a large file of examples, and reads prepared data and the job from buckets.
pub(crate) fn preview(
    resolved: &mut Resolved,
    standalone: Option<u32>,
    estimates: bool,
) -> Result<Preview> {
    let data = resolved.config.training.dataset_path.clone();
    let mut preview = read_data(resolved, standalone, estimates)?;
    if estimates && resolved.config.job.reconfigure {
        let start = resolved.start();
        preview.position = promptly(move || start.position().cloned()).flatten();
    }
    let folder = resolved.config.checkpoint_folder();
    if estimates && is_url(&folder) {
        let (resolved, is_exact) = (resolved.clone(), preview.is_exact);
        let check = move || read_job(resolved, data, is_exact);
        match promptly(check) {
            Some(Ok(None)) => {}
            Some(Ok(Some((job, verdict)))) => {
                match verdict {
                    Verdict::Note(note) => console::err(&format!("elastic: note: {note}")),
                    Verdict::Warning(warning) => preview.warnings.push(warning),
                    Verdict::Refusal(why) => preview.refusals.push(why),
                }
                preview.stored =
                    job.checkpoint.and_then(|_| serde_json::from_str(&job.config).ok());
            }
            unread => {
                let why = unread.and_then(Result::err).map_or_else(silence, describe);
                preview.is_job_unread = true;
                preview.unchecked.push(format!("any job in {}: {why}", folder.display()));
            }
        }
    }
    Ok(preview)
}

fn read_data(resolved: &mut Resolved, standalone: Option<u32>, estimates: bool) -> Result<Preview> {
    let config = &resolved.config;
    if !resolved.origins.contains_key("training.dataset_path") || dataset::has_own_reader(config) {
        return Ok(Preview { is_exact: config.is_script(), ..Preview::default() });
    }
    let (mut unchecked, mut bytes, mut in_buckets) = (Vec::new(), 0, 0);
    let entries = entries(config)?;
    let may_sample = estimates && config.sft.enable && entries.len() == 1;
    for (_, path) in entries {
        let is_local = !path.to_string_lossy().contains("://");
        if is_local && TokenFile::open_split(&path, Split::Train).is_ok() {
            continue;
        }
        if !is_local || !cache::is_raw(&path).unwrap_or(false) {
            in_buckets += usize::from(!is_local && !hub::datasets::is_path(&path));
            unchecked.push(format!("the data in {}, which is not on this machine", path.display()));
            continue;
        }
        // Only the errors matter here: a missing tokenizer, or an unusable prompt format.
        match config.sft.enable {
            true => drop(Prompter::new(config, &dataset::example_tokenizer(config)?)?),
            false => drop(dataset::text_tokenizer(config, &path)?),
        }
        bytes += cache::raw_bytes(&path, config)?;
        if bytes > if may_sample { SAMPLED_BYTES } else { PREVIEW_BYTES } {
            unchecked.push(format!("the content of {}, which is large", path.display()));
        } else if let Ok(cache) = startup::dataset::cache_folder(config).canonicalize()
            && let Ok(data) = path.canonicalize()
            && cache.starts_with(data)
        {
            // The preview uses a temporary cache, so it would read the real cache as data.
            unchecked.push(format!("the content of {}, which holds the cache", path.display()));
        }
    }
    match unchecked.len() {
        0 => read_local(resolved, standalone, bytes),
        count if estimates && count == in_buckets && bytes == 0 => {
            Ok(read_remote(resolved, standalone))
        }
        _ => Ok(Preview { unchecked, ..Preview::default() }),
    }
}

/// The data is on this machine, and has so many `bytes` of raw files.
fn read_local(resolved: &mut Resolved, standalone: Option<u32>, bytes: u64) -> Result<Preview> {
    let Ok(cache) = (bytes > 0).then(tempfile::tempdir).transpose() else {
        return Ok(Preview::unchecked("raw files, for lack of a temporary folder".into()));
    };
    if let Some(cache) = &cache {
        resolved.config.training.dataset_cache_folder = Some(cache.path().display().to_string());
    }
    let sampling = NonZeroU64::new(bytes.div_ceil(PREVIEW_BYTES)).filter(|it| it.get() > 1);
    let prepared = match sampling {
        None => prepare(resolved, standalone),
        Some(one_in) => {
            console::err(&format!(
                "elastic: note: the data is large, so the next notes count only 1 record in {one_in}"
            ));
            // The longest example may be outside the sample, so `seq_len` stays.
            let leeway = Leeway { sampling, shrinks: false, ..batch::leeway(resolved, standalone) };
            prepare_with(resolved, &Start::New, leeway)
                .map(|()| super::fitted::apply(resolved, &Start::New, standalone.is_some()))
        }
    };
    match prepared.and_then(|()| check(&resolved.config)) {
        Err(ExitError { exit: Exit::Usage, error }) if sampling.is_none() => return Err(error),
        Err(ExitError { error, .. }) => {
            return Ok(Preview::unchecked(format!("the data: {}", describe(error))));
        }
        Ok(()) => {}
    }
    let corpus = dataset::open(&resolved.config).ok();
    let mut preview = Preview { corpus, is_exact: sampling.is_none(), ..Preview::default() };
    if resolved.config.sft.enable {
        let config = &resolved.config;
        preview.lengths = Lengths::sample(config).map(|lengths| lengths.with_sampling(sampling));
        preview.held_out = Lengths::sample_held_out(config, sampling);
    }
    Ok(preview)
}

/// Some datasets are in buckets, and any others are prepared. This machine's credentials need not
/// be the nodes', and these commands have always passed such data, so a refusal is only a warning.
fn read_remote(resolved: &mut Resolved, standalone: Option<u32>) -> Preview {
    let path = resolved.config.training.dataset_path.clone();
    let unread = |why: String| Preview::unchecked(format!("the data in {path}: {why}"));
    let mut copy = resolved.clone();
    let read = move || {
        let entries = entries(&copy.config).map_err(describe)?;
        entries.iter().try_for_each(|(_, path)| is_readable(path))?;
        let checked = prepare(&mut copy, standalone).and_then(|()| check(&copy.config));
        Ok((dataset::open(&copy.config).ok(), checked.map(|()| copy)))
    };
    match promptly(read) {
        None => unread(silence()),
        Some(Err(why)) => unread(why),
        Some(Ok((_, Err(ExitError { exit: Exit::Failed, error })))) => unread(describe(error)),
        Some(Ok((corpus, Err(ExitError { error, .. })))) => {
            Preview { corpus, refusals: vec![refusal(&describe(error))], ..Preview::default() }
        }
        Some(Ok((corpus, Ok(prepared)))) => {
            *resolved = prepared;
            Preview { corpus, is_exact: true, ..Preview::default() }
        }
    }
}

/// Fails with the reason if this machine cannot judge the dataset. It can judge a missing one.
fn is_readable(path: &Path) -> Result<(), String> {
    match TokenFile::open_split(path, Split::Train) {
        Ok(_) => Ok(()),
        Err(datasets::Error::Io { ref source, .. }) if source.kind() != ErrorKind::NotFound => {
            Err(source.to_string())
        }
        Err(_) if cache::is_raw(path).unwrap_or(false) => Err("it is not prepared".into()),
        Err(_) => Ok(()),
    }
}

/// The job in the checkpoint folder, if there is one, and what nodes would make of it.
fn read_job(
    resolved: Resolved,
    data: String,
    is_exact: bool,
) -> Result<Option<(Previous, Verdict)>> {
    let folder = fresh::folder(&resolved.config)?;
    folder.commits()?; // An unreadable folder would look empty.
    let Some(job) = actors::agent::restart::previous(&folder) else { return Ok(None) };
    let verdict = check_job(&job, resolved, data, is_exact);
    Ok(Some((job, verdict)))
}

/// What a node would make of the stored `job`. `data` is the data's path as it was given.
fn check_job(job: &Previous, resolved: Resolved, data: String, is_exact: bool) -> Verdict {
    let folder = resolved.config.checkpoint_folder();
    let (root, last) = (folder.display(), resolved.config.training.steps);
    let step = job.checkpoint.unwrap_or_default().0;
    if !is_exact {
        return Verdict::Note(format!(
            "not checked: whether these settings can continue the job in {root}, which is at \
             step {step}, because its data was not read in full"
        ));
    }
    let hold = Hold::new(&folder);
    // The nodes of a fleet have no output folder in common with this machine, so it is not compared.
    let (is_first, reform, may_resume) = (true, true, true);
    let node = Restart { resolved, data, is_first, reform, batch: None, may_resume, hold };
    match job.finished {
        Some(step) if !node.differs(job) => Verdict::Warning(format!(
            "the job in {root} finished at step {step}, so nodes would train nothing: \
             raise its steps or epochs, or choose another checkpoint.folder"
        )),
        // A hold is no refusal here: a fleet lifts it when it starts.
        _ => match node.revision(job).map_err(describe) {
            Err(why) => {
                Verdict::Refusal(refusal(&format!("cannot resume the job in {root}: {why}")))
            }
            Ok(_) => Verdict::Note(format!(
                "the job in {root} is at step {}, so {:.0}% of these steps and costs remain",
                grouped(step),
                100.0 * last.saturating_sub(step) as f64 / last.max(1) as f64
            )),
        },
    }
}

fn refusal(why: &str) -> String {
    format!("every node would refuse this job: {why}")
}

fn silence() -> String {
    format!("the bucket has not answered within {} s", impatience::TIMEOUT.as_secs())
}
