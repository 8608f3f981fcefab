//! Reads a local folder with a PEFT adapter as a model: its base model with the adapter merged in.

mod adapted;
mod keys;
mod settings;
mod update;
mod whole;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    rc::Rc,
};

use anyhow::{Context, Result, anyhow, bail};
use common::error::describe;
use dcp::convert::{Source, WeightFiles};
use serde_json::json;

pub use self::keys::is_selected;
use self::{
    adapted::{Adapted, Parts},
    keys::Part,
    settings::Settings,
    whole::{Head, Saved},
};
use super::{
    Files,
    assets::{self, Assets},
    left_out,
    merged::Changes,
    published::Model,
    weights,
};

/// The file that describes an adapter.
pub const CONFIG_FILE: &str = "adapter_config.json";
/// The files that may have its tensors, in PEFT's order of preference.
const WEIGHTS_FILES: [&str; 2] = ["adapter_model.safetensors", "adapter_model.bin"];
/// The advice for an adapter that is refused. `merge_and_unload()` alone changes tied weights twice.
pub const USE_PEFT: &str = "use it with PEFT, or merge it as the manual's reference shows under \
                            Models, \"Merging with PEFT\"";
/// Model types that tie an embedding with the usual name to other tensors than `lm_head`.
const OTHER_TIES: [&str; 6] =
    ["biogpt", "kosmos-2", "kosmos-2.5", "prophetnet", "trocr", "whisper"];
/// The model type whose tied head PEFT does not give the embedding's trained tokens.
const TIED_WITHOUT_TOKENS: &str = "kosmos-2.5";
/// How the model types begin whose embedding module includes a norm.
const NORMED: [&str; 2] = ["inkling", "muse_"];
const BASE: &str = "base_model_name_or_path";

/// Whether a folder has an adapter, and no whole model.
pub fn is_adapter(folder: &Path) -> bool {
    folder.join(CONFIG_FILE).exists() && !weights::are_complete(folder)
}

/// The folder with the configuration and the tokenizer of an adapter's base model.
pub fn base(folder: &Path) -> Option<PathBuf> {
    if !is_adapter(folder) {
        return None;
    }
    Adapter::read(folder, Files::Assets).ok().map(|adapter| adapter.base)
}

/// The configuration and tokenizer files that an adapter's model has once it is merged.
pub fn merged_assets(folder: &Path) -> Result<Assets> {
    Ok(Adapter::read(folder, Files::Assets)?.assets)
}

pub(super) fn weights_file(folder: &Path) -> &'static str {
    WEIGHTS_FILES.into_iter().find(|name| folder.join(name).exists()).unwrap_or(WEIGHTS_FILES[0])
}

/// An adapter whose tensors have not been compared with those of its base model.
pub(super) struct Adapter {
    /// The folder of the base model.
    pub(super) base: PathBuf,
    /// The configuration and tokenizer files of the merged model.
    pub(super) assets: Assets,
    settings: Settings,
    file: Rc<WeightFiles>,
    modules: BTreeMap<String, Parts>,
    vocab_size: u64,
    was_tied: bool,
    head: Head,
}

impl Adapter {
    /// Reads the adapter in `folder`, and fetches the `wanted` files of its base model.
    pub(super) fn read(folder: &Path, wanted: Files) -> Result<Self> {
        let mut settings = Settings::parse(&assets::read_file(&folder.join(CONFIG_FILE))?)?;
        let name = settings.text(BASE).unwrap_or_default();
        let base = super::locate(name, settings.text("revision"), wanted).map_err(|error| {
            let advice = "if the base model is elsewhere, edit that file";
            anyhow!(settings.refusal(BASE, &format!("{}; {advice}", describe(error))))
        })?;
        if is_adapter(&base) {
            bail!(settings.refusal(BASE, "it is an adapter too: use the merged model"));
        }
        let mut assets = assets::read(&base)?;
        let config = assets.get(super::CONFIG_FILE);
        let config = config.with_context(|| settings.refusal(BASE, "it has no config.json"))?;
        let mut model = layouts::model::hugging_face::imported(&super::parse(config)?);

        let file = Rc::new(WeightFiles::open(&[folder.join(weights_file(folder))])?);
        let mut modules = BTreeMap::<String, Parts>::new();
        let mut saved_rows = None;
        // A module of `modules_to_save` is a copy, which is no longer tied.
        let mut has_copy = false;
        for tensor in file.tensors() {
            match keys::parse(&tensor.fqn) {
                Some((name, Part::Whole)) if is_vocabulary(&keys::unwrapped(name)) => {
                    has_copy |= settings.lists("modules_to_save", name.trim_end_matches(".weight"));
                    saved_rows = saved_rows.max(tensor.shape.first().copied());
                }
                None | Some((_, Part::Whole)) => {}
                Some((module, part)) => {
                    modules.entry(module.to_owned()).or_default().insert(part, tensor.clone());
                }
            }
        }
        let rows = saved_rows.or(model["vocab_size"].as_u64()).unwrap_or(0);
        let vocab_size = rows.max(settings.least_vocabulary());
        if vocab_size > 0 {
            model["vocab_size"] = json!(vocab_size);
        }
        let was_tied = layouts::model::hugging_face::tying::is_tied(&model);
        let head = if was_tied {
            tied_head(&mut settings, has_copy, &mut modules)
        } else {
            Head::Unchanged
        };
        model["tie_word_embeddings"] = json!(was_tied && head == Head::Unchanged);
        assets.insert(super::CONFIG_FILE.into(), super::pretty(&model));
        Ok(Self { base, assets, settings, file, modules, vocab_size, was_tied, head })
    }

    /// The base model with the adapter merged in.
    pub(super) fn merge(self) -> Result<Box<dyn Source>> {
        let model = weights::open(&self.base)?;
        let head = self.modules.get(keys::HEAD);
        if head.is_some_and(|parts| parts.contains_key(&Part::A)) && self.settings.loses_head() {
            left_out::say_once(format!(
                "warning: the adapter of {0} is merged as it was trained, but PEFT leaves it out \
                 when it loads this folder: for the same model there, add \"{0}\" to \
                 target_modules in {CONFIG_FILE}",
                keys::HEAD
            ));
        }
        if self.was_tied
            && let Some([head, embedding]) = left_out::other_head(&*model)?
        {
            bail!(
                "its base model ties {head} to {embedding}, but they differ: set \
                 tie_word_embeddings to false in the base model's config.json, or remove that tensor"
            );
        }
        let resized = || {
            let changes = Changes {
                has_hf_names: true,
                vocab_size: self.vocab_size,
                is_tied: self.was_tied && self.head == Head::Unchanged,
                ..Changes::default()
            };
            changes.apply(whole::replace(model, Saved::new(self.file.clone()), self.head)?)
        };
        let model = resized().map_err(|error| match self.settings.text("task_type") {
            Some(task) if !["CAUSAL_LM", "FEATURE_EXTRACTION"].contains(&task) => anyhow!(
                "{error}; its task_type is {task:?}, but only a causal language model is loaded"
            ),
            _ => error.into(),
        })?;
        let Self { file, modules, settings, .. } = self;
        Ok(Box::new(Adapted::new(Box::new(model), file, &modules, &settings, None)?))
    }
}

/// The name and the revision of an adapter's base model.
pub fn base_name(folder: &Path) -> Result<(Option<String>, Option<String>)> {
    let config = super::read_json(&folder.join(CONFIG_FILE))?;
    Ok([BASE, "revision"].map(|key| config[key].as_str().map(String::from)).into())
}

/// Merges the adapter in `folder` into a model of any architecture.
pub(super) fn merge_by_name(mut model: Model, folder: &Path) -> Result<Model> {
    let mut settings = Settings::parse(&assets::read_file(&folder.join(CONFIG_FILE))?)?;
    let open = || WeightFiles::open(&[folder.join(weights_file(folder))]);
    let file = Rc::new(open()?);
    let mut modules = BTreeMap::<String, Parts>::new();
    let mut whole = BTreeMap::new();
    for tensor in file.tensors() {
        match keys::split(&tensor.fqn) {
            Some((name, Part::Whole)) if keys::WRAPPED.iter().any(|it| name.contains(it)) => {}
            Some((name, Part::Whole)) => drop(whole.insert(keys::unwrapped(name), tensor.clone())),
            Some((name, part)) => {
                modules.entry(name.to_owned()).or_default().insert(part, tensor.clone());
            }
            None => {}
        }
    }
    let adapted = Vec::from_iter(modules.keys().map(|name| keys::unwrapped(name)));
    let kind = model.config["model_type"].as_str().unwrap_or_default().to_owned();
    if NORMED.iter().any(|it| kind.starts_with(it))
        && adapted.iter().any(|it| keys::is_embedding(it))
    {
        bail!(
            "the model normalizes its embedding, which PEFT's adapter of it bypasses, so no merged \
             model gives the same results: use the adapter with PEFT, without merging it"
        );
    }
    if model.ties.is_none() {
        model.ties = Some(guess_ties(&model, adapted.iter().chain(whole.keys()))?);
    }
    let ties = Vec::from_iter(model.ties.clone().unwrap_or_default());
    match &ties[..] {
        [(head, embedding)]
            if keys::is_head(head)
                && keys::is_embedding(embedding)
                && kind != TIED_WITHOUT_TOKENS =>
        {
            let is_copy =
                |name: &str| settings.lists("modules_to_save", name.trim_end_matches(".weight"));
            let has_copy = whole.keys().any(|name| is_vocabulary(name) && is_copy(name));
            let saved =
                whole.iter().find(|(name, _)| keys::is_embedding(name)).map(|it| it.1.clone());
            match tied_head(&mut settings, has_copy, &mut modules) {
                Head::Unchanged
                    if saved.is_some() || adapted.iter().any(|it| is_vocabulary(it)) =>
                {
                    whole.retain(|name, _| !keys::is_head(name));
                    model = model.without(std::slice::from_ref(head));
                }
                Head::Unchanged => whole.retain(|name, _| !keys::is_head(name)),
                origin => {
                    if origin == Head::Embedding && !whole.keys().any(|name| keys::is_head(name)) {
                        whole.extend(saved.map(|it| (head.clone(), it)));
                    }
                    model = model.untie();
                }
            }
        }
        _ => {
            let is_tied = |name: &str| {
                ties.iter().any(|(alias, first)| [alias, first].iter().any(|it| *it == name))
            };
            let changed = adapted.iter().find(|name| is_tied(&format!("{name}.weight")));
            changed.map_or(Ok(()), |name| Err(refuse_tied(name)))?;
        }
    }
    let experts = adapted.iter().filter(|name| name.ends_with(".experts"));
    // Only experts without a gate still have an `up_proj` after the first round.
    for name in ["gate_up_proj", "up_proj", "down_proj"] {
        model = model.stack_experts(experts.clone().map(|module| format!("{module}.{name}")))?;
    }
    let mut model = model.replace(Box::new(open()?), whole)?;
    model.weights = Box::new(Adapted::new(model.weights, file, &modules, &settings, Some(&kind))?);
    Ok(model)
}

/// The tie of a model's head, where no checkpoint describes it. Fails if one of the `changed` modules
/// or tensors may be tied in another way.
fn guess_ties<'a>(
    model: &Model,
    mut changed: impl Iterator<Item = &'a String> + Clone,
) -> Result<BTreeMap<String, String>> {
    let config = &model.config;
    let tensors = model.by_name();
    let flags = [config, &config["text_config"]].map(|it| it["tie_word_embeddings"].as_bool());
    let head = tensors.keys().find(|name| keys::is_head(name) && name.ends_with(".weight"));
    let is_declared = flags.contains(&Some(true));
    let may_be_tied = |name: &&String| {
        let last = keys::last_part(name);
        is_vocabulary(name)
            || ["w", "shared"].contains(&last)
            || last.contains("embed") && !last.contains("proj")
    };
    let Some(name) = changed.clone().find(may_be_tied) else { return Ok(BTreeMap::new()) };
    if head.is_some() && !is_declared {
        return Ok(BTreeMap::new());
    }
    let embeddings = Vec::from_iter(tensors.keys().filter(|name| keys::is_embedding(name)));
    let is_usual = |name| ["embed_tokens", "wte"].contains(&keys::last_part(name));
    let is_other = OTHER_TIES.iter().any(|kind| config["model_type"] == *kind)
        || config["is_encoder_decoder"] == true
        || !is_declared && flags.contains(&Some(false));
    match embeddings[..] {
        // Whatever the configuration says, transformers does not tie a stored head that differs.
        [only] if !is_other && model.stores_other_values(head, only)? => Ok(BTreeMap::new()),
        [only]
            if !is_other
                && (is_usual(only) || is_declared && changed.any(|it| keys::is_head(it))) =>
        {
            let outer = if only.starts_with("language_model.") { "language_model." } else { "" };
            let head = head.cloned().unwrap_or(format!("{outer}{}.weight", keys::HEAD));
            Ok(BTreeMap::from([(head, only.clone())]))
        }
        _ => Err(refuse_tied(name)),
    }
}

fn refuse_tied(name: &str) -> anyhow::Error {
    anyhow!(
        "the adapter changes {}, which the model may tie to another tensor: {USE_PEFT}",
        name.escape_debug()
    )
}

fn is_vocabulary(name: &str) -> bool {
    keys::is_embedding(name) || keys::is_head(name)
}

/// Decides whether the adapter unties an output head that the base model ties to its embedding. A
/// head that only shares the embedding's trained tokens stays tied, and is removed from `modules`.
/// `has_copy` means that `modules_to_save` has saved a copy of the embedding or of the head.
fn tied_head(
    settings: &mut Settings,
    has_copy: bool,
    modules: &mut BTreeMap<String, Parts>,
) -> Head {
    let has_factors = |(name, parts): (&String, &Parts)| {
        is_vocabulary(name) && !parts.contains_key(&Part::Tokens)
    };
    let embedding = modules.keys().find(|name| keys::is_embedding(name));
    let embedding_tokens = embedding.and_then(|name| settings.tokens(name));
    let head_tokens = settings.tokens(keys::HEAD);
    let has_own_tokens = head_tokens.is_some_and(|tokens| Some(tokens) != embedding_tokens);
    if has_copy && !settings.ties("modules_to_save") {
        Head::BaseEmbedding
    } else if has_copy || has_own_tokens || modules.iter().any(has_factors) {
        // The untied head needs the embedding's trained rows too, before its own factors apply.
        let rows = embedding.and_then(|name| modules[name].get(&Part::Tokens)).cloned();
        if let (Some(rows), Some(ids)) = (rows, embedding_tokens.map(<[u32]>::to_vec))
            && !has_copy
            && !has_own_tokens
        {
            settings.add_tokens(keys::HEAD, ids);
            modules.entry(keys::HEAD.into()).or_default().insert(Part::Tokens, rows);
        }
        Head::Embedding
    } else {
        modules.retain(|name, _| !keys::is_head(name));
        Head::Unchanged
    }
}
