//! Which device this node trains on, and whether its precision suits that.

use anyhow::{Result, bail};
use common::{error::describe, print::grouped};
use layouts::{
    cost::{GPUS, GpuModel, Speeds},
    estimate::Rates,
};
use settings::{
    Config,
    schema::{ComputePrecision, Device},
};

use super::{
    driver::CPU_ADVICE,
    has_gpu,
    programs::{query, worker_program},
    ranks::gpu_machine,
};
use crate::cost;

/// Replaces `elastic.device = "auto"` by `cuda` if the driver sees a GPU, and else by `cpu`.
pub fn resolve_device(config: &mut Config) {
    if config.elastic.device == Device::Auto {
        config.elastic.device = if has_gpu() { Device::Cuda } else { Device::Cpu };
    }
}

/// [`resolve_device`] for a job that trains here. Only the worker program knows whether
/// its libtorch supports CUDA, so it is asked. A script has checked its own torch.
pub fn choose_device(config: &mut Config) -> Result<()> {
    let is_auto = config.elastic.device == Device::Auto;
    resolve_device(config);
    if !is_auto || !config.uses_gpus() || config.is_script() {
        return Ok(());
    }
    let answer = worker_program(config).and_then(|worker| query(&worker, &["device"]));
    let reason = match answer.map_err(describe) {
        Ok([device, _]) if device == "cuda" => return Ok(()),
        Ok([_, stderr]) if stderr.is_empty() => "the worker cannot use this machine's GPU".into(),
        // libtorch may have printed warnings before the worker's reason.
        Ok([_, stderr]) => stderr.lines().next_back().unwrap_or_default().into(),
        Err(error) => {
            let line = error.lines().next().unwrap_or_default();
            format!("this machine has a GPU, but the worker's `device` command failed ({line})")
        }
    };
    bail!("{reason}. {CPU_ADVICE}")
}

/// Warns that float32 is slow, with an estimate for `ranks` GPUs, by default H100s.
pub fn precision_note(config: &Config, ranks: u32, gpu: Option<GpuModel>) -> Option<String> {
    let gpu = gpu.unwrap_or(GPUS[0]);
    let is_float32 = config.training.mixed_precision_param == ComputePrecision::Float32;
    // A script chooses its own dtype, whatever the key says.
    if !config.uses_gpus() || !(is_float32 || config.is_script()) {
        return None;
    }
    if config.is_script() {
        let factor = Rates::H100.matmul / Rates::H100.float32;
        let advice = match config.is_trainer_script() {
            true => "set training.mixed_precision_param = \"bfloat16\"",
            false => "pass dtype=torch.bfloat16",
        };
        return config.script_sizes().ok()?.is_sharded_in_float32().then(|| {
            format!(
                "the sharded model is in float32, whose matmuls take an estimated {factor:.0} \
                 times as long on H100s without autocast: {advice}"
            )
        });
    }
    let mut faster = config.clone();
    faster.training.mixed_precision_param = ComputePrecision::Bfloat16;
    let cost = match (token_rate(config, ranks, &gpu)?, token_rate(&faster, ranks, &gpu)?) {
        (float32, bfloat16) if bfloat16 < 1.2 * float32 => "which is slow for larger models".into(),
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

/// The estimated tokens a second for each of so many GPUs. The note must hold on any cluster, so
/// this assumes a fast network: an H100's for each GPU.
fn token_rate(config: &Config, ranks: u32, gpu: &GpuModel) -> Option<f64> {
    let parallel = config.parallel();
    let mesh =
        parallel.fit(config.sharding(), ranks.max(parallel.team()), config.micro_batches())?;
    let machine = gpu_machine(gpu, config.elastic.nproc_per_node);
    let costs = cost::on_machine(config, mesh, machine).ok()?;
    let link = Rates::H100.network * f64::from(costs.machine.ranks);
    let step_seconds = costs.price(mesh).seconds(Speeds { turn: costs.model.turn?, link });
    Some(costs.model.run.tokens_per_rank(mesh) / step_seconds)
}

/// Warns that PyTorch is slow in bfloat16 on CPUs, if the package's script trains there.
pub fn cpu_precision_note(config: &Config) -> Option<String> {
    let is_bfloat16 = config.trainer_argument("precision").is_some_and(|it| it == "bfloat16");
    (is_bfloat16 && !config.uses_gpus()).then(|| {
        "on many CPUs, PyTorch is several times slower in bfloat16. For a trial here, start a \
         new job with --training.mixed_precision_param float32"
            .into()
    })
}
