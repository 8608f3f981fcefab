//! Every kind of job gets past libtorch's kernel choice and argument checks.

use super::job::Job;

const FAMILIES: [&str; 17] = [
    "gemma2",
    "gemma3",
    "phi3",
    "mixtral",
    "smollm3",
    "olmo3",
    "granite",
    "llama2",
    "llama3",
    "llama4",
    "mistral",
    "qwen2",
    "qwen3",
    "qwen3_moe",
    "deepseek_v3",
    "gpt_oss",
    "gpt2",
];
const REDUCTIONS: [&str; 2] = ["ordered", "fast"];

const FLOAT8: &str = r#"model.converters=["quantize.linear.float8"]"#;
const TP: &str = "parallelism.tensor_parallel_degree=2";
const CP: &str = "parallelism.context_parallel_degree=2";
const PP: &str = "parallelism.pipeline_parallel_degree=2";
const DOCUMENTS: &str = "model.attn_mask_type=block_causal";

/// cuDNN's attention and `exp2` are compiled at run time.
#[test]
fn fast_rowwise_float8_finds_nvrtc() {
    let keys = format!(
        "elastic.reduction=fast model.n_layers=1 {FLOAT8} quantize.linear.float8.recipe_name=rowwise"
    );
    let logs = Job::new(1, &keys).run().unwrap_or_else(|output| panic!("{output}"));
    assert!(logs[0].contains("nccl create") && !logs[0].contains("allocate driver"));
}

/// Runs each job with both reductions, and reports all that fail.
fn check(jobs: impl IntoIterator<Item = (u32, String)>) {
    let mut failures = Vec::new();
    for (nodes, keys) in jobs {
        for reduction in REDUCTIONS {
            let keys = format!("{keys} elastic.reduction={reduction}");
            let outcome = Job::new(nodes, &keys).run().err();
            eprintln!("{keys}: {}", outcome.as_deref().unwrap_or("ok"));
            failures.extend(outcome.map(|_| keys));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

fn check_families(dtype: &str) {
    let keys = |family| format!("model.name={family} training.mixed_precision_param={dtype}");
    check(FAMILIES.map(|family| (1, keys(family))));
}

#[test]
#[ignore = "campaign: 34 jobs"]
fn campaign_every_family_in_float32() {
    check_families("float32");
}

#[test]
#[ignore = "campaign: 34 jobs"]
fn campaign_every_family_in_bfloat16() {
    check_families("bfloat16");
}

#[test]
#[ignore = "campaign: 34 jobs"]
fn campaign_every_family_in_float16() {
    check_families("float16");
}

#[test]
#[ignore = "campaign: 25 jobs"]
fn campaign_every_gpu_of_spot_fleets_finds_its_kernels_or_refuses() {
    let run = |gpu, nodes, keys: &str| Job::new(nodes, keys).with("NULL_CUDA_GPU", gpu).run();
    for gpu in ["A100", "T4", "A10G", "L4", "RTX5090"] {
        let others = [(1, DOCUMENTS), (1, "model.name=deepseek_v3"), (1, "model.name=gpt_oss")];
        for (nodes, keys) in others.into_iter().chain([(2, CP)]) {
            run(gpu, nodes, keys).unwrap_or_else(|output| panic!("{gpu}, {keys}: {output}"));
        }
        match run(gpu, 1, FLOAT8) {
            Ok(_) => assert!(matches!(gpu, "L4" | "RTX5090")),
            Err(output) => assert!(output.contains("has no float8 matmuls"), "{gpu}: {output}"),
        }
    }
}

#[test]
#[ignore = "campaign: 10 jobs"]
fn campaign_data_parallelism() {
    let pairs =
        ["none", "zero1", "zero2", "zero3"].map(|of| (2, format!("parallelism.sharding={of}")));
    check(pairs.into_iter().chain([(4, "parallelism.data_parallel_replicate_degree=2".into())]));
}

#[test]
#[ignore = "campaign: 6 jobs"]
fn campaign_tensor_parallelism() {
    check([
        (4, TP.into()),
        (2, format!("{TP} model.name=gpt2 training.mixed_precision_param=float16")),
        (2, format!("{TP} parallelism.disable_loss_parallel=true")),
    ]);
}

#[test]
#[ignore = "campaign: 6 jobs"]
fn campaign_context_parallelism() {
    check([
        (2, CP.into()),
        (2, format!("{CP} training.mixed_precision_param=float32")),
        (2, format!("{CP} parallelism.context_parallel_rotate_method=alltoall")),
    ]);
}

#[test]
#[ignore = "campaign: 8 jobs"]
fn campaign_pipeline_parallelism() {
    let schedules = ["1F1B", "GPipe", "Interleaved1F1B", "ZeroBubble"];
    check(schedules.map(|of| (2, format!("{PP} parallelism.pipeline_parallel_schedule={of}"))));
}

#[test]
#[ignore = "campaign: 20 jobs"]
fn campaign_float8_lora_and_memory_options() {
    let float8 = |key: &str| format!("{FLOAT8} quantize.linear.float8.{key}");
    check([
        (1, float8("recipe_name=tensorwise")),
        (1, float8("recipe_name=rowwise")),
        (1, float8("recipe_name=rowwise_with_gw_hp")),
        (2, float8("enable_fsdp_float8_all_gather=true")),
        (2, "optimizer.name=Muon training.z_loss_coeff=1e-4".into()),
        (1, "lora.r=8 lora.dropout=0.1".into()),
        (1, "lora.r=8 quantize.base=nf4-dq".into()),
        (1, "activation_checkpoint.mode=full optimizer.name=SGD".into()),
        (
            1,
            "activation_checkpoint.mode=selective activation_checkpoint.selective_ac_option=op"
                .into(),
        ),
        (1, "training.enable_cpu_offload=true checkpoint.async_mode=async_with_pinned_mem".into()),
    ]);
}

#[test]
#[ignore = "campaign: 4 jobs"]
fn campaign_document_masks() {
    check([
        (1, format!("{DOCUMENTS} validation.enable=true validation.steps=1")),
        (2, format!("{DOCUMENTS} {CP}")),
    ]);
}

#[test]
#[ignore = "campaign: 4 jobs"]
fn campaign_windows_and_odd_vocabularies() {
    check([
        (2, format!("{CP} {DOCUMENTS} model.sliding_window=5")),
        (2, format!("{TP} model.vocab_size=257")),
    ]);
}

#[test]
#[ignore = "campaign: 3 jobs"]
fn campaign_expert_parallelism() {
    // The made-up row counts fill every download of their size, also one of an integrity check.
    const EP: &str =
        "parallelism.expert_parallel_degree=2 model.top_k=2 elastic.sdc_check_interval=0";
    // The host reads how many rows each rank sends to each: half of its tokens' two choices.
    for (keys, tokens) in [
        (format!("{EP} model.name=qwen3_moe"), 64),
        (format!("{EP} {TP} model.name=deepseek_v3 elastic.reduction=fast"), 32),
        (format!("{EP} {TP} model.name=gpt_oss"), 32),
    ] {
        let job = Job::new(2, &keys).with("NULL_CUDA_DOWNLOAD", format!("4x{tokens}"));
        job.run().unwrap_or_else(|output| panic!("{keys}: {output}"));
    }
}
