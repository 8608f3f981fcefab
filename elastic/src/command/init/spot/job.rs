//! Collects what a job of `elastic init --spot` needs on its nodes: arguments, files and URLs.

use std::{
    collections::BTreeSet,
    path::{Component, Path},
};

use anyhow::{Context, Result, bail, ensure};
use common::error::describe;
use config::{Config, Resolved};
use hub::Files;

use super::{Launcher, SpotArgs};

pub(super) struct Job {
    pub(super) config: Config,
    /// Whether a script trains. That includes the fine-tune of a model that the engine lacks.
    pub(super) is_script: bool,
    /// `aws` or `gcp`, as SkyPilot and `elastic.preemption_notice` name them.
    pub(super) cloud: &'static str,
    /// The arguments of `elastic run`, from the job file or script on. `run.sh` adds the device.
    pub(super) arguments: Vec<String>,
    /// Paths below the current folder, each starting with `./`.
    pub(super) files: BTreeSet<String>,
    /// The inputs in buckets.
    pub(super) urls: BTreeSet<String>,
}

impl Job {
    pub(super) fn load(args: &SpotArgs) -> Result<Self> {
        let file = args.job.as_deref().unwrap_or_default();
        let config = read(file, &args.overrides)?;
        let folder = &config.checkpoint.folder;
        let cloud = match folder.split_once("://") {
            Some(("s3", _)) => "aws",
            Some(("gs", _)) if args.spot == Some(Launcher::Skypilot) => "gcp",
            _ => bail!(
                "checkpoint.folder = {folder:?}, but a fleet needs a bucket: add \
                     --checkpoint.folder s3://BUCKET/RUN. SkyPilot also takes gs://"
            ),
        };
        check_url("checkpoint.folder", folder)?;
        if !config.checkpoint.enable {
            bail!("checkpoint.enable = false, but a spot fleet needs checkpoints");
        }
        if args.overrides.iter().any(|word| word.starts_with("--job.dump")) {
            bail!("remove --job.dump_folder: each node of a fleet has its own");
        }
        let keys = &config.elastic;
        if keys.max_nodes == Config::default().elastic.max_nodes {
            bail!("the fleet needs a largest size: add --elastic.max_nodes N");
        }
        if keys.nproc_per_node == 1 {
            eprintln!("elastic: note: each node uses one GPU; set elastic.nproc_per_node for more");
        }
        if config.metrics.enable_tensorboard || config.profiling.enable_profiling {
            eprintln!("elastic: warning: TensorBoard files and traces are lost with their nodes");
        }
        let mut arguments = vec![file.to_owned()];
        arguments.extend(without(&args.overrides, "--elastic.device"));
        match &keys.preemption_notice {
            None => arguments.push(format!("--elastic.preemption_notice={cloud}")),
            Some(source) if source == cloud => {}
            Some(source) => bail!(
                "elastic.preemption_notice = {source:?}, but the fleet is on {cloud}: remove it"
            ),
        }
        let mut job = Self {
            is_script: config.is_script(),
            config,
            cloud,
            arguments,
            files: BTreeSet::new(),
            urls: BTreeSet::new(),
        };
        job.add("--job", file)?;
        args.include.iter().try_for_each(|path| job.add("--include", path))?;
        job.add_inputs()?;
        // If the engine cannot read the model's architecture, a script fine-tunes it instead.
        if job.config.sft.enable
            && let Some(name) = &job.config.model.pretrained
            && let Ok(model) =
                hub::locate(name, job.config.model.revision.as_deref(), Files::Assets)
            && model.join(hub::CONFIG_FILE).exists()
            && let Err(error) = hub::read(&model)
        {
            job.is_script = true;
            ensure!(
                job.files.contains("./requirements.txt"),
                "{}. To train it without the built-in engine, the nodes need a \
                     requirements.txt with transformers, peft and, for QLoRA, bitsandbytes",
                describe(error)
            );
        }
        Ok(job)
    }

    fn add_inputs(&mut self) -> Result<()> {
        let config = self.config.clone();
        if Path::new("requirements.txt").exists() {
            self.add("the file", "requirements.txt")?;
            let local = ["-r", "-c", "-e .", "--requirement", "--constraint", "--editable .", "."];
            for line in std::fs::read_to_string("requirements.txt").unwrap_or_default().lines() {
                if local.iter().any(|start| line.trim_start().starts_with(start)) {
                    eprintln!("elastic: note: {line:?} in requirements.txt needs an --include");
                }
            }
        }
        if let Some(script) = &config.job.script {
            eprintln!(
                "elastic: note: name the script's data and modules with --include, and its \
                 packages in requirements.txt"
            );
            return self.add("job.script", script);
        }
        let mixture = datasets::mixture::parse(Path::new(&config.training.dataset_path));
        for (_, path) in mixture.context("training.dataset_path")? {
            self.add("training.dataset_path", &path.to_string_lossy())?;
        }
        // Any other model is on the hub.
        let model =
            config.model.pretrained.filter(|name| name.contains("://") || Path::new(name).exists());
        let inputs = [
            ("model.pretrained", model),
            ("model.hf_assets_path", config.model.hf_assets_path),
            ("sft.chat_template", config.sft.chat_template),
            ("checkpoint.initial_load_path", config.checkpoint.initial_load_path),
        ];
        for (key, path) in inputs {
            let Some(path) = path else { continue };
            // In a bucket, `RUN/step-N` is only a name in the ledger of RUN.
            match path.rsplit_once("/step-") {
                Some((run, _)) if run.contains("://") => self.add(key, run)?,
                _ => self.add(key, &path)?,
            }
        }
        Ok(())
    }

    fn add(&mut self, key: &str, path: &str) -> Result<()> {
        if path.starts_with("hf://") {
            return Ok(());
        }
        if path.contains("://") {
            check_url(key, path)?;
            self.urls.insert(path.trim_end_matches('/').into());
            return Ok(());
        }
        let mut parts = Path::new(path).components();
        if parts.any(|part| matches!(part, Component::RootDir | Component::ParentDir)) {
            bail!(
                "{key} {path:?} would not exist on the nodes: give a relative path below the \
                 current folder. A symbolic link will do"
            );
        }
        std::fs::metadata(path)
            .with_context(|| format!("cannot copy {key} {path:?} to the nodes"))?;
        self.files.insert(format!("./{}", path.trim_start_matches("./")));
        Ok(())
    }
}

/// The `words` without a `flag` and its value.
pub(super) fn without(words: &[String], flag: &str) -> Vec<String> {
    let options = words.chunk_by(|_, next| !next.starts_with("--"));
    options.filter(|it| it[0].split('=').next() != Some(flag)).flatten().cloned().collect()
}

/// The keys as the user wrote them, before a hub model is replaced by this machine's cache.
fn read(file: &str, overrides: &[String]) -> Result<Config> {
    let path = Path::new(file);
    let config = if file.ends_with(".py") {
        Resolved::unchecked(None, &[&[format!("--job.script={file}")], overrides].concat())
    } else {
        Resolved::unchecked_file(path)?; // Reports the file's errors, which `unchecked` drops.
        Resolved::unchecked(Some(path), overrides)
    };
    match config {
        Some(config) => Ok(config),
        // A full load gives the error that names the invalid argument.
        None => Ok(Config::load(Some(path), overrides)?),
    }
}

/// IAM, CloudFormation and SkyPilot would read these characters as wildcards or variables.
fn check_url(key: &str, url: &str) -> Result<()> {
    let is_special = |c: char| !c.is_ascii() || c.is_control() || "*?${}%#\\".contains(c);
    match url.chars().find(|c| is_special(*c)) {
        Some(c) => bail!("{key} {url:?}: a fleet's URLs cannot contain {c:?}"),
        None => Ok(()),
    }
}
