//! The one table of all keys. Types, defaults, ranges, help, parsing, printing,
//! the command line and the identity of a job follow from it: a new key is one
//! row here and the code that honours it.

use super::value::{Allowed, Field, Kind, Value};
use crate::cli::ExportDtype;
use Allowed::{Above, Anything, AutoOr, Below, Integers, NonEmpty, Reals};

/// Whose decision a key is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Part of the trajectory (TRAJ-1): fixed when the job is founded.
    Identity,
    /// One value for the whole job, the founder's, that changes no result.
    Job,
    /// Each node's own.
    Node,
}

/// One row of the schema.
pub struct Key {
    /// The table in the file.
    pub section: &'static str,
    /// The name within the table.
    pub name: &'static str,
    /// Whose decision it is.
    pub scope: Scope,
    /// Jobs were founded before the key existed: with its default it says nothing.
    pub came_later: bool,
    /// What is written.
    pub kind: Kind,
    /// Whether it may be left without a value.
    pub optional: bool,
    /// The only values, if they are few.
    pub choices: &'static [&'static str],
    /// The range.
    pub allowed: Allowed,
    pub(super) help: &'static [&'static str],
    pub(super) get: fn(&Config) -> Value,
    /// `false` when the value is of another kind.
    pub(super) set: fn(&mut Config, &Value) -> bool,
}

/// Behind a scope: [`Key::came_later`].
macro_rules! later {
    () => {
        true
    };
}

macro_rules! schema {
    ($(
        $(#[doc = $about:literal])+
        $section:ident: $Section:ident {$(
            $(#[doc = $help:literal])+
            $key:ident: $type:ty = $default:expr, $allowed:expr, $scope:ident $($later:ident)?;
        )+}
    )+) => {
        $(
            $(#[doc = $about])+
            #[derive(Clone, Debug, PartialEq)]
            pub struct $Section {$(
                $(#[doc = $help])+
                pub $key: $type,
            )+}
        )+

        /// The configuration of a job. Its JSON form goes through the same
        /// checks as a file.
        #[derive(Clone, Debug, PartialEq)]
        pub struct Config {$(
            $(#[doc = $about])+
            pub $section: $Section,
        )+}

        impl Default for Config {
            fn default() -> Self {
                Self {$($section: $Section {$($key: $default,)+},)+}
            }
        }

        /// The sections in the order in which they are printed, with their help.
        pub static SECTIONS: &[(&str, &[&str])] = &[$((stringify!($section), &[$($about),+]),)+];

        /// Every key, section by section.
        pub static KEYS: &[Key] = &[$($(Key {
            section: stringify!($section),
            name: stringify!($key),
            scope: Scope::$scope,
            came_later: false $(|| $later!())?,
            kind: <$type as Field>::KIND,
            optional: <$type as Field>::OPTIONAL,
            choices: <$type as Field>::CHOICES,
            allowed: $allowed,
            help: &[$($help),+],
            get: |config| config.$section.$key.to_value(),
            set: |config, value| match <$type as Field>::from_value(value) {
                Some(value) => {
                    config.$section.$key = value;
                    true
                }
                None => false,
            },
        },)+)+];
    };
}

pub use super::types::*;

const MAX: i64 = i64::MAX;

schema! {
    /// What the run is called and where it writes.
    job: Job {
        /// Folder for everything that the run writes.
        dump_folder: String = "./outputs".into(), NonEmpty, Node;
        /// A line for people, shown by `elastic status`.
        description: String = "default job".into(), Anything, Node;
    }
    /// The model.
    model: Model {
        /// The architecture: llama3, qwen3, gpt2, or one that elastic.worker_bin knows.
        name: Name = Name("llama3".into()), NonEmpty, Identity;
        /// Its shape: torchtitan's flavors, those of OpenAI for gpt2, and byte-1M.
        flavor: Name = Name("byte-1M".into()), NonEmpty, Identity;
        /// Width of the residual stream; unset, as all that follow: the flavor's.
        dim: Option<u32> = None, Integers(1, 1 << 20), Identity later;
        /// Blocks.
        n_layers: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Query heads.
        n_heads: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Key and value heads.
        n_kv_heads: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Width of a head; unset and without one in the flavor: dim / n_heads.
        head_dim: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Width within the feed-forward layers.
        hidden_dim: Option<u32> = None, Integers(1, 1 << 24), Identity later;
        /// Tokens that the model knows.
        vocab_size: Option<u32> = None, Integers(1, 1 << 31), Identity later;
        /// Added to the mean square in norms.
        norm_eps: Option<f64> = None, Above(0.0, 1.0), Identity later;
        /// Base of the rotary frequencies.
        rope_theta: Option<f64> = None, Above(1.0, f64::MAX), Identity later;
        /// How far Llama 3.1 stretches long wavelengths of positions; 1: not at all.
        rope_scaling_factor: Option<f64> = None, Reals(1.0, 1e6), Identity later;
        /// Positions of a model that learns them.
        max_seq_len: Option<u32> = None, Integers(1, 1 << 24), Identity later;
        /// Whether the output projection is the embedding's matrix.
        enable_weight_tying: Option<bool> = None, Anything, Identity later;
        /// block_causal: tokens see those of their own document alone, as the dataset's
        /// tokenizer ends or begins one.
        attn_mask_type: MaskType = MaskType::Causal, Anything, Identity later;
        /// What elastic.worker_bin says of a model that only it knows; filled in at start.
        footprint: Option<String> = None, NonEmpty, Identity later;
        /// Folder with tokenizer.json and config.json, and weights for
        /// checkpoint.initial_load_in_hf.
        hf_assets_path: Option<String> = None, NonEmpty, Node;
    }
    /// The optimizer.
    optimizer: Optimizer {
        /// AdamW decays the weights, Adam and SGD add the decay to the gradient.
        name: OptimizerName = OptimizerName::AdamW, Anything, Identity;
        /// Peak learning rate.
        lr: f64 = 8e-4, Reals(0.0, f64::MAX), Identity;
        /// Decay of the first moment.
        beta1: f64 = 0.9, Below(0.0, 1.0), Identity;
        /// Decay of the second moment.
        beta2: f64 = 0.95, Below(0.0, 1.0), Identity;
        /// Added to the denominator.
        eps: f64 = 1e-8, Above(0.0, f64::MAX), Identity;
        /// Weight decay.
        weight_decay: f64 = 0.1, Reals(0.0, f64::MAX), Identity;
        /// Of SGD: the part of the last update that goes on.
        momentum: f64 = 0.0, Below(0.0, 1.0), Identity later;
    }
    /// Warm-up, stable, decay.
    lr_scheduler: LrScheduler {
        /// Steps from 0 up to the peak learning rate.
        warmup_steps: u64 = 200, Integers(0, MAX), Identity;
        /// Length of the schedule in steps; unset: training.steps.
        total_steps: Option<u64> = None, Integers(1, MAX), Identity;
        /// Share of the schedule that decays; unset: everything after the warm-up.
        decay_ratio: Option<f64> = None, Reals(0.0, 1.0), Identity;
        /// Shape of the decay.
        decay_type: DecayType = DecayType::Linear, Anything, Identity;
        /// Learning rate at the end, as a share of the peak.
        min_lr_factor: f64 = 0.0, Reals(0.0, 1.0), Identity;
    }
    /// Data, batches and length.
    training: Training {
        /// Folder that `elastic data prepare` made.
        dataset_path: String = "./data".into(), NonEmpty, Node;
        /// Sequences of one micro-batch, the unit that is never split (DATA-2), also of a
        /// pipeline.
        local_batch_size: u32 = 8, Integers(1, 1 << 20), Identity;
        /// Sequences of a step (DATA-2); -1: local × founding data-parallel degree × stages
        /// of a pipeline.
        global_batch_size: i64 = -1, AutoOr(1, 1 << 31), Identity;
        /// Tokens of a sequence.
        seq_len: u32 = 2048, Integers(1, 1 << 24), Identity;
        /// Gradients are clipped to this norm; inf: not at all.
        max_norm: f64 = 1.0, Above(0.0, f64::INFINITY), Identity;
        /// Optimizer steps after which the job is finished.
        steps: u64 = 10_000, Integers(1, MAX), Job;
        /// Type of master weights, moments and summed gradients.
        dtype: Precision = Precision::Float32, Anything, Identity;
        /// Type of forward and backward; gradients are summed in float32.
        mixed_precision_param: ComputePrecision = ComputePrecision::Float32, Anything, Identity later;
        /// On GPUs, keep master weights and optimizer state in host memory and run the
        /// optimizer on the CPU.
        enable_cpu_offload: bool = false, Anything, Node;
        /// Seed of initial weights and data order.
        seed: u64 = 42, Integers(0, MAX), Identity;
    }
    /// How the model is spread. The data-parallel degree follows the live nodes.
    parallelism: Parallelism {
        /// none; zero1 cuts the optimizer's state, zero2 gradients too, zero3 weights
        /// too; hybrid is zero3 within groups of ranks.
        sharding: ShardingMode = ShardingMode::None, Anything, Job;
        /// Groups that each hold the whole state (zero2, zero3); -1: from the other.
        data_parallel_replicate_degree: i64 = 1, AutoOr(1, 1 << 20), Job;
        /// Ranks over which state is cut; -1: all of a group.
        data_parallel_shard_degree: i64 = -1, AutoOr(1, 1 << 20), Job;
        /// Whether zero3 gives weights up between forward and backward; default:
        /// unless there is a pipeline.
        fsdp_reshard_after_forward: Reshard = Reshard::Default, Anything, Job;
        /// Where each rank has all gradients (none, zero1): MiB at which those of
        /// neighbouring blocks are summed, while others are computed.
        bucket_cap_mb: u32 = 25, Integers(0, 1 << 20), Job;
        /// Ranks that share each matrix, with its heads and tokens; inside a node where
        /// they fit. Fixed, as another degree computes other bits.
        tensor_parallel_degree: u32 = 1, Integers(1, 1 << 12), Identity later;
        /// Each of them sees the logits of the whole vocabulary, not only its part.
        disable_loss_parallel: bool = false, Anything, Identity later;
        /// Ranks that share each sequence. Fixed like the tensor-parallel degree.
        context_parallel_degree: u32 = 1, Integers(1, 1 << 12), Identity later;
        /// allgather: keys and values of all ranks at once; alltoall: one rank's at a
        /// time, handed round, for less memory. No bit depends on it.
        context_parallel_rotate_method: RotateMethod = RotateMethod::AllGather, Anything, Job;
        /// Ranks of a pipeline; fewer when not one can be formed.
        pipeline_parallel_degree: u32 = 1, Integers(1, 1 << 12), Job;
        /// The order of a pipeline's passes; no bit depends on it.
        pipeline_parallel_schedule: PipelineSchedule = PipelineSchedule::OneForwardOneBackward,
            Anything, Job;
        /// Blocks of each chunk of Interleaved1F1B; unset: two chunks for each rank.
        pipeline_parallel_layers_per_stage: Option<u32> = None, Integers(1, 1 << 16), Job;
        /// Modules of each part of the model, such as [["tok_embeddings", "layers.0"], …];
        /// empty: even parts.
        module_fqns_per_model_part: Modules = Modules(Vec::new()), Anything, Job;
        /// What the embedding weighs when blocks are dealt to stages, in blocks.
        pipeline_parallel_first_stage_less_layers: u32 = 1, Integers(0, 1 << 16), Job;
        /// What the head weighs.
        pipeline_parallel_last_stage_less_layers: u32 = 1, Integers(0, 1 << 16), Job;
    }
    /// Memory for time: the same bits, activations computed again.
    activation_checkpoint: ActivationCheckpoint {
        /// none keeps them; selective recomputes as its option says, full every block,
        /// memory_budget as much as it takes.
        mode: RecomputeMode = RecomputeMode::None, Anything, Job;
        /// n: every n-th block; op: of every block norms and gates, at little cost.
        selective_ac_option: Selective = Selective::Every(2), Anything, Job;
        /// Share of the activations that memory_budget keeps.
        memory_budget: f64 = 0.5, Reals(0.0, 1.0), Job;
    }
    /// Checkpoints in PyTorch's DCP format (CKPT-1).
    checkpoint: Checkpoint {
        /// Save and resume.
        enable: bool = true, Anything, Job;
        /// Folder below job.dump_folder, or absolute; the nodes share it. No URL.
        folder: String = "checkpoint".into(), NonEmpty, Node;
        /// Steps between checkpoints.
        interval: u64 = 500, Integers(1, MAX), Job;
        /// async: the step pays only for the copy to memory; disabled: it waits.
        async_mode: AsyncMode = AsyncMode::Async, Anything, Job;
        /// Checkpoints to keep; 0 keeps all.
        keep_latest_k: u32 = 10, Integers(0, 1 << 20), Job;
        /// Save after the first step too, to see that it works.
        enable_first_step_checkpoint: bool = false, Anything, Job;
        /// Save the initial weights as step-0, and end.
        create_seed_checkpoint: bool = false, Anything, Job;
        /// What a new job starts from: a checkpoint, or a folder of them. It is copied into
        /// checkpoint.folder.
        initial_load_path: Option<String> = None, NonEmpty, Job;
        /// Of it, take the weights alone and begin at step 0.
        initial_load_model_only: bool = true, Anything, Job;
        /// It is a Hugging Face model; without a path, the one in model.hf_assets_path.
        initial_load_in_hf: bool = false, Anything, Job;
        /// Which step of it, -1: the newest. Without a path, with --fresh: of this job's own.
        load_step: i64 = -1, AutoOr(0, MAX), Job;
        /// Parts to leave out. Learning rate and data follow the step, which is in train_state.
        exclude_from_loading: Parts = Parts(Vec::new()), Anything, Job;
        /// At the end, write the weights alone too, into export-N.
        last_save_model_only: bool = false, Anything, Job;
        /// The same as a Hugging Face model.
        last_save_in_hf: bool = false, Anything, Job;
        /// Element type of either.
        export_dtype: ExportDtype = ExportDtype::Float32, Anything, Job;
    }
    /// Loss on held-out data.
    validation: Validation {
        /// Validate during training.
        enable: bool = false, Anything, Job;
        /// Steps between validations; the last step always validates.
        freq: u64 = 10, Integers(1, MAX), Job;
        /// Batches of a validation; -1: the whole validation set.
        steps: i64 = -1, AutoOr(1, MAX), Job;
    }
    /// What is logged.
    metrics: Metrics {
        /// Steps between log lines; the first step always logs.
        log_freq: u64 = 10, Integers(1, MAX), Node;
        /// HOST:PORT where Prometheus scrapes /metrics; unset: nowhere. Of the nodes
        /// of --standalone, the first answers.
        prometheus_listen: Option<String> = None, NonEmpty, Node;
        /// Write event files for TensorBoard.
        enable_tensorboard: bool = false, Anything, Node;
        /// Folder for them, below job.dump_folder.
        save_tb_folder: String = "tb".into(), NonEmpty, Node;
    }
    /// Where the time of a step goes.
    profiling: Profiling {
        /// Write traces of compute and communication in Chrome's format.
        enable_profiling: bool = false, Anything, Node;
        /// Folder for them, below job.dump_folder: iteration_N/rankR_trace.json.
        save_traces_folder: String = "profile_traces".into(), NonEmpty, Node;
        /// Steps between traces.
        profile_freq: u64 = 10, Integers(1, MAX), Node;
        /// Steps of a trace.
        profiler_active: u64 = 1, Integers(1, 1 << 20), Node;
    }
    /// Collective communication.
    comm: Comm {
        /// Timeout for creating the NCCL communicators, at start-up and after each
        /// membership change.
        init_timeout_seconds: f64 = 600.0, Above(0.0, 1e9), Node;
    }
    /// Membership, failures and time limits.
    elastic: Elastic {
        /// Fewest nodes that train; below it the job waits.
        min_nodes: u32 = 1, Integers(1, 1 << 16), Job;
        /// Most nodes that train; further ones stand by.
        max_nodes: u32 = 1024, Integers(1, 1 << 16), Job;
        /// Workers, and devices, of this node.
        nproc_per_node: u32 = 1, Integers(1, 1024), Node;
        /// Failures without a committed step between them after which the job gives up.
        max_failures: u32 = 10, Integers(1, 1 << 20), Job;
        /// Nodes that leave, preempted or drained, without a committed step between them
        /// after which the job gives up; counted apart from failures.
        max_preemptions: u32 = 1000, Integers(1, 1 << 20), Job;
        /// Time from a silent node to its replacement in ms; every other limit
        /// of the control group derives from it.
        failure_budget_ms: u64 = 1200, Integers(1, 3_600_000), Job;
        /// Time in which a step must finish; a rank that does not is hung.
        step_timeout_s: f64 = 60.0, Above(0.0, 86_400.0), Job;
        /// ordered gives bit-identical results on any mesh. fast uses NCCL's own reductions
        /// and the fastest attention kernels instead.
        reduction: Reduction = Reduction::Ordered, Anything, Identity;
        /// How this node's tensors reach the ranks of the same machine: auto takes
        /// shared memory where there is some, tcp never.
        tensor_transport: TensorTransport = TensorTransport::Auto, Anything, Node;
        /// Encrypt tensors on their way between machines, with AES-256-GCM.
        encrypt_tensors: bool = false, Anything, Job;
        /// What this node's workers compute with: auto takes a GPU for each where there
        /// are some, cuda refuses to do without.
        device: Device = Device::Auto, Anything, Node;
        /// The worker program; unset: elastic-worker beside elastic.
        worker_bin: Option<String> = None, NonEmpty, Node;
    }
}

impl Key {
    /// `section.name`.
    #[must_use]
    pub fn full_name(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The help in one line.
    #[must_use]
    pub fn help(&self) -> String {
        one_line(self.help)
    }

    /// The range or the choices, as text.
    #[must_use]
    pub fn range(&self) -> String {
        if !self.choices.is_empty() {
            self.choices.join(" | ")
        } else if self.kind == Kind::Bool {
            "true | false".into()
        } else {
            self.allowed.to_string()
        }
    }

    /// The key of that name.
    #[must_use]
    pub fn find(full_name: &str) -> Option<&'static Self> {
        let (section, name) = full_name.split_once('.')?;
        KEYS.iter().find(|key| key.section == section && key.name == name)
    }
}

/// Joins the lines of a doc comment.
pub(super) fn one_line(lines: &[&str]) -> String {
    lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ")
}
