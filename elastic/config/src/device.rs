//! Which device this node trains on, and with it which collective backend.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use common::{error::describe, print::grouped, process};
use layouts::{
    cost::{GPUS, GpuModel, Speeds},
    estimate::Rates,
};

use super::{
    Config, gpu_machine,
    model::query,
    schema::{ComputePrecision, Device},
};
use crate::{driver::CPU_ADVICE, machine};

impl Config {
    /// Replaces `elastic.device = "auto"` by `cuda` if the driver sees a GPU, and else by `cpu`.
    pub fn resolve_device(&mut self) {
        if self.elastic.device == Device::Auto {
            self.elastic.device = if machine::has_gpu() { Device::Cuda } else { Device::Cpu };
        }
    }

    /// [`Self::resolve_device`] for a job that trains here. Only the worker program knows whether
    /// its libtorch supports CUDA, so it is asked. A script has checked its own torch.
    pub fn choose_device(&mut self) -> Result<()> {
        let is_auto = self.elastic.device == Device::Auto;
        self.resolve_device();
        if !is_auto || !self.uses_gpus() || self.is_script() {
            return Ok(());
        }
        let answer = self.worker_program().and_then(|worker| query(&worker, &["device"]));
        let reason = match answer.map_err(describe) {
            Ok([device, _]) if device == "cuda" => return Ok(()),
            Ok([_, stderr]) if stderr.is_empty() => {
                "the worker cannot use this machine's GPU".into()
            }
            // libtorch may have printed warnings before the worker's reason.
            Ok([_, stderr]) => stderr.lines().next_back().unwrap_or_default().into(),
            Err(error) => {
                let line = error.lines().next().unwrap_or_default();
                format!("this machine has a GPU, but the worker's `device` command failed ({line})")
            }
        };
        bail!("{reason}. {CPU_ADVICE}")
    }

    /// Whether training runs on GPUs, after [`Self::resolve_device`].
    pub fn uses_gpus(&self) -> bool {
        self.elastic.device == Device::Cuda
    }

    /// The backend that carries tensors, after [`Self::resolve_device`].
    pub fn backend(&self) -> &'static str {
        if self.uses_gpus() { "nccl" } else { "host" }
    }

    /// Warns that float32 is slow, with an estimate for `ranks` GPUs, by default H100s.
    pub fn precision_note(&self, ranks: u32, gpu: Option<GpuModel>) -> Option<String> {
        let gpu = gpu.unwrap_or(GPUS[0]);
        let is_float32 = self.training.mixed_precision_param == ComputePrecision::Float32;
        // A script chooses its own dtype, whatever the key says.
        if !self.uses_gpus() || !(is_float32 || self.is_script()) {
            return None;
        }
        if self.is_script() {
            let factor = Rates::H100.matmul / Rates::H100.float32;
            let advice = match self.is_trainer_script() {
                true => "set training.mixed_precision_param = \"bfloat16\"",
                false => "pass dtype=torch.bfloat16",
            };
            return self.script_sizes().ok()?.is_sharded_in_float32().then(|| {
                format!(
                    "the sharded model is in float32, whose matmuls take an estimated {factor:.0} \
                     times as long on H100s without autocast: {advice}"
                )
            });
        }
        let parallel = self.parallel();
        let mut faster = self.clone();
        faster.training.mixed_precision_param = ComputePrecision::Bfloat16;
        let mesh =
            parallel.fit(self.sharding(), ranks.max(parallel.team()), self.micro_batches())?;
        let rate = |config: &Self| {
            let costs = config.costs(mesh, gpu_machine(&gpu, self.elastic.nproc_per_node)).ok()?;
            // A node's bytes per second, assuming that each of its GPUs has an H100's network.
            let link = Rates::H100.network * f64::from(costs.machine.ranks);
            let turn = costs.model.turn?; // The seconds of compute for one micro-batch.
            let step_seconds = costs.price(mesh).seconds(Speeds { turn, link });
            Some(costs.model.run.tokens_per_rank(mesh) / step_seconds)
        };
        let cost = match (rate(self)?, rate(&faster)?) {
            (float32, bfloat16) if bfloat16 < 1.2 * float32 => {
                "which is slow for larger models".into()
            }
            (float32, bfloat16) => format!(
                "at an estimated {} tokens/s per {}, against {} in bfloat16",
                grouped(float32 as u64),
                gpu.name,
                grouped(bfloat16 as u64)
            ),
        };
        Some(format!(
            "this job computes in float32, {cost}: set training.mixed_precision_param = \
             \"bfloat16\" (\"float16\" on GPUs before the A100)"
        ))
    }

    /// Warns that PyTorch is slow in bfloat16 on CPUs, if the package's script trains there.
    pub fn cpu_precision_note(&self) -> Option<String> {
        let is_bfloat16 = self.trainer_argument("precision").is_some_and(|it| it == "bfloat16");
        (is_bfloat16 && !self.uses_gpus()).then(|| {
            "on many CPUs, PyTorch is several times slower in bfloat16. For a trial here, start a \
             new job with --training.mixed_precision_param float32"
                .into()
        })
    }

    /// Checks that the backend can encrypt tensors if the job asks for it. Workers call this
    /// too, because a joining node takes the setting from the job. Fails if
    /// `elastic.encrypt_tensors` is set and the device is `cuda`.
    pub fn check_encryption(&self) -> Result<()> {
        if self.elastic.encrypt_tensors && self.uses_gpus() {
            bail!(
                "elastic.encrypt_tensors = true is not possible on GPUs, because NCCL \
                 sends tensors unencrypted: set it to false and encrypt at the network \
                 level, or set elastic.device = \"cpu\""
            );
        }
        Ok(())
    }

    /// The path of the worker program. The engine's is by default in this executable's folder.
    pub fn worker_program(&self) -> Result<PathBuf> {
        match &self.elastic.worker_bin {
            Some(path) => Ok(path.into()),
            None if self.is_script() => Ok(process::THIS_PROGRAM.into()),
            None => process::beside().context("cannot find this program"),
        }
    }
}
