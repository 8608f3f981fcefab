//! The one table of all settings. Types, defaults, ranges, help, parsing, printing, the command line
//! and the identity of a job follow from it: a new setting is one row here, and the code that
//! honours it.

#[macro_use]
mod key;
mod choices;
mod lists;
mod report;

use Allowed::{Above, Anything, AutoOr, Below, Integers, NonEmpty, Reals};
use layouts::{
    model::{BaseFormat, Float8Recipe, Scores},
    pipeline::Schedule,
};

pub use self::{
    choices::*,
    key::{Key, Scope, one_line},
    lists::*,
    report::{REPORTED, Report},
};
use crate::value::{Allowed, Field};

/// The default of `elastic.max_nodes`. It stands for "no limit": nobody means to rent that many.
pub const DEFAULT_MAX_NODES: u32 = 1024;
/// With 30 s steps and the default checkpoint interval, waiting this long for a failing storage
/// costs half as much as the average rollback.
const STORAGE_TIMEOUT_S: f64 = 3600.0;
const MAX: i64 = i64::MAX;

schema! {
    /// The job's description and output folder.
    job: Job {
        /// Output folder for logs, metrics, node state and checkpoints.
        dump_folder: String = "./outputs".into(), NonEmpty, Node;
        /// Free-form description, stored with the job's configuration.
        description: String = "default job".into(), Anything, Node;
        /// Let a restart change the dataset, or settings that affect the results, such as the
        /// learning rate and the batch size.
        reconfigure: bool = false, Anything, Node;
        /// Python script that calls elastic.fit. `elastic run train.py` sets it.
        script: Option<String> = None, NonEmpty, Node;
        /// Arguments of the script, quoted as in a shell. `elastic run train.py -- ARGS` sets it.
        script_args: String = String::new(), Anything, Node;
    }
    /// Model architecture and size. Unset sizes come from model.pretrained, or from model.flavor.
    model: Model {
        /// Hugging Face model to start from: a hub name, a cache snapshot or a folder. It sets
        /// architecture, sizes, weights and tokenizer.
        pretrained: Option<String> = None, NonEmpty, Node;
        /// Branch, tag or commit of model.pretrained; main if unset. The job is pinned to its
        /// commit.
        revision: Option<String> = None, NonEmpty, Job;
        /// Accept a model.pretrained whose config.json has dropout, and train it without.
        disable_dropout: bool = false, Anything, Node;
        /// A built-in architecture, such as llama3, qwen3, gemma3 or deepseek_v3, or a custom one in
        /// elastic.worker_bin.
        name: Name = Name("llama3".into()), NonEmpty, Identity;
        /// Model size: one of torchtitan's such as 8B, one of OpenAI's for gpt2, or byte-1M.
        flavor: Name = Name("byte-1M".into()), NonEmpty, Identity;
        /// Hidden size.
        dim: Option<u32> = None, Integers(1, 1 << 20), Identity later;
        /// Number of transformer layers.
        n_layers: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Number of attention (query) heads.
        n_heads: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Number of key/value heads, for grouped-query attention.
        n_kv_heads: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Size of an attention head. It is dim / n_heads if model.flavor has none.
        head_dim: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Intermediate size of the feed-forward layers.
        hidden_dim: Option<u32> = None, Integers(1, 1 << 24), Identity later;
        /// Vocabulary size.
        vocab_size: Option<u32> = None, Integers(1, 1 << 31), Identity later;
        /// Epsilon of the normalization layers.
        norm_eps: Option<f64> = None, Above(0.0, 1.0), Identity later;
        /// Base frequency of RoPE.
        rope_theta: Option<f64> = None, Above(1.0, f64::MAX), Identity later;
        /// Factor of Llama 3.1 RoPE scaling; 1 disables it.
        rope_scaling_factor: Option<f64> = None, Reals(1.0, 1e6), Identity later;
        /// low_freq_factor of RoPE scaling; 1 if unset.
        rope_low_freq_factor: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// high_freq_factor of RoPE scaling; 4 if unset.
        rope_high_freq_factor: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// Context length before RoPE scaling; 8192 if unset. 0 scales all frequencies, which is
        /// linear scaling.
        rope_original_seq_len: Option<u32> = None, Integers(0, 1 << 31), Identity later;
        /// Token whose input embedding gets no gradient, like pad_token_id in transformers.
        padding_idx: Option<u32> = None, Integers(0, 1 << 31), Identity later;
        /// Size of the learned position embedding (gpt2).
        max_seq_len: Option<u32> = None, Integers(1, 1 << 24), Identity later;
        /// Context length that exports state, if training.seq_len is not longer; LitGPT's block_size.
        context_length: Option<u32> = None, Integers(1, 1 << 31), Job later;
        /// Tie the output projection to the token embedding.
        enable_weight_tying: Option<bool> = None, Anything, Identity later;
        /// Routed experts in each mixture-of-experts layer; 0 makes the model dense.
        num_experts: Option<u32> = None, Integers(0, 4096), Identity later;
        /// Routed experts for each token.
        top_k: Option<u32> = None, Integers(1, 4096), Identity later;
        /// Intermediate size of an expert.
        moe_inter_dim: Option<u32> = None, Integers(1, 1 << 24), Identity later;
        /// Experts that every token passes.
        num_shared_experts: Option<u32> = None, Integers(0, 4096), Identity later;
        /// Layers with experts, as indexes or Python slices: "3:", "1::2" or "0,4".
        moe_layers: Option<String> = None, Anything, Identity later;
        /// Function from the router's logits to scores.
        score_func: Option<Scores> = None, Anything, Identity later;
        /// Normalize the scores of a token's experts to a sum of 1.
        route_norm: Option<bool> = None, Anything, Identity later;
        /// Factor on the scores, after route_norm.
        route_scale: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// Number of expert groups for group-limited routing.
        num_expert_groups: Option<u32> = None, Integers(1, 4096), Identity later;
        /// Number of those groups that a token may use.
        num_limited_groups: Option<u32> = None, Integers(1, 4096), Identity later;
        /// Update of the load-balancing expert bias in each step; 0 disables it.
        load_balance_coeff: Option<f64> = None, Reals(0.0, 1.0), Identity later;
        /// Weight of the auxiliary load-balancing loss; 0 disables it.
        aux_loss_coeff: Option<f64> = None, Reals(0.0, 1e6), Identity later;
        /// Size of the compressed keys and values of multi-head latent attention (MLA); 0
        /// disables MLA.
        kv_lora_rank: Option<u32> = None, Integers(0, 1 << 20), Identity later;
        /// Size of MLA's compressed queries; 0 leaves them uncompressed.
        q_lora_rank: Option<u32> = None, Integers(0, 1 << 20), Identity later;
        /// The part of head_dim that RoPE rotates in MLA.
        qk_rope_head_dim: Option<u32> = None, Integers(2, 1 << 16), Identity later;
        /// Size of a value head in MLA.
        v_head_dim: Option<u32> = None, Integers(1, 1 << 16), Identity later;
        /// Tokens in the sliding attention window; 0 disables it.
        sliding_window: Option<u32> = None, Integers(0, 1 << 31), Identity later;
        /// Layers with that window, written like moe_layers.
        sliding_layers: Option<String> = None, Anything, Identity later;
        /// Layers with RoPE attend within chunks of this many tokens; 0 disables that.
        attention_chunk_size: Option<u32> = None, Integers(0, 1 << 31), Identity later;
        /// Layers without RoPE, written like moe_layers.
        nope_layers: Option<String> = None, Anything, Identity later;
        /// Strength of Llama 4's attention temperature in layers without RoPE; 0 disables it.
        attn_scale: Option<f64> = None, Reals(0.0, 1e6), Identity later;
        /// Positions between increases of that temperature.
        floor_scale: Option<u32> = None, Integers(1, 1 << 31), Identity later;
        /// Apply an RMSNorm without weights to queries and keys in layers with RoPE.
        qk_l2_norm: Option<bool> = None, Anything, Identity later;
        /// Factor of YaRN RoPE scaling; 1 disables it.
        yarn_factor: Option<f64> = None, Reals(1.0, 1e6), Identity later;
        /// Context length before YaRN.
        yarn_original_seq_len: Option<u32> = None, Integers(1, 1 << 31), Identity later;
        /// YaRN keeps frequencies with more rotations than this in the original context.
        yarn_beta_fast: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// YaRN fully scales frequencies with fewer rotations than this.
        yarn_beta_slow: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// Round YaRN's two limits to whole frequency indexes.
        yarn_truncate: Option<bool> = None, Anything, Identity later;
        /// YaRN's mscale, as in transformers.
        yarn_mscale: Option<f64> = None, Reals(0.0, 1e6), Identity later;
        /// YaRN's mscale_all_dim, as in transformers.
        yarn_mscale_all_dim: Option<f64> = None, Reals(0.0, 1e6), Identity later;
        /// The layers with a sliding window have unscaled RoPE with this base; 0 gives them that of
        /// the other layers.
        sliding_rope_theta: Option<f64> = None, Reals(0.0, f64::MAX), Identity later;
        /// Fraction of each head that RoPE rotates.
        partial_rotary_factor: Option<f64> = None, Above(0.0, 1.0), Identity later;
        /// LongRoPE's divisor of each frequency, separated by commas; empty disables LongRoPE.
        longrope_short_factor: Option<String> = None, Anything, Identity later;
        /// The divisors that apply if training.seq_len exceeds longrope_original_seq_len.
        longrope_long_factor: Option<String> = None, Anything, Identity later;
        /// Context length before LongRoPE.
        longrope_original_seq_len: Option<u32> = None, Integers(1, 1 << 31), Identity later;
        /// LongRoPE's factor on the rotated queries and keys.
        longrope_attention_factor: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// Factor on the attention logits; 0 means 1 / sqrt(head_dim).
        attention_multiplier: Option<f64> = None, Reals(0.0, 1e6), Identity later;
        /// Factor on the token embeddings.
        embedding_multiplier: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// Factor on what attention and the feed-forward layer add to the residual stream.
        residual_multiplier: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// Divisor of the output logits.
        logits_scaling: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// Soft cap of the attention logits, cap × tanh(logit / cap); 0 disables it.
        attn_logit_softcapping: Option<f64> = None, Reals(0.0, 1e3), Identity later;
        /// The same for the output logits.
        final_logit_softcapping: Option<f64> = None, Reals(0.0, 1e6), Identity later;
        /// Attention mask. block_causal keeps attention within each document, as delimited by the
        /// tokenizer's EOS or BOS token.
        attn_mask_type: MaskType = MaskType::Causal, Anything, Identity later;
        /// Sizes of a custom model. elastic.worker_bin reports them at start-up, so leave this
        /// unset.
        footprint: Option<String> = None, NonEmpty, Identity later;
        /// Hugging Face folder with tokenizer.json and config.json, and the weights for
        /// checkpoint.initial_load_in_hf.
        hf_assets_path: Option<String> = None, NonEmpty, Node;
        /// `["quantize.linear.float8"]` computes the linear layers in float8.
        converters: NameList = NameList::default(), Anything, Identity later;
    }
    /// Supervised fine-tuning on instructions or conversations.
    sft: Sft {
        /// Read training.dataset_path as Alpaca records or chat messages.
        enable: bool = false, Anything, Node;
        /// chat uses the model's chat template, alpaca the Alpaca prompt, and plain neither. auto
        /// prefers the template.
        prompt_style: PromptStyle = PromptStyle::Auto, Anything, Node;
        /// Jinja file to use instead of the model's chat template.
        chat_template: Option<String> = None, NonEmpty, Node;
        /// Compute the loss on responses only.
        mask_prompt: bool = true, Anything, Node;
        /// Put several examples into a sequence. They do not attend to each other.
        packing: bool = true, Anything, Node;
        /// Examples per optimizer step, on average. training.global_batch_size and a shorter
        /// training.seq_len then follow from the data.
        examples_per_step: Option<u32> = None, Integers(1, 1 << 24), Node later;
        /// Treat training.seq_len as a limit, and shorten it to what the examples need. That also
        /// happens if it is unset.
        fit_seq_len: bool = false, Anything, Node later;
        /// Fraction of the examples that is held out for validation.
        val_split_fraction: f64 = 0.0, Below(0.0, 1.0), Node;
        /// Other names for fields, as FIELD=COLUMN pairs such as instruction=question,output=answer.
        /// COLUMN= leaves a column out.
        columns: NameList = NameList::default(), Anything, Node later;
        /// Convert records as LitGPT does for this dataset. --data Deita and LongForm set it.
        litgpt_records: Option<LitgptRecords> = None, Anything, Node later;
        /// For a model that the engine lacks, compute the loss in tiles. This changes the
        /// rounding, so only new jobs do by default.
        tiled_loss: Option<bool> = None, Anything, Node later;
        /// Read the images of the chats, through the model's own processor. transformers and TRL
        /// then train the job.
        images: bool = false, Anything, Node later;
    }
    /// Direct preference optimization (DPO) on pairs of a chosen and a rejected answer, by TRL.
    dpo: Dpo {
        /// Read training.dataset_path as preference pairs. The settings of `[sft]` apply to them.
        enable: bool = false, Anything, Node later;
        /// How firmly the model is held to the one that it starts from.
        beta: f64 = 0.1, Above(0.0, f64::MAX), Node later;
        /// TRL's loss types, such as sigmoid, ipo or hinge. Several are added up.
        loss_type: NameList = NameList(vec!["sigmoid".into()]), Anything, Node later;
        /// The share of the pairs whose labels are taken to be wrong, for the loss types that use it.
        label_smoothing: f64 = 0.0, Below(0.0, 0.5), Node later;
    }
    /// Low-rank adapters (LoRA) over frozen weights.
    lora: Lora {
        /// Rank of the adapters; 0 trains the whole model.
        r: u32 = 0, Integers(0, 1 << 16), Identity later;
        /// An adapter's output is scaled by alpha / r.
        alpha: f64 = 16.0, Above(0.0, f64::MAX), Identity later;
        /// Dropout probability of an adapter's input.
        dropout: f64 = 0.0, Below(0.0, 1.0), Identity later;
        /// Linear layers that get adapters, as transformers or torchtitan names them. all-linear
        /// omits the head, routers and routed experts.
        target_modules: NameList = NameList(vec!["q_proj".into(), "v_proj".into()]),
            Anything, Identity later;
        /// Tokens whose embedding and output rows are trained too, as ids or slices: "2,100:104". If
        /// unset, the untrained ones.
        trainable_token_indices: Option<String> = None, NonEmpty, Identity later;
        /// Make checkpoint.last_save_in_hf and last_save_model_only export a merged model instead of adapters.
        merge: bool = false, Anything, Job;
    }
    /// Quantized frozen weights (QLoRA), and the settings of the float8 converter.
    quantize: Quantize {
        /// Format of the frozen matrices under LoRA. nf4-dq adds double quantization.
        base: BaseFormat = BaseFormat::Plain, Anything, Identity later;
        /// How operands are scaled; tensorwise if unset.
        recipe_name in "linear.float8": Option<Float8Recipe> = None, Anything, Identity later;
        /// Layers whose name contains one of these are not converted. auto_filter_small_kn matches
        /// small matrices.
        filter_fqns in "linear.float8": NameList = NameList::default(), Anything, Identity later;
        /// All-gather sharded weights in float8, with tensorwise scaling. It does not affect the
        /// results.
        enable_fsdp_float8_all_gather in "linear.float8": bool = false, Anything, Job;
        /// Multiply the float8 values in float32, for devices without float8 matmuls.
        emulate in "linear.float8": bool = false, Anything, Identity later;
    }
    /// The optimizer.
    optimizer: Optimizer {
        /// AdamW uses decoupled weight decay. Adam and SGD add it to the gradient. Muon updates the
        /// layers' matrices, and AdamW the rest.
        name: Algorithm = Algorithm::AdamW, Anything, Identity;
        /// Peak learning rate. If unset, a new job on pretrained weights takes 2e-4 with LoRA, and
        /// 2e-5 without.
        lr: f64 = 8e-4, Reals(0.0, f64::MAX), Identity;
        /// Decay rate of Adam's first moment.
        beta1: f64 = 0.9, Below(0.0, 1.0), Identity;
        /// Decay rate of Adam's second moment.
        beta2: f64 = 0.95, Below(0.0, 1.0), Identity;
        /// Epsilon in Adam's denominator.
        eps: f64 = 1e-8, Above(0.0, f64::MAX), Identity;
        /// Weight decay.
        weight_decay: f64 = 0.1, Reals(0.0, f64::MAX), Identity;
        /// Momentum of SGD.
        momentum: f64 = 0.0, Below(0.0, 1.0), Identity later;
        /// Name patterns with their own weight_decay, lr_scale or muon=false, such as
        /// `["*norm.weight weight_decay=0"]`. The first match counts.
        param_groups: NameList = NameList::default(), Anything, Identity later;
        /// Peak learning rate of Muon's matrices; optimizer.lr if unset.
        muon_lr: Option<f64> = None, Reals(0.0, f64::MAX), Identity later;
        /// Momentum of Muon.
        muon_momentum: f64 = 0.95, Below(0.0, 1.0), Identity later;
        /// Use Nesterov momentum in Muon.
        muon_nesterov: bool = true, Anything, Identity later;
        /// Newton-Schulz iterations of Muon.
        muon_ns_steps: u32 = 5, Integers(1, 99), Identity later;
        /// How Muon scales its learning rate by a matrix's shape. match_rms_adamw suits AdamW's
        /// rate; original needs a larger muon_lr.
        muon_adjust_lr_fn: AdjustLr = AdjustLr::MatchRmsAdamW, Anything, Identity later;
    }
    /// Warmup-stable-decay learning rate schedule.
    lr_scheduler: LrScheduler {
        /// Number of linear warmup steps. If unset, a new job takes a tenth of its steps, up to 200.
        warmup_steps: u64 = 200, Integers(0, MAX), Identity;
        /// Fraction of a new job's schedule spent warming up. It replaces warmup_steps.
        warmup_ratio: Option<f64> = None, Reals(0.0, 1.0), Node later;
        /// Length of the schedule; training.steps if unset. If set, training.steps can be raised
        /// only up to it.
        total_steps: Option<u64> = None, Integers(1, MAX), Identity;
        /// The step at which the warmup begins. If unset, 0, or the step at which a finished
        /// fine-tune got new data.
        start_step: u64 = 0, Integers(0, MAX), Identity later;
        /// Fraction of the schedule spent decaying. If unset, the decay starts right after the
        /// warmup.
        decay_ratio: Option<f64> = None, Reals(0.0, 1.0), Identity;
        /// Shape of the decay.
        decay_type: DecayType = DecayType::Linear, Anything, Identity;
        /// Final learning rate, as a fraction of the peak.
        min_lr_factor: f64 = 0.0, Reals(0.0, 1.0), Identity;
    }
    /// Dataset, batch sizes, precision and number of steps.
    training: Training {
        /// A prepared dataset or raw files, by path, bucket URL or hf://datasets/OWNER/NAME.
        /// "0.7:web,0.3:code" is a weighted mixture.
        dataset_path: String = "./data".into(), NonEmpty, Node;
        /// The commits of hub datasets, as OWNER/NAME@REVISION=COMMIT, and the rules for their
        /// files. A job records them, so leave this unset.
        dataset_commits: NameList = NameList::default(), Anything, Node later;
        /// Field or column that holds the text in raw files.
        dataset_text_key: String = "text".into(), NonEmpty, Node;
        /// Version of the rules that turn raw files into tokens. A new job has the newest, and a
        /// stored one keeps its own, so leave this unset.
        dataset_reader: Option<u32> = None, Integers(1, 8), Node later;
        /// Folder for tokenized raw files and for shards from buckets. If unset,
        /// ~/.cache/elastic/datasets.
        dataset_cache_folder: Option<String> = None, NonEmpty, Node;
        /// Disk space in GB for shards from buckets. Splits that do not fit are streamed.
        dataset_cache_gb: f64 = 10.0, Reals(0.0, 1e6), Node;
        /// Sequences per micro-batch. It is also the micro-batch size of pipeline parallelism.
        local_batch_size: u32 = 8, Integers(1, 1 << 20), Identity;
        /// Sequences per step, kept by gradient accumulation. -1 means local_batch_size × initial
        /// data-parallel degree × pipeline stages.
        global_batch_size: i64 = -1, AutoOr(1, 1 << 31), Identity;
        /// Smaller batches than global_batch_size: "0:256,1000:512" uses 256 sequences from the
        /// start and 512 after step 1000.
        batch_size_schedule: Skips = Skips(Vec::new()), Anything, Identity later;
        /// Other weights for the datasets of dataset_path, in their order: `["5000: 0.2 0.8"]`
        /// applies after step 5000.
        mixture_schedule: NameList = NameList::default(), Anything, Identity later;
        /// Sequence length in tokens. If unset, a new fine-tune takes that of its longest example.
        seq_len: u32 = 2048, Integers(1, 1 << 24), Identity;
        /// Maximum gradient norm; inf disables gradient clipping.
        max_norm: f64 = 1.0, Above(0.0, f64::INFINITY), Identity;
        /// Weight of the z-loss, the squared logsumexp of the logits. The reported loss leaves it
        /// out.
        z_loss_coeff: f64 = 0.0, Reals(0.0, 0.01), Identity later;
        /// Weight of the same loss on the routers' logits, averaged over the layers with experts.
        router_z_loss_coeff: f64 = 0.0, Reals(0.0, 1.0), Identity later;
        /// Skip the update of a step whose loss or gradient norm is this many standard deviations
        /// above the recent mean. Off if unset.
        spike_sigma: Option<f64> = None, Above(0.0, 1e6), Identity later;
        /// Number of recent steps that spike_sigma compares with.
        spike_window: u32 = 128, Integers(4, 1024), Identity later;
        /// Number of optimizer steps to train for.
        steps: u64 = 10_000, Integers(1, MAX), Job;
        /// Number of passes over the dataset. It sets training.steps, or lowers it if that is set.
        epochs: Option<f64> = None, Above(0.0, 1e6), Job;
        /// Dtype of master weights, optimizer state and reduced gradients.
        dtype: Precision = Precision::Float32, Anything, Identity;
        /// Compute dtype of the forward and backward passes. If unset, a new job takes bfloat16 on
        /// GPUs that have it.
        mixed_precision_param: ComputePrecision = ComputePrecision::default(), Anything, Identity later;
        /// Dtype in which gradients are accumulated and sent. bfloat16 halves the bytes of
        /// gradient reduction, and rounds every addition.
        mixed_precision_reduce: ReducePrecision = ReducePrecision::Float32, Anything, Identity later;
        /// On GPUs, keep master weights and optimizer state in host memory and run the
        /// optimizer on the CPU.
        enable_cpu_offload: bool = false, Anything, Node;
        /// Seed for weight initialization and data order.
        seed: u64 = 42, Integers(0, MAX), Identity;
        /// A step with a non-finite loss or gradient is skipped. After this many in a row, the run
        /// has diverged.
        max_non_finite_steps: u32 = 10, Integers(1, 1 << 30), Job;
        /// The loss has exploded after this many steps far above its best level. The run has then
        /// diverged. 0 turns it off.
        max_high_loss_steps: u32 = 50, Integers(0, 1 << 30), Job later;
        /// How often a diverged run may return to a healthy checkpoint and skip the batches since.
        /// Entries of skip_batches count.
        max_rollbacks: u32 = 0, Integers(0, 1000), Job;
        /// Data to leave out: "500:20,900:5" skips 20 global batches after step 500 and 5 after
        /// step 900. Rollbacks add entries.
        skip_batches: Skips = Skips(Vec::new()), Anything, Job;
    }
    /// Data, tensor, context and pipeline parallelism. The data-parallel degree follows the
    /// number of live nodes.
    parallelism: Parallelism {
        /// none is DDP. zero1 shards optimizer state, zero2 also gradients, zero3 (FSDP) also
        /// weights. hybrid is HSDP. auto picks the fastest.
        sharding: ShardingMode = ShardingMode::None, Anything, Job;
        /// Number of HSDP replicas, with zero2 or zero3. -1 derives it from the shard degree.
        data_parallel_replicate_degree: i64 = 1, AutoOr(1, 1 << 20), Job;
        /// Number of ranks that FSDP shards over. -1 uses all ranks of a replica. If sharding is
        /// unset, a written degree selects it; 1 is DDP.
        data_parallel_shard_degree: i64 = -1, AutoOr(1, 1 << 20), Job;
        /// Whether FSDP frees gathered weights after the forward pass. default keeps them under
        /// pipeline parallelism, and frozen ones that fit.
        fsdp_reshard_after_forward: Reshard = Reshard::default(), Anything, Job;
        /// The most micro-batches that share one all-gather and reduce-scatter of FSDP or ZeRO-2.
        /// Unset, as many as fit in memory, or 1 for a script.
        fsdp_max_micro_batches: Option<u32> = None, Integers(1, 1 << 20), Job later;
        /// Gradient bucket size in MiB for DDP and ZeRO-1. Buckets are reduced while the backward
        /// pass continues.
        bucket_cap_mb: u32 = 25, Integers(0, 1 << 20), Job;
        /// Tensor-parallel (TP) degree, including sequence parallelism. A TP group is placed on
        /// one node when it fits.
        tensor_parallel_degree: u32 = 1, Integers(1, 1 << 12), Identity later;
        /// With TP, all-gather the logits instead of computing the loss on vocabulary shards.
        disable_loss_parallel: bool = false, Anything, Identity later;
        /// With TP on GPUs, overlap all-gathers and reduce-scatters with their matmuls. It changes
        /// the rounding.
        enable_async_tensor_parallel: bool = false, Anything, Job later;
        /// Expert-parallel (EP) degree: the number of ranks that divide the experts. It must be 1
        /// or a multiple of the TP degree.
        expert_parallel_degree: u32 = 1, Integers(1, 1 << 12), Identity later;
        /// Context-parallel (CP) degree: the number of ranks that each sequence is split over.
        context_parallel_degree: u32 = 1, Integers(1, 1 << 12), Identity later;
        /// allgather collects all keys and values at once. alltoall (ring attention) needs less
        /// memory. The results are identical.
        context_parallel_rotate_method: RotateMethod = RotateMethod::AllGather, Anything, Job;
        /// Number of pipeline-parallel (PP) stages. It shrinks while there are too few ranks for
        /// one pipeline.
        pipeline_parallel_degree: u32 = 1, Integers(1, 1 << 12), Job;
        /// Pipeline schedule. It does not affect the results.
        pipeline_parallel_schedule: Schedule = Schedule::OneForwardOneBackward, Anything, Job;
        /// Layers per virtual stage of Interleaved1F1B. If unset, each rank has two virtual
        /// stages.
        pipeline_parallel_layers_per_stage: Option<u32> = None, Integers(1, 1 << 16), Job;
        /// Modules of each pipeline stage, such as `[["tok_embeddings", "layers.0"], …]`. If
        /// empty, layers are split evenly.
        module_fqns_per_model_part: Modules = Modules(Vec::new()), Anything, Job;
        /// Number of layers that the embedding counts as when stages are balanced.
        pipeline_parallel_first_stage_less_layers: u32 = 1, Integers(0, 1 << 16), Job;
        /// Number of layers that the output head counts as when stages are balanced.
        pipeline_parallel_last_stage_less_layers: u32 = 1, Integers(0, 1 << 16), Job;
    }
    /// Activation checkpointing saves memory by recomputing activations. It does not affect the
    /// results.
    activation_checkpoint: ActivationCheckpoint {
        /// full recomputes every layer, and auto does so only if the job needs it to fit. selective
        /// and memory_budget follow the next two settings.
        mode: RecomputeMode = RecomputeMode::None, Anything, Job;
        /// A number n recomputes every n-th layer. op recomputes the norms and gating of every
        /// layer, but no matmuls.
        selective_ac_option: Selective = Selective::Every(2), Anything, Job;
        /// Fraction of the activations to keep in memory_budget mode.
        memory_budget: f64 = 0.5, Reals(0.0, 1.0), Job;
    }
    /// Checkpoints in the PyTorch Distributed Checkpoint (DCP) format.
    checkpoint: Checkpoint {
        /// Save checkpoints and resume from them.
        enable: bool = true, Anything, Job;
        /// Checkpoint folder that all nodes share, absolute or relative to job.dump_folder, or an
        /// s3://, gs:// or az:// URL.
        folder: String = "checkpoint".into(), NonEmpty, Node;
        /// Steps between checkpoints.
        interval: u64 = 500, Integers(1, MAX), Job;
        /// Also save when this many minutes have passed since the previous save.
        interval_minutes: Option<f64> = None, Above(0.0, 1e6), Job;
        /// Also save checkpoints that time and rotate themselves, to shorten rollbacks.
        /// interval_minutes replaces them.
        recovery: bool = true, Anything, Job later;
        /// async writes in the background, from memory that GPUs pin if they can.
        /// async_with_pinned_mem fails if they cannot. disabled blocks.
        async_mode: AsyncMode = AsyncMode::Async, Anything, Node;
        /// Number of checkpoints to keep; 0 keeps all.
        keep_latest_k: u32 = 10, Integers(0, 1 << 20), Job;
        /// Also keep the checkpoint with the lowest validation loss, among those whose step was
        /// validated. If unset, a new job that validates does.
        keep_best: bool = false, Anything, Job later;
        /// Steps between checkpoints that are never deleted, and that keep_latest_k does not count.
        /// A multiple of interval.
        permanent_interval: Option<u64> = None, Integers(1, MAX), Job later;
        /// Command that the leader runs after each checkpoint, without a shell. The arguments
        /// {checkpoint} and {step} are replaced.
        command: Option<String> = None, NonEmpty, Node later;
        /// Time after which that command is killed.
        command_timeout_s: f64 = 3600.0, Above(0.0, 604_800.0), Node later;
        /// Save a script's frozen weights. If false, checkpoints hold only their checksums. The
        /// built-in engine always saves them once.
        save_frozen_weights: bool = true, Anything, Job later;
        /// Also save after the first step, to find storage problems early.
        enable_first_step_checkpoint: bool = false, Anything, Job;
        /// Save the initial weights as step-0 and exit.
        create_seed_checkpoint: bool = false, Anything, Job;
        /// Checkpoint, or folder of checkpoints, to initialize a new job from. It is copied into
        /// checkpoint.folder.
        initial_load_path: Option<String> = None, NonEmpty, Job;
        /// Load only the weights of the initial checkpoint, and start at step 0.
        initial_load_model_only: bool = true, Anything, Job;
        /// The initial checkpoint is a Hugging Face or LitGPT model. Its path defaults to
        /// model.hf_assets_path.
        initial_load_in_hf: bool = false, Anything, Job;
        /// Step to load from initial_load_path; -1 is the latest. With --fresh and no path, it
        /// selects one of this job's checkpoints.
        load_step: i64 = -1, AutoOr(0, MAX), Job;
        /// Parts of the initial checkpoint to skip. Learning rate and data position follow the
        /// step, which is in train_state.
        exclude_from_loading: Parts = Parts(Vec::new()), Anything, Job;
        /// After the last step, also export the weights to export-N.
        last_save_model_only: bool = false, Anything, Job;
        /// After the last step, also export the weights in Hugging Face format.
        last_save_in_hf: bool = false, Anything, Job;
        /// After the last step, also export the weights as LitGPT's lit_model.pth.
        last_save_in_litgpt: bool = false, Anything, Job later;
        /// Dtype of the exported weights.
        export_dtype: ExportDtype = ExportDtype::Float32, Anything, Job;
    }
    /// Loss on held-out data.
    validation: Validation {
        /// Validate during training.
        enable: bool = false, Anything, Job;
        /// Steps between validations; the last step always validates. If unset, a new job fits it
        /// to its length.
        freq: u64 = 10, Integers(1, MAX), Job;
        /// Micro-batches per validation (whole batches in `fit`); -1 reads the whole set. If unset,
        /// the engine reads up to 50.
        steps: i64 = -1, AutoOr(1, MAX), Job;
        /// Also validate before the first step. If unset, a new fine-tune does.
        on_start: bool = false, Anything, Job later;
        /// Finish the job after this many validations in a row without a lower loss. Off if unset.
        patience: Option<u32> = None, Integers(1, 1 << 20), Job later;
    }
    /// Logging, experiment trackers and Prometheus.
    metrics: Metrics {
        /// Steps between log lines; the first step always logs.
        log_freq: u64 = 10, Integers(1, MAX), Node;
        /// HOST:PORT on which to serve /metrics for Prometheus. With --standalone, only the first
        /// node serves it.
        prometheus_listen: Option<String> = None, NonEmpty, Node;
        /// Write event files for TensorBoard.
        enable_tensorboard: bool = false, Anything, Node;
        /// TensorBoard folder, relative to job.dump_folder.
        save_tb_folder: String = "tb".into(), NonEmpty, Node;
        /// Size in MiB at which metrics.jsonl and events.jsonl rotate, to NAME.000001.jsonl and so
        /// on. Unset, each stays one file.
        rotate_mib: Option<u32> = None, Integers(1, 1 << 20), Node later;
        /// Log to Weights & Biases, through the Python package wandb and with its WANDB_ variables.
        enable_wandb: bool = false, Anything, Node later;
        /// Log to the MLflow server at MLFLOW_TRACKING_URI.
        enable_mlflow: bool = false, Anything, Node later;
    }
    /// Profiler traces.
    profiling: Profiling {
        /// Write Chrome traces of compute and communication.
        enable_profiling: bool = false, Anything, Node;
        /// Trace folder, relative to job.dump_folder. The files are iteration_N/rankR_trace.json.
        save_traces_folder: String = "profile_traces".into(), NonEmpty, Node;
        /// Steps between traces.
        profile_freq: u64 = 10, Integers(1, MAX), Node;
        /// Number of steps in each trace.
        profiler_active: u64 = 1, Integers(1, 1 << 20), Node;
    }
    /// Collective communication.
    comm: Comm {
        /// Timeout for creating the NCCL communicators, at start-up and after each
        /// membership change.
        init_timeout_seconds: f64 = 600.0, Above(0.0, 1e9), Node;
    }
    /// Membership, fault tolerance and devices.
    elastic: Elastic {
        /// Minimum number of nodes. With fewer, the job waits.
        min_nodes: u32 = 1, Integers(1, 1 << 16), Job;
        /// Maximum number of training nodes. Additional nodes are idle spares.
        max_nodes: u32 = DEFAULT_MAX_NODES, Integers(1, 1 << 16), Job;
        /// Number of worker processes on this node, one per GPU. If unset, one for each visible GPU,
        /// or 1 on the CPU.
        nproc_per_node: u32 = 1, Integers(1, 1024), Node;
        /// Whether an unset elastic.nproc_per_node takes all visible GPUs. If unset, true for a new
        /// job, and otherwise the job's.
        use_all_gpus: bool = false, Anything, Node later;
        /// The job fails after this many failures without a committed step between them.
        max_failures: u32 = 10, Integers(1, 1 << 20), Job;
        /// Exclude a node whose workers crash or hang this many times in a day, or more if other
        /// nodes fail too. 0 never blames a node.
        max_node_failures: u32 = 5, Integers(0, 100), Job later;
        /// Command that runs before workers start, without a shell. Unless it exits with 0, the
        /// node is excluded.
        health_command: Option<String> = None, NonEmpty, Node later;
        /// Time after which that command is killed. It is then tried again.
        health_timeout_s: f64 = 300.0, Above(0.0, 86_400.0), Node later;
        /// The job fails after this many preemptions or drains without a committed step between
        /// them. They do not count as failures.
        max_preemptions: u32 = 1000, Integers(1, 1 << 20), Job;
        /// Where to poll for this machine's preemption notice: aws, gcp, azure or file:PATH. Off if
        /// unset.
        preemption_notice: Option<String> = None, NonEmpty, Node;
        /// URL of the instance metadata service, instead of the provider's standard address.
        preemption_endpoint: Option<String> = None, NonEmpty, Node;
        /// Seconds from GCP's preemption notice to the end of the VM. Unset, it is 30. Add the VM's
        /// --preemption-notice-duration, if it has one.
        preemption_notice_s: Option<u32> = None, Integers(1, 900), Node later;
        /// Time allowed for detecting and replacing an unresponsive node. Heartbeat, lease and
        /// election timeouts derive from it.
        failure_budget_ms: u64 = 1200, Integers(1, 3_600_000), Job;
        /// A rank without progress for this long counts as hung.
        /// Phases outside a step, such as loading and saving, get ten times as long.
        step_timeout_s: f64 = 60.0, Above(0.0, 86_400.0), Job;
        /// How long to hold the state and retry when a stop's checkpoint, the last one or a node's
        /// Raft store cannot be written.
        storage_timeout_s: f64 = STORAGE_TIMEOUT_S, Reals(0.0, 604_800.0), Job later;
        /// Keep copies of each shard in other nodes' host memory, so that losing nodes causes no
        /// rollback. auto does so where memory allows.
        peer_copies: PeerCopies = PeerCopies::Auto, Anything, Job;
        /// Peer copies of each shard, as far as host memory allows. So many nodes can be lost at
        /// once without a rollback.
        max_peer_copies: u32 = layouts::peers::DEFAULT_COPIES, Integers(1, 8), Job later;
        /// Create the NCCL communicators for a join or a departure while the old mesh still trains.
        background_connect: bool = true, Anything, Job later;
        /// Joining nodes are idle until they add this many percent to the ranks, or until the mesh
        /// changes anyway. See `torchrun --min-growth`.
        min_growth: u32 = 0, Integers(0, 10_000), Job later;
        /// auto tests links between nodes after an NCCL failure or a slowdown. always also tests
        /// all of them before each mesh trains.
        probe_links: ProbeLinks = ProbeLinks::Auto, Anything, Job later;
        /// This node's zone or rack. Peer copies go to another one where possible, which clouds bill
        /// between zones.
        failure_domain: Option<String> = None, NonEmpty, Node;
        /// report names a slow rank, rebalance also gives it fewer micro-batches, and replace also
        /// swaps or drops its node when that is faster.
        stragglers: Stragglers = Stragglers::Replace, Anything, Job;
        /// Most steps between checks for silent data corruption; saves are checked too. 0 or
        /// reduction = fast turns the checks off.
        sdc_check_interval: u64 = 128, Integers(0, MAX), Job;
        /// ordered gives bit-identical results on any mesh. fast uses NCCL's own reductions
        /// and the fastest attention kernels instead.
        reduction: Reduction = Reduction::Ordered, Anything, Identity;
        /// One rank computes sha256, and all ranks compute checksum in seconds. auto is sha256, and
        /// both above a billion trained parameters.
        final_digest: FinalDigest = FinalDigest::Auto, Anything, Job later;
        /// CPU threads that each worker computes with. Results can depend on it, so it is fixed
        /// for the job.
        compute_threads: u32 = 1, Integers(1, 1024), Identity later;
        /// Transport of CPU collectives within a machine. auto uses shared memory when
        /// available. It does not affect NCCL.
        tensor_transport: TensorTransport = TensorTransport::Auto, Anything, Node;
        /// Encrypt tensor traffic between machines with AES-256-GCM. CPU training only: NCCL
        /// traffic cannot be encrypted.
        encrypt_tensors: bool = false, Anything, Job;
        /// Training device. auto uses the CPU only if no GPU is visible, and fails if one cannot be
        /// used. cuda also fails without GPUs.
        device: Device = Device::Auto, Anything, Node;
        /// Use the engine's fused GPU kernels, if they pass their check at a worker's start. All
        /// nodes must agree.
        fused_kernels: bool = true, Anything, Node later;
        /// Refuse to train if the GPU's optimizer, norm or reduction kernels give other values than
        /// the CPU.
        check_kernels: bool = true, Anything, Node later;
        /// Path of the worker program. It defaults to elastic-worker next to elastic.
        worker_bin: Option<String> = None, NonEmpty, Node;
    }
}
