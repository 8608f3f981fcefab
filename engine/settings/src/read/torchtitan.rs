//! The keys of torchtitan 0.2.2 that elastic knows but does not honour: the
//! values that cannot change the result are accepted, others are refused by name. A
//! setting is never ignored silently.

use crate::value::Value;

/// What becomes of a key.
pub(crate) enum Verdict {
    /// Accepted: it asks for what elastic does anyway.
    Neutral,
    /// Accepted with a note.
    NoEffect(&'static str),
    /// Refused.
    Unsupported { only: String, hint: &'static str },
}

/// Accepted values as TOML writes them, or nothing when any value will do, as it will beside
/// values that need no word where the last one is [`REST`]; then what to do instead, or why it
/// has no effect.
type Row = (&'static str, &'static [&'static str], &'static str);

const REST: &str = "…";

const FALSE: &[&str] = &["false"];
const SWITCH: &[&str] = &["false", REST];
const ONE: &[&str] = &["1"];
const UNSET: &[&str] = &["unset", "\"\""];
const EMPTY: &[&str] = &["[]", "unset", "\"\""];
const ANY: &[&str] = &[];

const TOKENS: &str = "the data is that of training.dataset_path";
const CONVERTERS: &str = "only the quantize.linear.float8 converter is implemented";
const LOADER: &str = "workers read token files directly, without data loader processes";
const BUDGET: &str = "set elastic.failure_budget_ms and elastic.step_timeout_s instead";
const ALWAYS: &str = "elastic is always fault tolerant: see the [elastic] section";
const SYNCHRONOUS: &str = "DiLoCo and LocalSGD are not implemented: remove [fault_tolerance] to \
                           train synchronously, which is fault tolerant, and set elastic.min_nodes";

const SAME_LENGTH: &str = "validation uses the batch size and sequence length of [training]";
const BLOCKS: &str =
    "activation checkpointing is configured by mode, selective_ac_option and memory_budget only";

static ROWS: &[Row] = &[
    ("job.config_file", UNSET, "pass --job.config_file on the command line"),
    ("job.print_config", SWITCH, "use --print-config"),
    ("job.save_config_file", ANY, "use --print-config > FILE"),
    ("job.custom_config_module", UNSET, "Python modules cannot add keys: remove it"),
    ("profiling.profiler_warmup", ANY, "a trace needs no warm-up"),
    ("profiling.enable_memory_snapshot", SWITCH, "there are no memory snapshots"),
    ("profiling.save_memory_snapshot_folder", ANY, "there are no memory snapshots"),
    ("metrics.disable_color_printing", SWITCH, "elastic prints no colours"),
    ("metrics.save_for_all_ranks", SWITCH, "the loss is the same on every rank"),
    ("model.tokenizer_path", ANY, "set model.hf_assets_path instead"),
    ("model.print_after_conversion", SWITCH, "the model is not printed"),
    ("optimizer.implementation", ANY, "there is a single optimizer implementation"),
    (
        "optimizer.early_step_in_backward",
        FALSE,
        "the optimizer must wait until all ranks have finished the backward pass",
    ),
    ("training.dataset", &["unset", "\"c4_test\"", REST], TOKENS),
    ("training.gc_freq", ANY, "there is no garbage collector"),
    ("training.gc_debug", SWITCH, "there is no garbage collector"),
    ("training.dataloader.num_workers", ANY, LOADER),
    ("training.dataloader.persistent_workers", SWITCH, LOADER),
    ("training.dataloader.pin_memory", SWITCH, LOADER),
    ("training.dataloader.prefetch_factor", ANY, LOADER),
    ("parallelism.pipeline_parallel_schedule_csv", UNSET, ""),
    (
        "parallelism.pipeline_parallel_microbatch_size",
        ANY,
        "the micro-batch is training.local_batch_size, except with --job.config_file",
    ),
    (
        "parallelism.pipeline_parallel_expert_parallel_overlap",
        ANY,
        "all-to-alls do not overlap with computation",
    ),
    (
        "parallelism.context_parallel_load_balancer",
        &["\"headtail\"", REST],
        "context parallelism always uses head-tail load balancing",
    ),
    ("parallelism.expert_tensor_parallel_degree", &["1", REST], "each TP rank holds whole experts"),
    ("parallelism.expert_parallel_comm_backend", &["\"standard\"", REST], "DeepEP is not used"),
    (
        "checkpoint.enable_ft_dataloader_checkpoints",
        ANY,
        "every checkpoint holds the position in the data",
    ),
    (
        "checkpoint.initial_load_in_hf_quantized",
        &["false", "true"],
        "FP8 and MXFP4 weights are recognized by their tensors",
    ),
    (
        "checkpoint.load_only",
        FALSE,
        "set checkpoint.enable = false; checkpoint.initial_load_path is still loaded",
    ),
    ("activation_checkpoint.per_op_sac_force_recompute_mm_shapes_by_fqns", ANY, BLOCKS),
    ("activation_checkpoint.early_stop", SWITCH, BLOCKS),
    ("activation_checkpoint.visualize_memory_budget_pareto", SWITCH, BLOCKS),
    ("activation_checkpoint.preserve_rng_state", ANY, "randomness is a function of the step"),
    ("activation_checkpoint.determinism_check", ANY, BLOCKS),
    ("activation_checkpoint.debug", SWITCH, BLOCKS),
    ("compile.enable", SWITCH, "torch.compile applies to Python models only"),
    ("compile.components", ANY, "torch.compile applies to Python models only"),
    ("compile.backend", ANY, "torch.compile applies to Python models only"),
    (
        "quantize.linear.float8.precompute_float8_dynamic_scale_for_fsdp",
        &["false", "true"],
        "weight scales are computed once a step",
    ),
    ("quantize.linear.mx.mxfp8_dim1_cast_kernel_choice", ANY, CONVERTERS),
    ("quantize.linear.mx.recipe_name", ANY, CONVERTERS),
    ("quantize.linear.mx.filter_fqns", ANY, CONVERTERS),
    ("quantize.grouped_mm.float8.fqns", ANY, CONVERTERS),
    ("quantize.grouped_mm.mx.recipe_name", ANY, CONVERTERS),
    ("quantize.grouped_mm.mx.fqns", ANY, CONVERTERS),
    ("comm.train_timeout_seconds", ANY, BUDGET),
    ("comm.trace_buf_size", ANY, "failures are in `elastic events`"),
    ("comm.save_traces_folder", ANY, "failures are in `elastic events`"),
    ("comm.save_traces_file_prefix", ANY, "failures are in `elastic events`"),
    ("comm.mode", &["\"default\""], ""),
    ("memory_estimation.enable", FALSE, "use `elastic plan`"),
    ("memory_estimation.disable_fake_mode", ANY, "memory estimation is off"),
    ("fault_tolerance.enable", &["false", "true"], ALWAYS),
    ("fault_tolerance.process_group", ANY, ALWAYS),
    ("fault_tolerance.process_group_timeout_ms", ANY, BUDGET),
    ("fault_tolerance.replica_id", ANY, "nodes are identified by --node-id"),
    ("fault_tolerance.group_size", ANY, "set elastic.max_nodes"),
    ("fault_tolerance.min_replica_size", ONE, "set elastic.min_nodes"),
    ("fault_tolerance.semi_sync_method", UNSET, SYNCHRONOUS),
    ("fault_tolerance.sync_steps", ANY, "there is no semi-synchronous training"),
    ("fault_tolerance.should_quantize", FALSE, SYNCHRONOUS),
    ("fault_tolerance.fragment_sync_delay", ANY, "there is no semi-synchronous training"),
    ("fault_tolerance.fragment_update_alpha", ANY, "there is no semi-synchronous training"),
    ("fault_tolerance.module_fqns_per_model_fragment", EMPTY, SYNCHRONOUS),
    ("fault_tolerance.num_fragments", ONE, SYNCHRONOUS),
    (
        "experimental.custom_import",
        UNSET,
        "train a model of your own with elastic.fit, as in `elastic init`'s train.py",
    ),
    ("experimental.custom_args_module", UNSET, ""),
    ("validation.dataset", &["unset", "\"c4_validation\"", REST], TOKENS),
    ("validation.dataset_path", UNSET, "the validation set is read from training.dataset_path"),
    ("validation.local_batch_size", ANY, SAME_LENGTH),
    ("validation.seq_len", ANY, SAME_LENGTH),
    ("validation.dataloader.num_workers", ANY, LOADER),
    ("validation.dataloader.persistent_workers", SWITCH, LOADER),
    ("validation.dataloader.pin_memory", SWITCH, LOADER),
    ("validation.dataloader.prefetch_factor", ANY, LOADER),
    ("debug.deterministic", SWITCH, "training is deterministic unless elastic.reduction is fast"),
    (
        "debug.deterministic_warn_only",
        SWITCH,
        "training is deterministic unless elastic.reduction is fast",
    ),
    ("debug.moe_force_load_balance", SWITCH, "tokens are always routed by their scores"),
];

/// `None` when torchtitan has no such key either.
pub(crate) fn judge(key: &str, value: &Value) -> Option<Verdict> {
    let (_, accepted, hint) = row(key)?;
    Some(if accepted.contains(&value.to_string().as_str()) {
        Verdict::Neutral
    } else if accepted.is_empty() || accepted.ends_with(&[REST]) {
        Verdict::NoEffect(hint)
    } else {
        let only: Vec<_> = accepted.iter().copied().filter(|text| *text != "\"\"").collect();
        Verdict::Unsupported { only: only.join(" or "), hint }
    })
}

/// Whether the key is a switch, which may stand alone on the command line.
pub(crate) fn is_bool(key: &str) -> bool {
    row(key).is_some_and(|(_, accepted, _)| accepted.first() == FALSE.first())
}

/// Whether torchtitan has a section of that name.
pub(crate) fn has_section(name: &str) -> bool {
    ROWS.iter().any(|(key, ..)| key.split('.').next() == Some(name))
}

fn row(key: &str) -> Option<&'static Row> {
    ROWS.iter().find(|(name, ..)| *name == key)
}

#[cfg(test)]
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ROWS.iter().map(|(key, ..)| *key)
}
