//! Collects what a job of `elastic init --spot` needs on its nodes: arguments, files and URLs.

use std::{
    collections::BTreeSet,
    path::{Component, Path},
};

use anyhow::{Context, Result, bail, ensure};
use prepare::examples::Linked;
use settings::{Config, Keys};
use startup::{Resolved, import};

use super::{Launcher, SpotArgs};
use crate::command::{init::REQUIREMENTS, plan::InstanceType, run::start::dataset};

#[derive(Default)]
pub(super) struct Job {
    pub(super) config: Config,
    /// `aws` or `gcp`, as SkyPilot and `elastic.preemption_notice` name them.
    pub(super) cloud: &'static str,
    /// The job file or script, as given.
    pub(super) file: String,
    /// The keys of the command line, which name this machine's paths.
    keys: Vec<String>,
    /// The arguments of `elastic run`, from the job file or script on. `run.sh` adds the device.
    pub(super) arguments: Vec<String>,
    /// Paths below the current folder, each starting with `./`.
    pub(super) files: BTreeSet<String>,
    /// Absolute paths elsewhere. Nodes have them below their working folder.
    pub(super) outside: BTreeSet<String>,
    /// The inputs in buckets.
    pub(super) urls: BTreeSet<String>,
    /// The models and datasets on the hub.
    pub(super) on_hub: Vec<String>,
    /// The `requirements.txt` of the current folder, or else the job's: its path here and on nodes.
    pub(super) requirements: Option<[String; 2]>,
    /// What the package's script needs, if the engine lacks the model.
    pub(super) packages: Vec<&'static str>,
    /// The lines of `run.sh` that install what the model's GPU kernels need on this machine.
    pub(super) kernels: &'static str,
    /// The versions that nodes install, as constraints for pip.
    pub(super) pins: String,
    /// An AWS fleet ends after so many.
    pub(super) max_node_hours: f64,
}

impl Job {
    pub(super) fn load(args: &SpotArgs) -> Result<Self> {
        let file = args.job.clone().unwrap_or_default();
        let keys = args.keys();
        let config = read(&file, &keys)?;
        check_no_secret(&config)?;
        let cloud = check(args, &config, Keys(&keys))?;
        let mut keys = Keys(&keys).filter(|key| key != "elastic.device");
        if config.elastic.preemption_notice.is_none() {
            keys.push(format!("--elastic.preemption_notice={cloud}"));
        }
        let arguments = [std::slice::from_ref(&file), &keys].concat();
        let mut job = Self { config, cloud, file, keys, arguments, ..Self::default() };
        job.arguments[0] = job.relocate("--job", &job.file.clone())?;
        // Whatever reads these has their paths, so they cannot move.
        for path in &args.include {
            ensure!(
                job.relocate("--include", path)? == *path,
                "--include {path:?} would not exist on the nodes: give a relative path below the \
                 current folder. A symbolic link will do"
            );
        }
        job.add_inputs()?;
        Ok(job)
    }

    /// Whether a script trains, the user's or the package's, instead of the engine.
    pub(super) fn runs_python(&self) -> bool {
        self.config.is_script() || !self.packages.is_empty()
    }

    /// The file and keys for a plan. That runs a script here, where there may be no GPU.
    pub(super) fn on_this_machine(&self) -> (&str, Vec<String>) {
        (&self.file, [&self.keys[..], &["--elastic.device=auto".into()]].concat())
    }

    /// A torchtitan file has other defaults, which only `--job.config_file` applies.
    pub(super) fn torchtitan_advice(&self) -> Option<String> {
        let text = std::fs::read_to_string(&self.file).ok()?;
        let advice =
            format!("\nIf it is a file of torchtitan, {}", import::torchtitan_advice(&self.file));
        text.contains("data_parallel_shard_degree").then_some(advice)
    }

    /// Takes over what only the fully loaded job tells.
    pub(super) fn follow_plan(&mut self, planned: &Config, machine: Option<InstanceType>) {
        let workers = planned.elastic.nproc_per_node;
        let leaves_gpus = planned.uses_gpus() && machine.is_some_and(|it| it.gpus > workers);
        if workers != self.config.elastic.nproc_per_node || leaves_gpus {
            self.set("elastic.nproc_per_node", &workers.to_string());
        }
        // Only the first node of a fleet has the weights, so the others could not derive these.
        if let Some(rows) = &planned.lora.trainable_token_indices
            && self.config.lora.trainable_token_indices.is_none()
        {
            self.set("lora.trainable_token_indices", rows);
        }
        if planned.is_trainer_script() {
            self.packages = vec!["transformers", "accelerate"];
            self.packages.extend(self.config.uses_lora().then_some("peft"));
            let is_quantized = planned.trainer_argument("quantize").is_some_and(|it| it != "none");
            self.packages.extend(is_quantized.then_some("bitsandbytes"));
            let is_on = |name| planned.trainer_argument(name).is_some_and(|it| it == "true");
            self.packages.extend((is_on("dpo") || is_on("images")).then_some("trl"));
            self.packages.extend(["pillow", "torchvision"].iter().filter(|_| is_on("images")));
        }
    }

    /// Has the nodes get the image files that the records of the `planned` job name.
    pub(super) fn add_images(&mut self, planned: &Config) -> Result<()> {
        let Some(linked) = Linked::read(planned.training.dataset_path.as_ref()) else {
            return Ok(());
        };
        if let Some(path) = linked.absolute {
            bail!(
                "a record names the image {} by its absolute path, which the nodes lack: give paths \
                 relative to the record's file",
                path.display()
            );
        }
        linked
            .paths
            .iter()
            .try_for_each(|path| self.relocate("the images", &path.to_string_lossy()).map(drop))
    }

    /// Replaces a key in the nodes' arguments.
    fn set(&mut self, key: &str, value: &str) {
        let others = Keys(&self.arguments.split_off(1)).filter(|other| other != key);
        self.arguments.extend(others.into_iter().chain([format!("--{key}={value}")]));
    }

    fn add_inputs(&mut self) -> Result<()> {
        let config = self.config.clone();
        let candidates = [REQUIREMENTS.into(), Path::new(&self.file).with_file_name(REQUIREMENTS)];
        if let Some(path) = candidates.iter().find(|path| path.exists()) {
            let path = path.display().to_string();
            self.requirements = Some([path.clone(), self.relocate("the file", &path)?]);
        }
        if config.is_script() {
            let script = config.job.script.filter(|script| *script != self.file);
            return self.add("job.script", script);
        }
        let key = "training.dataset_path";
        let given = datasets::mixture::parse(config.training.dataset_path.as_ref()).context(key)?;
        let mut moved = given.clone();
        for (_, path) in &mut moved {
            *path = self.relocate(key, &path.to_string_lossy())?.into();
        }
        if moved != given {
            self.set(key, &dataset::joined(&moved));
        }
        match config.model.pretrained {
            Some(name) if !name.contains("://") && !hub::expand_home(&name).exists() => {
                self.on_hub.push(name);
            }
            Some(name) => {
                let path = hub::expand_home(&name).display().to_string();
                self.add("model.pretrained", Some(path))?;
            }
            // Otherwise the model replaces it. `--print-config` writes this machine's cache there.
            None => match config.model.hf_assets_path {
                Some(name) if hub::is_bare_name(&name) => self.on_hub.push(name),
                path => self.add(
                    "model.hf_assets_path",
                    path.map(|it| startup::assets_folder(&it).into()),
                )?,
            },
        }
        self.add("sft.chat_template", config.sft.chat_template)?;
        self.add("checkpoint.initial_load_path", config.checkpoint.initial_load_path)
    }

    /// Gives the nodes the input that `key` names, and points the key at their copy.
    fn add(&mut self, key: &str, path: Option<String>) -> Result<()> {
        let Some(path) = path else { return Ok(()) };
        match path.rsplit_once("/step-") {
            // In a bucket, `RUN/step-N` is only a name in the ledger of RUN.
            Some((run, _)) if run.contains("://") => drop(self.relocate(key, run)?),
            _ => match self.relocate(key, &path)? {
                moved if moved != path => self.set(key, &moved),
                _ => {}
            },
        }
        Ok(())
    }

    /// Gives the nodes an input. Returns the path at which they have it.
    fn relocate(&mut self, key: &str, path: &str) -> Result<String> {
        if path.starts_with("hf://") {
            self.on_hub.push(path.into());
            return Ok(path.into());
        }
        if path.contains("://") {
            check_url(key, path)?;
            self.urls.insert(path.trim_end_matches('/').into());
            return Ok(path.into());
        }
        let failed = || format!("cannot copy {key} {path:?} to the nodes");
        std::fs::metadata(path).with_context(failed)?;
        let given = Path::new(path);
        if !given.components().any(|it| matches!(it, Component::RootDir | Component::ParentDir)) {
            self.files.insert(format!("./{}", path.trim_start_matches("./")));
            return Ok(path.into());
        }
        // A link keeps its own name, which may tell a file's format or split.
        let real = match given.parent().zip(given.file_name()) {
            Some((folder, name)) => folder.canonicalize().map(|it| it.join(name)),
            None => given.canonicalize(),
        };
        let real = real.with_context(failed)?;
        if let Ok(below) = real.strip_prefix(Path::new(".").canonicalize().with_context(failed)?) {
            let moved = format!("./{}", below.display());
            self.files.insert(moved.clone());
            return Ok(moved);
        }
        self.outside.insert(real.display().to_string());
        Ok(format!(".{}", real.display()))
    }
}

/// Lists all keys with which no fleet can work. Otherwise, it returns the cloud of the bucket.
fn check(args: &SpotArgs, config: &Config, given: Keys) -> Result<&'static str> {
    let mut problems = Vec::new();
    let folder = &config.checkpoint.folder;
    let is_gcp = folder.starts_with("gs://") && args.spot == Some(Launcher::Skypilot);
    let cloud = if is_gcp { "gcp" } else { "aws" };
    if is_gcp || folder.starts_with("s3://") {
        check_url("checkpoint.folder", folder)?;
    } else {
        problems.push(format!(
            "checkpoint.folder = {folder:?}, but a fleet needs a bucket: add --checkpoint.folder \
             s3://BUCKET/RUN. SkyPilot also takes gs://"
        ));
    }
    if !config.checkpoint.enable {
        problems.push("checkpoint.enable = false, but a spot fleet needs checkpoints".into());
    }
    if given.get("job.dump_folder").is_some() {
        problems.push("remove --job.dump_folder: each node of a fleet has its own".into());
    }
    if config.elastic.max_nodes == Config::default().elastic.max_nodes {
        problems.push("the fleet needs a largest size: add --nodes MIN:MAX".into());
    }
    if let Some(source) = config.elastic.preemption_notice.as_ref().filter(|it| *it != cloud) {
        problems.push(format!(
            "elastic.preemption_notice = {source:?}, but the fleet is on {cloud}: remove it"
        ));
    }
    if !problems.is_empty() {
        bail!("{}", problems.join("\n"));
    }
    Ok(cloud)
}

/// The fleet's bucket keeps `run.sh` and the job file.
fn check_no_secret(config: &Config) -> Result<()> {
    let lines = [Some(&config.job.script_args), config.checkpoint.command.as_ref()];
    match lines.into_iter().flatten().find_map(|line| common::secrets::mask_line(line)) {
        Some(masked) => bail!(
            "the fleet's bucket would keep the secret in `{masked}`: read it from an environment \
             variable, and name that with --secret. For the Hugging Face hub, leave the argument \
             out, and add --secret HF_TOKEN"
        ),
        None => Ok(()),
    }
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
        None => Ok(startup::load(Some(path), overrides)?),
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
