//! The one message for a failed allocation: what was asked for, and which keys reduce it.

use common::print::bytes;
use engine::config::{Recompute, Sharding};
use layouts::cost::Evaluation;
use settings::{
    Config,
    schema::{ComputePrecision, PeerCopies},
};
use shards::OutOfMemory;
use startup::machine::memory_parts;

/// Keeps the panics that [`engine::catch_out_of_memory`] catches off the console.
pub(crate) fn silence_panics() {
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>();
        if text.and_then(|text| OutOfMemory::classify(text)).is_none() {
            previous(panic);
        }
    }));
}

/// Explains a failed allocation in `layout`. Users see it once no smaller layout exists, so it
/// leaves out what the job gives up by itself.
pub(crate) fn explain(
    failure: &OutOfMemory,
    layout: Option<&Evaluation>,
    config: &Config,
) -> String {
    let (on_gpu, training, sharding) = (failure.is_on_gpu, &config.training, config.sharding());
    let on_device = on_gpu || !config.uses_gpus();
    let is_float32 = training.mixed_precision_param == ComputePrecision::Float32;
    let keeps_weights = sharding == Sharding::Zero3
        && layout.is_some_and(|layout| !layout.reshards && layout.mesh.cuts() > 1);
    let degree = layout.map_or(0, |layout| layout.mesh.degree());
    let can_grow = config.micro_batches().is_none_or(|micro_batches| micro_batches > degree);
    let shard = match degree == 1 {
        true => "set parallelism.sharding = \"FULL_SHARD\" and add nodes (--min-nodes)",
        false => "set parallelism.sharding = \"FULL_SHARD\"",
    };
    let has_copies = layout.is_some_and(|layout| layout.copies > 0)
        && config.elastic.peer_copies != PeerCopies::Off;
    let same_results = [
        (
            on_device && config.recompute() != Recompute::Every(1),
            "set activation_checkpoint.mode = \"auto\"",
        ),
        (on_device && keeps_weights, "set parallelism.fsdp_reshard_after_forward = \"always\""),
        (sharding != Sharding::Zero3 && (degree > 1 || can_grow), shard),
        (sharding == Sharding::Zero3 && can_grow, "shard over more nodes (--min-nodes)"),
        (on_gpu && !training.enable_cpu_offload, "set training.enable_cpu_offload = true"),
        (!on_gpu && training.enable_cpu_offload, "set training.enable_cpu_offload = false"),
        (!on_gpu && has_copies, "set elastic.peer_copies = \"off\""),
        (true, "resume the job with more memory"),
    ];
    let other_results = [
        (on_device && training.local_batch_size > 1, "lower training.local_batch_size"),
        (on_gpu && is_float32, "set training.mixed_precision_param = \"bfloat16\""),
        (
            on_gpu && !is_float32 && !config.sums_in_bfloat16(),
            "set training.mixed_precision_reduce = \"bfloat16\"",
        ),
        (on_device, "lower training.seq_len in a new job"),
        (!on_device, "train a smaller model"),
    ];
    let list = |remedies: &[(bool, &str)]| {
        Vec::from_iter(remedies.iter().filter(|(helps, _)| *helps).map(|(_, it)| *it)).join(", or ")
    };
    let estimate = layout.filter(|_| on_device).map(|Evaluation { peak, .. }| {
        let parts = memory_parts(*peak).map(|(name, it)| format!("{name} {}", bytes(it as u64)));
        format!(", and was estimated to need {} ({})", bytes(peak.total() as u64), parts.join(", "))
    });
    format!(
        "out of {} memory: {}. This rank computes micro-batches of {} × {} tokens{}. To continue \
         with the same results, {}. With other results, {}; `elastic plan` predicts the memory of \
         each choice",
        if on_gpu { "GPU" } else { "host" },
        failure.cause,
        training.local_batch_size,
        training.seq_len,
        estimate.unwrap_or_default(),
        list(&same_results),
        list(&other_results),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_leaves_out_what_the_job_gives_up_by_itself() {
        let advice = |value: &str| {
            let keys = ["parallelism.sharding", "activation_checkpoint.mode"];
            let config = startup::load(None, &keys.map(|key| format!("--{key}={value}")));
            let failure = OutOfMemory { is_on_gpu: true, cause: "no room".into() };
            explain(&failure, None, &config.expect("a job"))
        };
        let fixed = "same results, set activation_checkpoint.mode = \"auto\", or set parallelism.";
        assert!(advice("none").contains(fixed), "{}", advice("none"));
        assert!(advice("auto").contains("same results, shard over more nodes"));
    }

    #[test]
    fn the_advice_follows_the_layout() {
        let advice = |ranks, keys: &str| {
            let keys = Vec::from_iter(keys.split(' ').map(|key| match key.starts_with("--") {
                true => key.into(),
                false => format!("--parallelism.{key}"),
            }));
            let config = startup::load(None, &keys).expect("a job");
            let mesh = config.parallel().fit(config.sharding(), ranks, Some(8)).expect("a mesh");
            let layout = startup::cost::on_machine(
                &config,
                mesh,
                startup::machine::planned_machine(&config),
            )
            .expect("costs")
            .price(mesh);
            explain(
                &OutOfMemory { is_on_gpu: true, cause: "no room".into() },
                Some(&layout),
                &config,
            )
        };
        let frees = "fsdp_reshard_after_forward";
        assert!(advice(4, "sharding=zero3 pipeline_parallel_degree=2").contains(frees));
        assert!(!advice(4, "sharding=zero3").contains(frees));
        assert!(advice(1, "sharding=none").contains("and add nodes"));
        let one_micro_batch = "sharding=zero3 --training.global_batch_size=8";
        assert!(!advice(1, one_micro_batch).contains("nodes"));
    }
}
