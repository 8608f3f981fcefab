//! Converts the YAML file that `accelerate config` writes to our keys. `take`, `rename` and `skip`
//! consume its keys, and `skip` tells the user why. `get` and `set` act on ours.

use anyhow::{Result, bail};

use super::Import;

const MEGATRON: &str = "megatron_lm_config.megatron_lm_";
const SHARDING: &str = "parallelism.sharding";

/// Values that ask for what elastic does anyway. The YAML reader turns `NO` into `false`.
const IMPLIED: [(&str, &str); 15] = [
    ("compute_environment", "LOCAL_MACHINE"),
    ("debug", "false"),
    ("distributed_type", "MULTI_GPU"),
    ("distributed_type", "false"),
    ("downcast_bf16", "false"),
    ("enable_cpu_affinity", "false"),
    ("fsdp_config.fsdp_auto_wrap_policy", "TRANSFORMER_BASED_WRAP"),
    ("fsdp_config.fsdp_state_dict_type", "SHARDED_STATE_DICT"),
    ("gpu_ids", "all"),
    ("main_training_function", "main"),
    ("megatron_lm_config.megatron_lm_sequence_parallelism", "true"),
    ("mixed_precision", "false"),
    ("same_network", "true"),
    ("tpu_use_cluster", "false"),
    ("tpu_use_sudo", "false"),
];

pub(super) fn convert(import: &mut Import) -> Result<()> {
    import.skipped.push(
        "model, data, batch size and optimizer are in your script: set model.pretrained, \
         [training] and [optimizer]"
            .into(),
    );
    let is_distributed = import.peek("distributed_type").is_some_and(|kind| kind != "false");
    for (key, value) in IMPLIED {
        import.take_if(key, value);
    }
    if import.peek("mixed_precision").as_deref() == Some("fp8") {
        import.skip("mixed_precision", "bfloat16 is used; for float8, set model.converters");
        import.default_to("mixed_precision", "bf16");
    }
    import.rename(
        "",
        &[
            ("mixed_precision", "training.mixed_precision_param"),
            ("num_machines", "elastic.min_nodes"),
        ],
    )?;
    if let Some(processes) = import.take::<i64>("num_processes")?.filter(|count| *count != -1) {
        let machines = import.get("elastic.min_nodes").unwrap_or(1_i64);
        if processes % machines != 0 {
            bail!("num_processes = {processes} is not a multiple of num_machines = {machines}");
        }
        import.set("elastic.nproc_per_node", processes / machines)?;
    } else if !is_distributed {
        import.set("elastic.nproc_per_node", 1_i64)?;
    }
    let multi_cpu = import.take_if("distributed_type", "MULTI_CPU");
    if import.take("use_cpu")? == Some(true) || multi_cpu {
        import.set("elastic.device", "cpu")?;
    }
    if import.take_if("distributed_type", "FSDP") {
        fsdp(import)?;
    } else if import.take_if("distributed_type", "MEGATRON_LM") {
        megatron(import)?;
    }
    import.rename(
        "parallelism_config.parallelism_config_",
        &[
            ("dp_replicate_size", "parallelism.data_parallel_replicate_degree"),
            ("dp_shard_size", "parallelism.data_parallel_shard_degree"),
            ("tp_size", "parallelism.tensor_parallel_degree"),
            ("cp_size", "parallelism.context_parallel_degree"),
            ("cp_comm_strategy", "parallelism.context_parallel_rotate_method"),
        ],
    )?;
    import.skip("distributed_type", "choose parallelism.sharding yourself");
    import.skip("gpu_ids", "set CUDA_VISIBLE_DEVICES");
    import.skip("machine_rank", "ranks are assigned automatically");
    for key in ["main_process_ip", "main_process_port", "rdzv_backend"] {
        import.skip(key, "nodes meet through --join HOST:PORT");
    }
    Ok(())
}

fn fsdp(import: &mut Import) -> Result<()> {
    import.take::<u32>("fsdp_config.fsdp_version")?;
    let keys = ["fsdp_config.fsdp_sharding_strategy", "fsdp_config.fsdp_reshard_after_forward"];
    let given = keys.into_iter().find_map(|key| Some((key, import.peek(key)?)));
    let (key, strategy) = given.unwrap_or((keys[0], "FULL_SHARD".into()));
    import.theirs.remove(key);
    let sharding = match strategy.to_uppercase().trim_start_matches('_') {
        "1" | "FULL_SHARD" | "TRUE" => "zero3",
        "2" | "SHARD_GRAD_OP" | "FALSE" => "zero2",
        "3" | "NO_SHARD" => "none",
        "4" | "HYBRID_SHARD" => "hybrid",
        "5" | "HYBRID_SHARD_ZERO2" => {
            import.set("parallelism.fsdp_reshard_after_forward", "never")?;
            "hybrid"
        }
        _ => bail!("{key} = {strategy}: must be a strategy such as FULL_SHARD"),
    };
    import.set(SHARDING, sharding)?;
    if import.take("fsdp_config.fsdp_activation_checkpointing")? == Some(true) {
        import.set("activation_checkpoint.mode", "full")?;
    }
    import.rename("fsdp_config.", &[("fsdp_offload_params", "training.enable_cpu_offload")])
}

fn megatron(import: &mut Import) -> Result<()> {
    let key = |name: &str| format!("{MEGATRON}{name}");
    if let Some(norm) = import.take::<f64>(&key("gradient_clipping"))? {
        import.set("training.max_norm", if norm == 0.0 { f64::INFINITY } else { norm })?;
    }
    import.rename(
        MEGATRON,
        &[
            ("tp_degree", "parallelism.tensor_parallel_degree"),
            ("pp_degree", "parallelism.pipeline_parallel_degree"),
            ("context_parallel_size", "parallelism.context_parallel_degree"),
            ("learning_rate_decay_iters", "lr_scheduler.total_steps"),
            ("lr_decay_iters", "lr_scheduler.total_steps"),
        ],
    )?;
    if import.take(&key("use_distributed_optimizer"))? == Some(true) {
        import.set(SHARDING, "zero1")?;
    }
    if import.take(&key("recompute_activations"))? == Some(true) {
        import.set("activation_checkpoint.mode", "selective")?;
        import.set("activation_checkpoint.selective_ac_option", "op")?;
    }
    if import.take_if(&key("recompute_granularity"), "full") {
        import.set("activation_checkpoint.mode", "full")?;
    }
    import.skip(&key("sequence_parallelism"), "tensor parallelism always includes it");
    import.skip(
        &key("num_micro_batches"),
        "set training.global_batch_size to this × local_batch_size × the data-parallel degree",
    );
    Ok(())
}
