//! The released sections and keys. Programs build these structs with literals, so they never
//! change. [`KEYS`] describes every key, including newer ones.

use config::schema::ExportDtype;
pub use config::schema::{
    AsyncMode, ComputePrecision, DecayType, Device, KEYS, Key, MaskType, Modules, Name, NameList,
    OptimizerName, Parts, PeerCopies, PipelineSchedule, Precision, PromptStyle, RecomputeMode,
    Reduction, Reshard, RotateMethod, SECTIONS, Scope, Selective, ShardingMode, Skips, Stragglers,
    TensorTransport,
};
use job::model::{BaseFormat, Float8Recipe, Scores};

macro_rules! frozen {
    ($($section:ident: $Section:ident { $($key:ident: $type:ty,)+ })+) => {
        $(
            #[doc = concat!("The section `[", stringify!($section), "]`.")]
            #[derive(Clone, Debug, PartialEq)]
            pub struct $Section {$(
                #[doc = concat!("See `", stringify!($key), "` in `elastic run --help`.")]
                pub $key: $type,
            )+}
        )+

        /// The configuration of a job. Its JSON form goes through the same checks as a file.
        #[derive(Clone, Debug, PartialEq)]
        pub struct Config {$(
            #[doc = concat!("The section `[", stringify!($section), "]`.")]
            pub $section: $Section,
        )+}

        impl Config {
            /// The internal configuration, with defaults for newer keys.
            pub(crate) fn widen(&self) -> config::Config {
                let mut current = config::Config::default();
                $($(current.$section.$key = self.$section.$key.clone().into();)+)+
                current
            }

            /// The released keys of `current`.
            pub(super) fn project(current: &config::Config) -> Self {
                Self {$($section: $Section {$($key: current.$section.$key.clone().into(),)+},)+}
            }
        }
    };
}

frozen! {
    job: Job {
        dump_folder: String,
        description: String,
        reconfigure: bool,
        script: Option<String>,
        script_args: String,
        script_fingerprint: Option<String>,
    }
    model: Model {
        pretrained: Option<String>,
        revision: Option<String>,
        disable_dropout: bool,
        name: Name,
        flavor: Name,
        dim: Option<u32>,
        n_layers: Option<u32>,
        n_heads: Option<u32>,
        n_kv_heads: Option<u32>,
        head_dim: Option<u32>,
        hidden_dim: Option<u32>,
        vocab_size: Option<u32>,
        norm_eps: Option<f64>,
        rope_theta: Option<f64>,
        rope_scaling_factor: Option<f64>,
        rope_low_freq_factor: Option<f64>,
        rope_high_freq_factor: Option<f64>,
        rope_original_seq_len: Option<u32>,
        padding_idx: Option<u32>,
        max_seq_len: Option<u32>,
        enable_weight_tying: Option<bool>,
        num_experts: Option<u32>,
        top_k: Option<u32>,
        moe_inter_dim: Option<u32>,
        num_shared_experts: Option<u32>,
        moe_layers: Option<String>,
        score_func: Option<Scores>,
        route_norm: Option<bool>,
        route_scale: Option<f64>,
        num_expert_groups: Option<u32>,
        num_limited_groups: Option<u32>,
        load_balance_coeff: Option<f64>,
        aux_loss_coeff: Option<f64>,
        kv_lora_rank: Option<u32>,
        q_lora_rank: Option<u32>,
        qk_rope_head_dim: Option<u32>,
        v_head_dim: Option<u32>,
        sliding_window: Option<u32>,
        sliding_layers: Option<String>,
        attention_chunk_size: Option<u32>,
        nope_layers: Option<String>,
        attn_scale: Option<f64>,
        floor_scale: Option<u32>,
        qk_l2_norm: Option<bool>,
        yarn_factor: Option<f64>,
        yarn_original_seq_len: Option<u32>,
        yarn_beta_fast: Option<f64>,
        yarn_beta_slow: Option<f64>,
        yarn_truncate: Option<bool>,
        yarn_mscale: Option<f64>,
        yarn_mscale_all_dim: Option<f64>,
        attn_mask_type: MaskType,
        footprint: Option<String>,
        hf_assets_path: Option<String>,
        converters: NameList,
    }
    sft: Sft {
        enable: bool,
        prompt_style: PromptStyle,
        chat_template: Option<String>,
        mask_prompt: bool,
        packing: bool,
        val_split_fraction: f64,
    }
    lora: Lora {
        r: u32,
        alpha: f64,
        dropout: f64,
        target_modules: NameList,
        merge: bool,
    }
    quantize: Quantize {
        base: BaseFormat,
        recipe_name: Option<Float8Recipe>,
        filter_fqns: NameList,
        enable_fsdp_float8_all_gather: bool,
        emulate: bool,
    }
    optimizer: Optimizer {
        name: OptimizerName,
        lr: f64,
        beta1: f64,
        beta2: f64,
        eps: f64,
        weight_decay: f64,
        momentum: f64,
    }
    lr_scheduler: LrScheduler {
        warmup_steps: u64,
        total_steps: Option<u64>,
        decay_ratio: Option<f64>,
        decay_type: DecayType,
        min_lr_factor: f64,
    }
    training: Training {
        dataset_path: String,
        dataset_text_key: String,
        dataset_cache_folder: Option<String>,
        dataset_cache_gb: f64,
        local_batch_size: u32,
        global_batch_size: i64,
        seq_len: u32,
        max_norm: f64,
        steps: u64,
        epochs: Option<f64>,
        dtype: Precision,
        mixed_precision_param: ComputePrecision,
        enable_cpu_offload: bool,
        seed: u64,
        max_non_finite_steps: u32,
        max_rollbacks: u32,
        skip_batches: Skips,
    }
    parallelism: Parallelism {
        sharding: ShardingMode,
        data_parallel_replicate_degree: i64,
        data_parallel_shard_degree: i64,
        fsdp_reshard_after_forward: Reshard,
        bucket_cap_mb: u32,
        tensor_parallel_degree: u32,
        disable_loss_parallel: bool,
        expert_parallel_degree: u32,
        context_parallel_degree: u32,
        context_parallel_rotate_method: RotateMethod,
        pipeline_parallel_degree: u32,
        pipeline_parallel_schedule: PipelineSchedule,
        pipeline_parallel_layers_per_stage: Option<u32>,
        module_fqns_per_model_part: Modules,
        pipeline_parallel_first_stage_less_layers: u32,
        pipeline_parallel_last_stage_less_layers: u32,
    }
    activation_checkpoint: ActivationCheckpoint {
        mode: RecomputeMode,
        selective_ac_option: Selective,
        memory_budget: f64,
    }
    checkpoint: Checkpoint {
        enable: bool,
        folder: String,
        interval: u64,
        interval_minutes: Option<f64>,
        async_mode: AsyncMode,
        keep_latest_k: u32,
        enable_first_step_checkpoint: bool,
        create_seed_checkpoint: bool,
        initial_load_path: Option<String>,
        initial_load_model_only: bool,
        initial_load_in_hf: bool,
        load_step: i64,
        exclude_from_loading: Parts,
        last_save_model_only: bool,
        last_save_in_hf: bool,
        export_dtype: ExportDtype,
    }
    validation: Validation {
        enable: bool,
        freq: u64,
        steps: i64,
    }
    metrics: Metrics {
        log_freq: u64,
        prometheus_listen: Option<String>,
        enable_tensorboard: bool,
        save_tb_folder: String,
    }
    profiling: Profiling {
        enable_profiling: bool,
        save_traces_folder: String,
        profile_freq: u64,
        profiler_active: u64,
    }
    comm: Comm {
        init_timeout_seconds: f64,
    }
    elastic: Elastic {
        min_nodes: u32,
        max_nodes: u32,
        nproc_per_node: u32,
        max_failures: u32,
        max_preemptions: u32,
        preemption_notice: Option<String>,
        preemption_endpoint: Option<String>,
        failure_budget_ms: u64,
        step_timeout_s: f64,
        peer_copies: PeerCopies,
        failure_domain: Option<String>,
        stragglers: Stragglers,
        sdc_check_interval: u64,
        reduction: Reduction,
        compute_threads: u32,
        tensor_transport: TensorTransport,
        encrypt_tensors: bool,
        device: Device,
        worker_bin: Option<String>,
    }
}
