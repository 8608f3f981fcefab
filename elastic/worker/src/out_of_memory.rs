//! The one message for a failed allocation: what was asked for, and which keys reduce it.

use config::{
    Config,
    schema::{ComputePrecision, Reshard},
};
use engine::{
    config::{Recompute, Sharding},
    unstable::OutOfMemory,
};

/// Bytes of one parameter: master weight, two moments and gradient, all float32.
const STATE_BYTES: f64 = 16.0;

/// Explains a failed allocation for a rank that owns `parameters` parameters, and runs
/// `round` micro-batches together.
pub(crate) fn explain(
    failure: &OutOfMemory,
    parameters: usize,
    round: usize,
    config: &Config,
) -> String {
    let on_gpu = failure.is_on_gpu;
    let training = &config.training;
    let is_float32 = training.mixed_precision_param == ComputePrecision::Float32;
    let may_keep_frozen = config.uses_lora()
        && config.sharding() == Sharding::Zero3
        && config.parallelism.fsdp_reshard_after_forward != Reshard::Always;
    let remedies = [
        (may_keep_frozen, "set parallelism.fsdp_reshard_after_forward = \"always\""),
        (round > 1, "set parallelism.fsdp_max_micro_batches = 1"),
        (
            config.sharding() != Sharding::Zero3 || config.shards_automatically(),
            "set parallelism.sharding = \"FULL_SHARD\"",
        ),
        (config.sharding() != Sharding::Replicated, "shard over more nodes (--min-nodes)"),
        (config.recompute() != Recompute::Every(1), "set activation_checkpoint.mode = \"full\""),
        (on_gpu && is_float32, "set training.mixed_precision_param = \"bfloat16\""),
        (
            on_gpu && !is_float32 && !config.sums_in_bfloat16(),
            "set training.mixed_precision_reduce = \"bfloat16\"",
        ),
        (on_gpu && !training.enable_cpu_offload, "set training.enable_cpu_offload = true"),
        (!on_gpu && training.enable_cpu_offload, "set training.enable_cpu_offload = false"),
        (training.local_batch_size > 1, "lower training.local_batch_size"),
    ];
    let remedies = remedies.iter().filter(|(helps, _)| *helps).map(|(_, remedy)| *remedy);
    format!(
        "out of {} memory: {}. This rank owns {parameters} parameters ({:.1} MiB with their \
         gradients and optimizer state) and computes micro-batches of {} × {} tokens. To need less, \
         {}, or lower training.seq_len; `elastic plan` predicts the memory of each choice",
        if on_gpu { "GPU" } else { "host" },
        failure.cause,
        parameters as f64 * STATE_BYTES / f64::from(1 << 20),
        training.local_batch_size,
        training.seq_len,
        remedies.collect::<Vec<_>>().join(", "),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lora_under_fsdp_is_advised_to_free_its_frozen_weights() {
        let is_advised = |keys: &[&str]| {
            let keys = Vec::from_iter(keys.iter().map(|key| (*key).to_owned()));
            let config = Config::load(None, &keys).expect("a job");
            let failure = OutOfMemory { is_on_gpu: true, cause: "no room".into() };
            explain(&failure, 1, 1, &config).contains("fsdp_reshard_after_forward")
        };
        let lora = "--lora.r=8";
        let fsdp = "--parallelism.sharding=zero3";
        assert!(is_advised(&[lora, fsdp]));
        assert!(!is_advised(&[lora, fsdp, "--parallelism.fsdp_reshard_after_forward=always"]));
        assert!(!is_advised(&[lora]));
        assert!(!is_advised(&[fsdp]));
    }
}
