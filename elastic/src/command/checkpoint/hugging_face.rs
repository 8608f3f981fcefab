//! `elastic ckpt to-hf`, `to-litgpt` and `from-hf`. Checkpoints have torchtitan's tensor names,
//! which `Names` maps to Hugging Face's. `Assets` are `config.json` and the tokenizer's files.
//! `HfModel` holds the user's flags about the model, and `about(path)` adds a path to an error.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use chat::add_litgpt_style;
use common::{console, error::describe};
use dcp::convert::{
    self, Progress, Report, Source, Views, cast, to_dcp_with, to_safetensors_folder,
};
use hub::{
    CONFIG_FILE, Files,
    assets::{self, Assets, with_last},
    left_out, litgpt,
    saved::Saved,
    tokenizer::{SPECIAL_FILE, Tokenizer},
    torchtitan,
    weights::{self, Names},
};
use layouts::model::{Family, Moe, Shape, hugging_face::Pretrained};
use settings::{Config, schema::ExportDtype, value::Field};
use startup::{earlier, model::config_json};

use super::{
    Error, Selected,
    convert::{Inexact, chosen, dtype, opened},
    is_model_key, newest, whole as absolute_path,
};
use crate::command::checkpoint::args::{FromHfArgs, HfModel, ToHfArgs};

pub(super) const NO_FLAGS: HfModel =
    HfModel { heads: None, hf_assets_path: None, model_name: None, model_flavor: None };

/// The model in a checkpoint, with any adapters merged in.
pub(super) struct Model {
    path: PathBuf,
    pub(super) weights: Box<dyn Source>,
    job: Option<Config>,
    files: Assets,
}

impl Model {
    /// Opens a model or a checkpoint. If `path` holds several checkpoints, it takes the newest.
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        if let Saved::Model(folder) = Saved::at(path)?
            && !has_torchtitan_names(path)
        {
            return Self::of_folder(folder);
        }
        let path = chosen(path)?;
        let source = opened(&path)?;
        let absolute = absolute_path(&path).unwrap_or_else(|_| path.clone());
        let mut job = absolute.parent().and_then(earlier::recorded_job);
        let weights = super::lora::merged(source, &absolute, job.as_mut())?;
        let mut files = assets::of_checkpoint(&absolute).map_err(about(&path))?;
        let recorded = job.as_ref().and_then(|job| job.model.hf_assets_path.as_deref());
        if files.is_empty()
            && let Some(folder) = recorded.map(Path::new)
        {
            files = assets::read(folder).map_err(about(folder))?;
        }
        Ok(Self { path, weights, job, files })
    }

    /// A Hugging Face model, a LitGPT model, or an adapter with its base model.
    fn of_folder(path: PathBuf) -> Result<Self, Error> {
        let stored = weights::open(&path).map_err(about(&path))?;
        let mut files = assets::read(&path).map_err(about(&path))?;
        let mut names = names(&shape(&NO_FLAGS, &mut files, &path)?, &NO_FLAGS)?;
        keep_head(&*stored, &mut names, &mut files).map_err(about(&path))?;
        // The import borrows the files, which stay open until the command ends.
        let weights = Box::new(names.import(Box::leak(stored))?);
        Ok(Self { path, weights, job: None, files })
    }

    /// The tokenizer's files, and a `config.json` if that format can describe the model.
    pub(super) fn portable_assets(&self, dtype: Option<ExportDtype>) -> Assets {
        let mut files = self.files.clone();
        if self.describe(dtype, &mut files).is_err() {
            files.remove(CONFIG_FILE);
        }
        files
    }

    /// The mapping of the model's tensor names, even if transformers lacks its architecture.
    pub(super) fn names(&self, given: &HfModel) -> Result<Names, Error> {
        if let Some(model) = self.job.as_ref().and_then(|job| job.description().ok()) {
            return names(&model.shape, given);
        }
        let mut files = with_given_assets(self.files.clone(), given)?;
        names(&shape(given, &mut files, &self.path)?, given)
    }

    /// Makes `files` describe the job's model, if there is a job with a built-in one.
    fn describe(
        &self,
        dtype: Option<ExportDtype>,
        files: &mut Assets,
    ) -> Result<Option<Shape>, Error> {
        let described = self.job.as_ref().and_then(|job| Some((job, job.description().ok()?)));
        let Some((job, model)) = described else { return Ok(None) };
        config_json::check_exportable(&model).map_err(about(&self.path))?;
        update_files(job, &model, dtype, files);
        add_prompt_format(job, files);
        Ok(Some(model.shape))
    }

    /// Calls `write` with the tensors and the files of a Hugging Face model.
    fn export(
        &self,
        given: &HfModel,
        export_dtype: Option<ExportDtype>,
        inexact: Inexact,
        write: impl FnOnce(&dyn Source, Assets) -> Result<Report, Error>,
    ) -> Result<Report, Error> {
        let mut files = with_given_assets(self.files.clone(), given)?;
        let shape = match self.describe(export_dtype, &mut files)? {
            Some(shape) => shape,
            None => shape(given, &mut files, &self.path)?,
        };
        if let (None, Some(dtype), Some(file)) =
            (&self.job, export_dtype, files.get_mut(CONFIG_FILE))
        {
            let mut config = hub::parse(file).map_err(about(&self.path))?;
            config_json::set_dtype(&mut config, &dtype.text());
            *file = hub::pretty(&config);
        }
        let names = names(&shape, given)?;
        let stored = Selected { source: &*self.weights, keep: &is_model_key };
        let model: &dyn Source = match torchtitan::is_fused(&stored) {
            true => &torchtitan::split(&stored, &names).map_err(about(&self.path))?,
            false => &stored,
        };
        if let Some(why) = weights::lost_bias_warning(names.family)
            && has_expert_bias(model)?
        {
            inexact.report(
                &self.path,
                &why,
                "to export it nevertheless, add --drop-expert-bias",
            )?;
        }
        with_hf_names(&names, model, export_dtype, |weights| write(weights, files))
    }
}

/// Whether training has moved a load-balancing bias. Under LoRA, they stay at zero.
fn has_expert_bias(model: &dyn Source) -> Result<bool, Error> {
    for bias in model.tensors().iter().filter(|it| Moe::is_balance_bias(&it.fqn)) {
        let mut bytes = vec![0; bias.bytes() as usize];
        model.read(bias, &dcp::Region::whole(&bias.shape), &mut bytes)?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Unties an output head that differs from the embedding, as transformers does when it loads one.
fn keep_head(stored: &dyn Source, names: &mut Names, files: &mut Assets) -> anyhow::Result<()> {
    if names.tied && left_out::other_head(stored)?.is_some() {
        names.tied = false;
        if let Some(file) = files.get_mut(CONFIG_FILE) {
            let mut config = hub::parse(file)?;
            config["tie_word_embeddings"] = false.into();
            *file = hub::pretty(&config);
        }
    }
    Ok(())
}

/// Whether `path` is one of our checkpoints, even if its files look like a Hugging Face model's.
fn has_torchtitan_names(path: &Path) -> bool {
    let is_ours = |fqn: &str| {
        fqn.ends_with("tok_embeddings.weight")
            || fqn.starts_with("layers.") && fqn.contains(".lora_A.")
    };
    dcp::Checkpoint::open(path).is_ok_and(|it| it.tensors().any(|tensor| is_ours(tensor.fqn)))
}

/// Calls `write` with `model` under transformers' names, without tensors that transformers lacks.
pub(super) fn with_hf_names<T>(
    names: &Names,
    model: &dyn Source,
    export_dtype: Option<ExportDtype>,
    write: impl FnOnce(&dyn Source) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut kept = Views::of(model);
    let format_lacks_bias = weights::lost_bias_warning(names.family).is_some();
    if format_lacks_bias {
        kept.retain(|fqn| !Moe::is_balance_bias(fqn));
    }
    let renamed = names.export(&kept)?;
    let cast = cast(&renamed, export_dtype.map(dtype)).except(weights::keeps_its_dtype);
    write(&cast)
}

pub(super) fn to_hf(
    args: &ToHfArgs,
    inexact: Inexact,
    progress: Progress<'_>,
) -> Result<Report, Error> {
    if let Some(report) = super::script::to_hf(args, progress)? {
        return Ok(report);
    }
    Model::open(&args.source)?.export(&args.model, args.export_dtype, inexact, |weights, files| {
        let files = with_last(files, CONFIG_FILE);
        Ok(to_safetensors_folder(weights, &args.target, args.max_shard_size, &files, progress)?)
    })
}

/// Arguments of `elastic ckpt to-litgpt`.
#[derive(Debug, clap::Args)]
pub(in crate::command) struct ToLitgptArgs {
    /// A checkpoint, or a folder of checkpoints to take the latest from.
    pub(super) source: PathBuf,
    /// The new folder.
    pub(super) target: PathBuf,
    /// Folder with the model's config.json and tokenizer; a checkpoint in its job's folder needs
    /// none.
    #[arg(long, alias = "hf_assets_path", value_name = "DIR")]
    pub(super) hf_assets_path: Option<PathBuf>,
    /// Cast floating-point tensors to this dtype.
    #[arg(long, alias = "export_dtype", value_name = "TYPE", value_parser = super::args::dtypes())]
    pub(super) export_dtype: Option<ExportDtype>,
    /// Leave out an expert bias that the format lacks. The export may then choose other experts.
    #[arg(long, alias = "drop_expert_bias")]
    pub(super) drop_expert_bias: bool,
}

pub(super) fn to_litgpt(args: &ToLitgptArgs, progress: Progress<'_>) -> Result<Report, Error> {
    let model = Model::open(&args.source)?;
    let given = HfModel { hf_assets_path: args.hf_assets_path.clone(), ..NO_FLAGS };
    let inexact = Inexact::allowed_if(args.drop_expert_bias);
    let exported = model.export(&given, args.export_dtype, inexact, |weights, mut files| {
        let config = hub::parse(files.get(CONFIG_FILE).ok_or(Error::Model)?);
        let yaml = config.and_then(|config| {
            let context = config["max_position_embeddings"].as_u64().unwrap_or(4096) as usize;
            let model = layouts::model::hugging_face::read(&config).map_err(anyhow::Error::msg)?;
            config_json::litgpt_config(&model, context)
        });
        files.insert(litgpt::CONFIG_FILE.into(), yaml.map_err(about(&model.path))?.into_bytes());
        if let Some(Err(note)) = model.job.as_ref().map(|job| add_litgpt_style(job, &mut files)) {
            console::err(&format!("elastic: note: {}", describe(note)));
        }
        let (weights, files) =
            (convert::litgpt::to_litgpt(weights)?, with_last(files, CONFIG_FILE));
        Ok(convert::to_torch_folder(
            &weights,
            &args.target,
            litgpt::WEIGHTS_FILE,
            &files,
            progress,
        )?)
    });
    exported.map_err(|error| match error {
        Error::Model => about(&model.path)(anyhow!(
            "the model architecture is unknown: pass --hf-assets-path DIR with its {CONFIG_FILE}"
        )),
        error => error,
    })
}

pub(super) fn from_hf(args: &FromHfArgs, progress: Progress<'_>) -> Result<Report, Error> {
    let failed = about(&args.source);
    let (name, source) = (args.source.to_string_lossy(), &args.source);
    let is_direct = dcp::storage::is_url(source) || source.is_file();
    let local = hub::model_behind(&name).ok().flatten().filter(|_| !dcp::storage::is_url(source));
    if local.is_none() && !is_direct && has_torchtitan_names(&newest(source)?) {
        return Err(failed(anyhow!("it has torchtitan's tensor names, and needs no conversion")));
    }
    let locate = |files| match &local {
        Some(folder) => Ok(folder.clone()),
        None if is_direct => Ok(source.clone()),
        None => hub::locate(&name, None, files).map_err(&failed),
    };
    // An unsupported model is refused before its weights are downloaded.
    let folder = locate(Files::Assets)?;
    if litgpt::is_model(&folder) {
        litgpt::read(&folder).map_err(&failed)?;
    }
    let files = assets::read(&folder).map_err(&failed)?;
    let mut files = with_given_assets(files, &args.model)?;
    let mut names = names(&shape(&args.model, &mut files, &args.source)?, &args.model)?;
    // torchtitan's Llama cannot tie weights, and needs both matrices.
    names.tied &= names.family.name != "llama3";
    let source = weights::open(&locate(Files::All)?).map_err(&failed)?;
    keep_head(&*source, &mut names, &mut files).map_err(&failed)?;
    let renamed = names.import(&*source)?;
    let cast = cast(&renamed, args.export_dtype.map(dtype)).except(Moe::is_balance_bias);
    Ok(to_dcp_with(&cast, &args.target, args.ranks, &Vec::from_iter(files), progress)?)
}

fn with_given_assets(files: Assets, model: &HfModel) -> Result<Assets, Error> {
    let Some(given) = &model.hf_assets_path else { return Ok(files) };
    let folder = hub::assets_folder(&given.to_string_lossy()).map_err(about(given))?;
    Ok(assets::overlay(files, assets::read(&folder).map_err(about(given))?))
}

pub(super) fn add_prompt_format(job: &Config, files: &mut Assets) {
    if let Err(note) = chat::add_prompt_format(job, files) {
        console::err(&format!("elastic: note: {}", describe(note)));
    }
}

/// Makes `config.json` describe the job's model, and adds the dataset's tokenizer if there is none.
fn update_files(job: &Config, model: &Pretrained, dtype: Option<ExportDtype>, files: &mut Assets) {
    let tokenizer = Tokenizer::of_dataset(Path::new(&job.training.dataset_path)).ok().flatten();
    match &tokenizer {
        _ if assets::has_tokenizer(files) => {}
        Some(tokenizer) => files.extend(hub::tokenizer_files(tokenizer)),
        None => console::err(&format!(
            "elastic: note: the export has no tokenizer, because none was found in {}: name one \
             with --hf-assets-path",
            job.training.dataset_path
        )),
    }
    let dtype = dtype.unwrap_or(ExportDtype::Float32).text();
    let stated = job.model.context_length;
    let context = job.training.seq_len.max(stated.unwrap_or(0)) as usize;
    if let Some(mut config) = files.get(SPECIAL_FILE).and_then(|file| hub::parse(file).ok())
        && config["model_max_length"].as_u64().is_some_and(|length| length < context as u64)
    {
        config["model_max_length"] = context.into();
        files.insert(SPECIAL_FILE.into(), hub::pretty(&config));
    }
    let config = files
        .get(CONFIG_FILE)
        .and_then(|source| {
            config_json::updated_config(source, model, (context, stated.is_some()), &dtype)
        })
        .unwrap_or_else(|| hub::new_config(model, context, &dtype, tokenizer.as_ref()));
    files.insert(CONFIG_FILE.into(), config);
}

/// The architecture, head count and weight tying of a checkpoint without a job. Renaming tensors
/// needs no more, so it also works for models that cannot be trained here.
fn shape(model: &HfModel, files: &mut Assets, source: &Path) -> Result<Shape, Error> {
    if let Some(bytes) = files.get_mut(CONFIG_FILE) {
        let file = model.hf_assets_path.as_deref().unwrap_or(source).join(CONFIG_FILE);
        hub::import_config(bytes).map_err(about(&file))?;
        let config = hub::parse(bytes).map_err(about(&file))?;
        let name = hub::name(&config).map_err(anyhow::Error::msg).map_err(about(&file))?.into();
        let heads = ["num_attention_heads", "n_head"].iter().find_map(|key| config[key].as_u64());
        let Some(heads) = heads else {
            let model = layouts::model::hugging_face::read(&config).map_err(anyhow::Error::msg);
            return Ok(model.map_err(about(&file))?.shape);
        };
        let enable_weight_tying = layouts::model::hugging_face::tying::is_tied(&config);
        return Ok(Shape {
            name,
            n_heads: heads as usize,
            enable_weight_tying,
            ..Shape::default()
        });
    }
    let name = model.model_name.as_deref().unwrap_or("llama3");
    match (&model.model_flavor, model.heads) {
        (Some(flavor), _) => layouts::model::find(name, flavor).map_err(Error::Shape),
        (None, Some(_)) if name == "llama3" => Ok(Shape::default()),
        _ => Err(Error::Model),
    }
}

fn names(shape: &Shape, model: &HfModel) -> Result<Names, Error> {
    let family = Family::named(&shape.name).map_err(Error::Shape)?;
    let heads = model.heads.unwrap_or(shape.n_heads as u64);
    Ok(Names { family, heads, tied: shape.enable_weight_tying })
}

pub(super) fn about(path: &Path) -> impl Fn(anyhow::Error) -> Error {
    |detail| Error::Config { path: path.to_owned(), detail }
}
