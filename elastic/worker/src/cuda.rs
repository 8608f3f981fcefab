//! Which device a worker computes with.

use std::process::ExitCode;

use engine::{Device, catch_out_of_memory};
use job::gpu_reports::{KernelCheck, Verdict};
use settings::{Config, schema};
use startup::{machine, machine::driver};
use transport::collective::{Gpu, Libraries, NCCL_ENVIRONMENT, nccl_defaults};

/// With fixed segments, long sequences fragment libtorch's cache until a job that fits fails.
/// libtorch prefers `PYTORCH_CUDA_ALLOC_CONF`, so a user's setting wins under either name.
const ALLOCATOR: (&str, &str) = ("PYTORCH_ALLOC_CONF", "expandable_segments:True");

/// The device for the worker in this slot of its node.
pub(crate) fn device(wanted: schema::Device, slot: u32) -> Result<Device, String> {
    if wanted == schema::Device::Cpu {
        return Ok(Device::Host);
    }
    match usable_gpus() {
        Ok(gpus) => choose(slot, gpus),
        Err(why) if wanted == schema::Device::Cuda => {
            Err(format!("elastic.device = \"cuda\": {why}"))
        }
        Err(why) if machine::has_gpu() => Err(why),
        Err(_) => Ok(Device::Host),
    }
}

/// Prints what `elastic.device = "auto"` chooses, and on stderr why it is not a GPU.
pub(crate) fn print_device() -> ExitCode {
    let gpus = usable_gpus().inspect_err(|why| eprintln!("{why}"));
    println!("{}", if gpus.is_ok() { "cuda" } else { "cpu" });
    ExitCode::SUCCESS
}

pub(crate) fn print_nccl() -> ExitCode {
    // Without libtorch's CUDA libraries, the system may still have an NCCL.
    let _ = engine::load_cuda();
    match Gpu::nccl_version(&Libraries::default()) {
        Ok(version) => {
            println!("{version}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn usable_gpus() -> Result<usize, String> {
    if !machine::has_gpu() {
        return Err("this machine has no NVIDIA GPU".into());
    }
    engine::load_cuda().map_err(|why| {
        format!(
            "this machine has a GPU, but libtorch cannot load CUDA ({why}); install a torch with \
             CUDA, or in a clone build with CUDA=1"
        )
    })?;
    match engine::gpus() {
        0 => Err(format!(
            "the NVIDIA driver sees a GPU, but libtorch does not; {}",
            driver::version_advice()
        )),
        gpus => Ok(gpus),
    }
}

fn choose(slot: u32, gpus: usize) -> Result<Device, String> {
    let number = slot as usize;
    if number < gpus {
        tracing::info!(number, gpus, "computes with a GPU");
        return Ok(Device::Gpu(number));
    }
    Err(format!(
        "worker {} of this node has no GPU, there are {gpus}: lower elastic.nproc_per_node, or \
         set elastic.device = \"cpu\"",
        slot + 1
    ))
}

/// Opens a GPU and checks the kernels that `config` uses on it. `None` for the CPU.
pub(crate) fn check_kernels(
    device: Device,
    config: &Config,
) -> anyhow::Result<Option<KernelCheck>> {
    let Device::Gpu(index) = device else { return Ok(None) };
    let keys = &config.elastic;
    let check = || engine::check_kernels(index, keys.fused_kernels, keys.check_kernels);
    let problem = catch_out_of_memory(check).map_err(|error| match error {
        // Its prefix would blame libtorch.
        engine::model::Error::Torch(text) => anyhow::anyhow!(explain_first_use(text)),
        error => error.into(),
    })?;
    let fused =
        if problem.is_some() { Verdict::Failed } else { Verdict::unless_off(keys.fused_kernels) };
    let required = Verdict::unless_off(keys.check_kernels);
    Ok(Some(KernelCheck { required, fused: Some(fused), warning: problem }))
}

/// The error of the first computation. Some virtual GPUs cannot map expandable segments.
pub(crate) fn explain_first_use(error: impl ToString) -> String {
    let (error, (name, _)) = (error.to_string(), ALLOCATOR);
    match error.lines().find(|line| line.contains("operation not supported")) {
        Some(line) => format!("{line}. On a virtual GPU, set {name}=expandable_segments:False"),
        None => error,
    }
}

/// To be called before there are threads.
pub(crate) fn prepare() {
    let unset = [ALLOCATOR].iter().filter(|(name, _)| std::env::var_os(name).is_none());
    for (name, value) in NCCL_ENVIRONMENT.iter().chain(unset).chain(&nccl_defaults()) {
        // SAFETY: nobody reads the environment meanwhile, for there is one thread.
        unsafe { std::env::set_var(name, value) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_worker_of_a_node_has_a_gpu_of_its_own() {
        assert_eq!(choose(1, 2), Ok(Device::Gpu(1)));
        let refused = choose(2, 2).expect_err("there are two");
        assert!(refused.contains("worker 3") && refused.contains("nproc_per_node"), "{refused}");
    }
}
