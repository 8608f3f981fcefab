//! What is trained: a model that is known here, or one that only the worker program knows.
//! The program is asked once at start, and what it says becomes a part of the configuration:
//! all nodes have to have the same.

use std::{
    path::Path,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use layouts::model::{self, Family, Footprint, NAMES, PRETRAINED, RopeScaling, Shape};

use super::{Config, Context};

/// Longest time for the worker program to answer a query.
const PATIENCE: Duration = Duration::from_secs(60);

impl Config {
    /// The model's shape, where it is known here.
    ///
    /// # Errors
    /// One line that names what is unknown or does not go together.
    pub fn shape(&self) -> Result<Shape> {
        let name = &self.model.name.0;
        if let Some(script) = &self.job.script {
            bail!("this needs a built-in model, but {script} defines its own");
        }
        if name == "flux" {
            bail!(
                "model.name = \"flux\": diffusion models are not built in: train one with \
                 its own Python script, by `elastic run train.py`"
            );
        }
        if self.is_foreign() {
            bail!(
                "model.name = {name:?}: the built-in models are {}; for a custom model, set \
                 elastic.worker_bin to the program that implements it, or call elastic.fit in a \
                 Python script, like the train.py of `elastic init`",
                Family::names().join(", ")
            );
        }
        self.sized(model::find(name, &self.model.flavor.0).map_err(|error| match error {
            model::Error::Flavor { .. } => anyhow!(
                "{error}; for any other, take one of these, and set model.dim, n_layers, n_heads, \
                 n_kv_heads and hidden_dim, as examples/pretrain-1b-spot.toml does for 1B"
            ),
            error => error.into(),
        })?)
    }

    /// A flavor's shape, apart from what is said beside it.
    ///
    /// # Errors
    /// One line that names a key without a meaning for the model.
    pub fn sized(&self, mut shape: Shape) -> Result<Shape> {
        let keys = &self.model;
        let refuse = |key: &str, why: &str| Err(anyhow!("model.{key}: {} {why}", keys.name.0));
        if shape.rope_theta.is_none() {
            let rotary = "does not use RoPE; leave it unset";
            if keys.rope_theta.is_some() {
                return refuse("rope_theta", rotary);
            }
            if keys.rope_scaling_factor.is_some() {
                return refuse("rope_scaling_factor", rotary);
            }
        }
        if shape.max_seq_len.is_none() && keys.max_seq_len.is_some() {
            return refuse(
                "max_seq_len",
                "has no learned position embedding; set training.seq_len instead",
            );
        }
        let set =
            |size: &mut usize, key: Option<u32>| *size = key.map_or(*size, |key| key as usize);
        set(&mut shape.dim, keys.dim);
        set(&mut shape.n_layers, keys.n_layers);
        set(&mut shape.n_heads, keys.n_heads);
        set(&mut shape.n_kv_heads, keys.n_kv_heads);
        set(&mut shape.vocab_size, keys.vocab_size);
        let size = |key: Option<u32>| key.map(|key| key as usize);
        shape.head_dim = size(keys.head_dim).or(shape.head_dim);
        shape.hidden_dim = size(keys.hidden_dim).or(shape.hidden_dim);
        shape.max_seq_len = size(keys.max_seq_len).or(shape.max_seq_len);
        shape.norm_eps = keys.norm_eps.unwrap_or(shape.norm_eps);
        shape.rope_theta = keys.rope_theta.or(shape.rope_theta);
        shape.enable_weight_tying = keys.enable_weight_tying.unwrap_or(shape.enable_weight_tying);
        if let Some(factor) = keys.rope_scaling_factor {
            let scaling = shape.rope_scaling.unwrap_or(model::LLAMA_3_1);
            shape.rope_scaling = (factor > 1.0).then_some(RopeScaling { factor, ..scaling });
        }
        let (low, high) = (keys.rope_low_freq_factor, keys.rope_high_freq_factor);
        let original = size(keys.rope_original_seq_len);
        if let Some(scaling) = &mut shape.rope_scaling {
            scaling.low_freq_factor = low.unwrap_or(scaling.low_freq_factor);
            scaling.high_freq_factor = high.unwrap_or(scaling.high_freq_factor);
            scaling.original_context = original.unwrap_or(scaling.original_context);
        } else if keys.rope_scaling_factor.is_none()
            && (low.or(high).is_some() || original.is_some())
        {
            return refuse("rope_scaling_factor", "needs it for the other RoPE scaling settings");
        }
        Ok(shape)
    }

    /// What a mesh has to know of the model.
    ///
    /// # Errors
    /// As [`Self::shape`].
    pub fn footprint(&self) -> Result<Footprint> {
        if let Some(text) = self.model.footprint.as_ref().filter(|_| self.is_foreign()) {
            return serde_json::from_str(text).context("model.footprint");
        }
        Ok(Footprint::of(&self.outline()?))
    }

    /// Whether only a worker program knows the model.
    pub fn is_foreign(&self) -> bool {
        let name = self.model.name.0.as_str();
        Family::named(name).is_err() || self.model.footprint.is_some() && !NAMES.contains(&name)
    }

    /// The worker program, if it may define the model.
    pub(super) fn custom_worker(&self) -> Option<&String> {
        let is_ours = NAMES.contains(&self.model.name.0.as_str())
            || self.model.flavor.0 == PRETRAINED && !self.is_foreign();
        self.elastic.worker_bin.as_ref().filter(|_| !is_ours)
    }

    /// Asks the worker program, if it is to be asked: `PROGRAM describe CONFIG` prints a
    /// [`Footprint`] as JSON.
    pub(super) fn ask_worker(&mut self, context: Context) -> Result<()> {
        let Some(program) = self.custom_worker().cloned() else {
            return Ok(());
        };
        let name = &self.model.name.0;
        let failed = || format!("{program} does not describe model.name = {name:?}");
        let json = serde_json::to_string(self).with_context(failed)?;
        let [footprint, _] =
            query(Path::new(&program), &["describe", &json]).with_context(failed)?;
        // A worker describes a model without its extensions.
        let ours = self.shape().ok().and_then(|shape| Some(Footprint::of(&shape.outline().ok()?)));
        let is_built_in = !self.is_foreign() && serde_json::from_str(&footprint).ok() == ours;
        // A job may have used the name for a custom model before it was built in.
        if is_built_in
            && crate::Start::read(self, context.fresh).own_job().is_none_or(|job| !job.is_foreign())
        {
            return Ok(());
        }
        self.model.footprint = Some(footprint);
        self.footprint().map(drop).with_context(failed)
    }
}

/// Runs a command of the worker program and returns its stdout and stderr.
pub fn query(program: &Path, arguments: &[&str]) -> Result<[String; 2]> {
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let pid = rustix::process::Pid::from_child(&child);
    let (tell, told) = mpsc::channel();
    thread::spawn(move || tell.send(child.wait_with_output()));
    let Ok(output) = told.recv_timeout(PATIENCE) else {
        // Nobody has waited for it yet: it is still that process.
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        bail!("no answer within {} s", PATIENCE.as_secs());
    };
    let output = output?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    ensure!(output.status.success(), "{}: {}", output.status, text(&output.stderr));
    Ok([text(&output.stdout), text(&output.stderr)])
}
