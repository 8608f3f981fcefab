//! Stores the frozen weights of a LoRA job once, next to its checkpoints. Workers read them from
//! there at every start, so a restart on other hosts needs neither the source nor the hub.

use std::path::Path;

use anyhow::{Result, anyhow, bail};
use common::console;
use dcp::{
    Checkpoint, Dir, Folder,
    convert::{Source, Tensor},
};
use hub::{
    merged::{VOCABULARY, each_row},
    tokenizer::untrained::{self, Head, Untrained},
};
use settings::Config;
use startup::{earlier, model::BASE_FOLDER};

use super::{
    dataset,
    initial::{check, write_dcp},
};
use crate::command::{
    bytes,
    checkpoint::{Selected, has_adapters, is_model_key},
};

/// Says where the weights came from, and that the folder is ours.
const SOURCE_FILE: &str = "source.json";

/// Whether an earlier start, which saved no checkpoint, has stored the weights of this model.
pub(crate) fn is_stored(config: &Config, folder: &Folder) -> Result<bool> {
    let dir = base_dir(folder)?;
    Ok(config.uses_lora()
        && is_complete(&dir)?
        && startup::model::starts_with_new_adapters(config, folder.root())
        && dir.exists(SOURCE_FILE)?
        && dir.read(SOURCE_FILE, 1 << 20)? == description(config)?)
}

/// Whether the job needs frozen weights, and some of their files are missing.
pub(crate) fn is_lost(job: &Config, folder: &Folder) -> bool {
    let Some(path) = startup::model::base_weights(job, folder.root()) else { return false };
    let Ok(names) = folder.dir().join(BASE_FOLDER).list() else { return false };
    let has = |file: &str| names.iter().any(|name| name == file);
    !has(".metadata") || Checkpoint::open(&path).is_ok_and(|base| !base.files().all(has))
}

/// Refuses a `--fresh` in a bucket that would replace the frozen weights of the kept adapters.
pub(crate) fn check_replaceable(config: &Config, folder: &Folder) -> Result<()> {
    let Some(path) = startup::model::base_weights(config, folder.root()) else { return Ok(()) };
    if !is_complete(&base_dir(folder)?)? || is_stored(config, folder)? {
        return Ok(());
    }
    bail!(
        "--fresh would replace {}, which the earlier job's adapters need: choose another \
         checkpoint.folder",
        path.display()
    )
}

/// Checks that adapters found without a ledger get the frozen weights that they were trained on.
pub(crate) fn check_adopted(config: &Config, folder: &Folder) -> Result<()> {
    if !config.uses_lora() {
        return Ok(());
    }
    match (is_complete(&base_dir(folder)?)?, config.loads_weights()) {
        (true, false) => {
            bail!("its adapters are for a pretrained model, but model.pretrained is unset")
        }
        (false, true) => Err(missing()),
        _ => Ok(()),
    }
}

/// Stores the frozen weights for `source`, which is at `path`. Returns whether `source` holds the
/// adapters of another LoRA job, rather than a model.
pub(crate) fn store(
    config: &Config,
    source: &dyn Source,
    path: &Path,
    folder: &Folder,
) -> Result<bool> {
    let their_base = check_source(config, source, path)?;
    let continues = their_base.is_some();
    if let Some(theirs) = their_base {
        theirs.verify()?;
        // A rollback in a bucket stays in the folder.
        if path.parent() == Some(folder.root()) {
            return Ok(true);
        }
        // A job that has checkpoints only restores its lost weights.
        if let Some(earlier) = path.parent().and_then(earlier::recorded_job)
            && folder.commits()?.is_empty()
        {
            check_continued(config, &earlier)?;
        }
        return write(config, &theirs, continues, folder).map(|()| true);
    }
    let model = Selected { source, keep: &is_model_key };
    write(config, &model, continues, folder).map(|()| false)
}

/// Refuses new adapters that could not learn a token, unless the user has chosen the trained rows.
pub(crate) fn check_tokens(config: &Config, source: &dyn Source) -> Result<()> {
    if !config.uses_lora() || has_adapters(source) {
        return Ok(());
    }
    match untrained_tokens(config, source) {
        Some(found) if config.lora.trainable_token_indices.is_none() => bail!("{found}"),
        Some(found) => console::err(&format!("elastic: warning: {found}")),
        None => {}
    }
    Ok(())
}

/// Checks the settings that change the meaning of the `earlier` job's adapters.
fn check_continued(config: &Config, earlier: &Config) -> Result<()> {
    if let Some(base) = &earlier.model.pretrained
        && config.model.pretrained.is_some()
        && config.model.revision != earlier.model.revision
    {
        bail!(
            "its adapters are for {base} (revision {}), so this job's exports would have the wrong \
             base and tokenizer: start again with that model, or merge the adapters with `elastic \
             ckpt to-hf`",
            earlier.model.revision.as_deref().unwrap_or("unknown")
        );
    }
    let (alpha, old) = (config.lora.alpha, earlier.lora.alpha);
    if alpha != old {
        console::err(&format!(
            "elastic: warning: lora.alpha = {alpha} rescales the adapters, which were trained with {old}"
        ));
    }
    Ok(())
}

/// Checks that `source` has the job's tensors. If it holds adapters, returns their frozen weights.
pub(crate) fn check_source(
    config: &Config,
    source: &dyn Source,
    path: &Path,
) -> Result<Option<Checkpoint>> {
    if has_adapters(source) {
        check(&source.tensors(), &startup::model::trained_outline(config)?)?;
        let theirs = match Checkpoint::open(&path.with_file_name(BASE_FOLDER)) {
            Err(dcp::Error::NoIndex(_)) => return Err(missing()),
            theirs => theirs?,
        };
        return check(&Source::tensors(&theirs), &config.outline()?).map(|()| Some(theirs));
    }
    if !config.checkpoint.initial_load_model_only {
        bail!("it has no adapters, so LoRA needs checkpoint.initial_load_model_only = true");
    }
    check(&source.tensors(), &config.outline()?).map(|()| None)
}

/// The tokens in the loss that the frozen output head cannot tell from others.
pub(crate) fn untrained_tokens(config: &Config, model: &dyn Source) -> Option<Untrained> {
    let lora = startup::model::extensions(config).ok()?.lora?;
    if lora.target_modules.contains(&"output".into()) {
        return None;
    }
    // A model with tied weights may have only the embedding.
    let tensors = model.tensors();
    let matrix =
        VOCABULARY.iter().rev().find_map(|name| tensors.iter().find(|it| it.fqn == *name))?;
    let read = |ids: &[u32]| {
        let mut rows = Vec::new();
        for run in ids.chunk_by(|a, b| a + 1 == *b) {
            let first = u64::from(run[0]);
            each_row(model, matrix, first..first + run.len() as u64, |row| rows.push(row.into()))?;
        }
        Ok(rows)
    };
    let head = Head { size: matrix.shape[0] as u32, trained: &lora.tokens, read: &read };
    let folders = Vec::from_iter(dataset::entries(config).ok()?.into_iter().map(|entry| entry.1));
    // Whatever cannot be read here is reported when the job needs it.
    untrained::find(&folders, &head).ok()?
}

/// Writes the frozen weights, and marks them if the job `continues` another job's adapters.
fn write(config: &Config, model: &dyn Source, continues: bool, folder: &Folder) -> Result<()> {
    let (tensors, path) = (model.tensors(), folder.root().join(BASE_FOLDER));
    let names = base_dir(folder)?.list().unwrap_or_default();
    // An interrupted start or a purge leaves some of the files. A whole checkpoint is the user's.
    let is_partial = is_lost(config, folder);
    let is_ours = |name: &String| {
        name.ends_with(".distcp")
            || name == dcp::index::parts::INDEX_PARTS
            || is_partial && [".metadata", "XXH128SUMS"].contains(&name.as_str())
    };
    if !names.iter().any(|name| name == SOURCE_FILE) && !names.iter().all(is_ours) {
        bail!("{} is in the way of the frozen weights: move it", path.display());
    }
    // Remove what an earlier start has left.
    let root = Dir::at(folder.root())?;
    for name in root.list()? {
        if name == BASE_FOLDER || name.starts_with(".partial-") && name.ends_with(BASE_FOLDER) {
            root.remove(&name)?;
        }
    }
    let size: u64 = tensors.iter().map(Tensor::bytes).sum();
    console::err(&format!(
        "elastic: storing the frozen weights ({}) in {}",
        bytes(size),
        path.display()
    ));
    let mut files = vec![(SOURCE_FILE.into(), description(config)?)];
    files.extend(continues.then(|| (startup::model::CONTINUED_FILE.into(), Vec::new())));
    write_dcp(model, &path, &files)
}

fn description(config: &Config) -> Result<Vec<u8>> {
    let (model, keys) = (&config.model, &config.checkpoint);
    let description = serde_json::json!({
        "model": model.revision.as_ref().or(model.hf_assets_path.as_ref()),
        "shape": config.shape()?,
        "initial_load_in_hf": keys.initial_load_in_hf,
        "initial_load_path": keys.initial_load_path,
        "load_step": keys.load_step,
    });
    Ok(format!("{description:#}\n").into_bytes())
}

fn missing() -> anyhow::Error {
    anyhow!(
        "it has only adapters, and the folder {BASE_FOLDER} with their frozen weights is not next to it"
    )
}

fn base_dir(folder: &Folder) -> Result<Dir> {
    Ok(Dir::at(&folder.root().join(BASE_FOLDER))?)
}

fn is_complete(dir: &Dir) -> Result<bool> {
    Ok(dir.exists(".metadata")?)
}
