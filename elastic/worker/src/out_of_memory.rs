//! The one message for a failed allocation: what was asked for, and which keys reduce it.

use config::{Config, schema::ComputePrecision};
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
    let remedies = [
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
