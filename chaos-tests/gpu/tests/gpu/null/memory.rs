//! What the real caching allocator and NCCL's buffers take of a GPU.

use std::process::Command;

use chaos_tests::harness::elastic;

use super::job::Job;

/// Whether NCCL connected a peer while a step held its activations.
#[track_caller]
fn assert_peers_precede_the_steps(log: &str) {
    let is_matmul = |line: &&str| line.starts_with("library cublas");
    // The canary multiplies before NCCL starts, and the digests connect after the last step.
    let (_, connected) = log.split_once("nccl create").expect("a communicator");
    let lines: Vec<_> = connected.lines().collect();
    let first = lines.iter().position(is_matmul).expect("a matmul");
    // A rank with an empty cache frees nothing before the digests.
    let last = lines.iter().rposition(is_matmul).expect("a matmul");
    let step = lines[first..last].iter().take_while(|line| !line.starts_with("free"));
    assert!(lines[..first].iter().any(|line| line.starts_with("allocate nccl")));
    assert_eq!(step.filter(|line| line.starts_with("allocate nccl")).count(), 0);
}

fn check_peers(nodes: u32, keys: &str) {
    let keys = format!("model.n_layers=2 elastic.peer_copies=off {keys}");
    let logs = Job::new(nodes, &keys).run().unwrap_or_else(|output| panic!("{output}"));
    logs.iter().for_each(|log| assert_peers_precede_the_steps(log));
}

#[test]
fn nccl_connects_its_peers_before_the_first_step() {
    check_peers(2, "optimizer.name=Muon");
}

#[test]
#[ignore = "campaign: variations"]
fn campaign_nccl_connects_its_peers_before_the_first_step() {
    check_peers(4, "");
    check_peers(4, "parallelism.sharding=zero1 optimizer.name=Muon");
    // A smaller output layer is sharded so unequally that a rank reaches beyond its neighbors.
    check_peers(4, "elastic.reduction=fast model.vocab_size=256");
    check_peers(4, "parallelism.sharding=none");
    check_peers(4, "parallelism.data_parallel_replicate_degree=2");
    for kind in ["tensor", "context", "pipeline"] {
        check_peers(4, &format!("parallelism.{kind}_parallel_degree=2"));
    }
}

#[test]
#[ignore = "campaign: the stand-in checks the refusal too"]
fn campaign_a_job_that_fits_only_without_nccl_is_refused() {
    for (mebibytes, expected) in
        [(1450, "NCCL's buffers and other processes leave"), (800, "out of GPU memory: ")]
    {
        let job = Job::on_bytes(2, "model.dim=1024 model.n_layers=4")
            .with("ELASTIC_FAULT_ZERO_WEIGHTS", 1);
        let output = job.with("NULL_CUDA_MEMORY", mebibytes << 20).run().unwrap_err();
        assert!(output.contains(expected), "{output}");
    }
}

/// `CUBLAS_WORKSPACE_CONFIG` slows every matmul down.
#[test]
fn cublas_has_its_default_workspace() {
    // libtorch's on an A100.
    const DEFAULT_WORKSPACE: u64 = 8320 << 10;
    let job = Job::new(1, "model.n_layers=1")
        .with("NULL_CUDA_GPU", "A100")
        .with("PYTORCH_NO_CUDA_MEMORY_CACHING", 1);
    let logs = job.run().unwrap_or_else(|output| panic!("{output}"));
    assert!(logs[0].contains(&format!("allocate libtorch {DEFAULT_WORKSPACE} ")));
}

/// A small Llama with heads of the usual width, and one micro-batch for each rank.
fn long_job(nodes: u32, seq_len: u32, keys: &str) -> Job {
    let defaults = "model.dim=512 model.n_heads=4 model.n_kv_heads=2 model.hidden_dim=1792 \
                    model.n_layers=2 activation_checkpoint.mode=full elastic.peer_copies=off \
                    checkpoint.enable=false";
    let is_unset = |default: &&str| !keys.contains(default.split('=').next().expect("a key"));
    let keys = Vec::from_iter(defaults.split(' ').filter(is_unset).chain([keys]));
    let mut job = Job::on_bytes(nodes, &keys.join(" "));
    (job.setup.seq_len, job.setup.micro_batches) = (seq_len as _, nodes as _);
    job.with("ELASTIC_FAULT_ZERO_WEIGHTS", 1)
}

/// The bytes of a GPU that `elastic plan` predicts.
fn planned(Job { setup, .. }: &Job) -> f64 {
    let output = Command::new(elastic())
        .args(["plan", "--json", "--training.local_batch_size=1"])
        .arg(format!("--nodes={}", setup.nodes))
        .arg(format!("--training.seq_len={}", setup.seq_len))
        .arg(format!("--training.global_batch_size={}", setup.micro_batches))
        .args(&setup.arguments)
        .output()
        .expect("elastic starts");
    let plan: serde_json::Value = serde_json::from_slice(&output.stdout).expect("a plan");
    plan["device_bytes_per_rank"].as_f64().expect("bytes")
}

/// The most bytes that were allocated at once, without NCCL's.
fn peak(log: &str) -> f64 {
    let (mut used, mut most) = (0_u64, 0);
    for line in log.lines() {
        let size = |bytes: &str| bytes.parse::<u64>().expect("a size");
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["allocate", "nccl", ..] => {}
            ["allocate", _, bytes, _] => used += size(bytes),
            // NCCL frees its buffers only after the last step.
            ["free", bytes] => used = used.saturating_sub(size(bytes)),
            _ => {}
        }
        most = most.max(used);
    }
    most as f64
}

/// Without libtorch's cache, the runtime sees each tensor.
fn check_plan(cases: &[(u32, u32, &str)]) {
    let error = |&(nodes, seq_len, keys): &(u32, u32, &str)| {
        let job = long_job(nodes, seq_len, keys).with("PYTORCH_NO_CUDA_MEMORY_CACHING", 1);
        let planned = planned(&job);
        let logs = job.run().unwrap_or_else(|output| panic!("{output}"));
        let error = planned / logs.iter().map(|log| peak(log)).fold(0.0, f64::max) - 1.0;
        eprintln!("{seq_len} tokens on {nodes} GPUs, {keys}: {:+.1} %", 100.0 * error);
        error
    };
    let errors: Vec<_> = cases.iter().map(error).collect();
    assert!(errors.iter().all(|error| error.abs() < 0.05), "{errors:?}");
}

#[test]
fn the_plan_counts_the_workspace_of_deterministic_attention() {
    check_plan(&[(1, 1 << 16, "model.n_heads=32 model.n_kv_heads=8 model.head_dim=128")]);
}

#[test]
fn the_plan_counts_what_loras_dropout_keeps() {
    let keys = "model.dim=1024 model.n_heads=8 model.hidden_dim=3584 model.n_layers=4 lora.r=8 \
                lora.dropout=0.05 lora.target_modules=all-linear activation_checkpoint.mode=none";
    check_plan(&[(1, 1 << 15, keys)]);
}

#[test]
#[ignore = "campaign: 13 jobs"]
fn campaign_the_plan_is_within_5_percent_of_the_peak() {
    let wide = "model.dim=1024 model.n_heads=8 model.hidden_dim=3584";
    let words = "model.dim=256 model.n_heads=2 model.vocab_size=65536";
    let float8 = "parallelism.sharding=SHARD_GRAD_OP model.converters=quantize.linear.float8 \
                  quantize.linear.float8.enable_fsdp_float8_all_gather=true";
    check_plan(&[
        (1, 1 << 13, words),
        (1, 1 << 17, words),
        (1, 1 << 15, wide),
        (1, 1 << 17, wide),
        (1, 1 << 17, "elastic.reduction=fast"),
        (1, 1 << 16, "training.mixed_precision_param=float32"),
        (1, 1 << 16, "activation_checkpoint.mode=none"),
        (2, 1 << 17, "parallelism.tensor_parallel_degree=2"),
        (2, 1 << 15, &format!("parallelism.tensor_parallel_degree=2 {words}")),
        (2, 1 << 17, &format!("parallelism.context_parallel_degree=2 {wide}")),
        (2, 1 << 17, "parallelism.pipeline_parallel_degree=2"),
        (1, 64, &format!("{wide} model.n_layers=8 optimizer.name=Muon")),
        (2, 1024, &format!("{wide} model.n_layers=8 {float8}")),
    ]);
}

#[test]
#[ignore = "campaign: two jobs"]
fn campaign_a_job_that_fits_survives_fragmentation() {
    let job = || {
        let job = long_job(1, 1 << 17, "model.vocab_size=16384");
        let memory = 1.08 * planned(&job);
        job.with("NULL_CUDA_MEMORY", memory as u64)
    };
    job().run().unwrap_or_else(|output| panic!("{output}"));
    let fixed = job().with("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:False");
    let output = fixed.run().unwrap_err();
    assert!(output.contains("out of GPU memory") && output.contains("avoid fragm"), "{output}");
}

/// A job that is given a little more memory than its plan says must train.
fn check_fits(gpu: &str, keys: &str) {
    let job = long_job(1, 1 << 13, &format!("model.n_heads=32 model.n_kv_heads=8 {keys}"));
    let memory = 1.25 * planned(&job);
    let job = job.with("NULL_CUDA_GPU", gpu).with("NULL_CUDA_MEMORY", memory as u64);
    job.run().unwrap_or_else(|output| panic!("{gpu}, {keys}: {output}"));
}

#[test]
#[ignore = "campaign: one emulated GPU of several"]
fn campaign_attention_with_grouped_heads_is_not_quadratic_on_a_t4() {
    check_fits("T4", "training.mixed_precision_param=float16");
}

#[test]
#[ignore = "campaign: 16 jobs"]
fn campaign_every_gpu_of_spot_fleets_fits_its_plan() {
    for gpu in ["T4", "A10G", "L4", "RTX5090"] {
        for dtype in ["float16", "bfloat16"] {
            for keys in ["", "model.sliding_window=512"] {
                check_fits(gpu, &format!("training.mixed_precision_param={dtype} {keys}"));
            }
        }
    }
}

#[test]
fn the_operators_that_replace_the_fused_kernels_need_hardly_more_memory() {
    // The most that libtorch has taken from the GPU.
    let peak = |keys: &str| {
        let keys = format!("model.n_layers=8 model.hidden_dim=8192 model.vocab_size=65536 {keys}");
        let mut job = Job::on_bytes(1, &keys).with("ELASTIC_FAULT_ZERO_WEIGHTS", 1);
        (job.setup.seq_len, job.setup.steps, job.setup.micro_batches) = (8192, 1, 1);
        let log = job.run().unwrap_or_else(|output| panic!("{output}")).remove(0);
        let in_use = |line: &str| line.strip_prefix("allocate ")?.rsplit(' ').next()?.parse().ok();
        log.lines().filter_map(in_use).fold(0.0, f64::max)
    };
    let (fused, unfused) = (peak(""), peak("elastic.fused_kernels=false"));
    assert!(unfused < 1.1 * fused, "{unfused} bytes against {fused}");
}

#[test]
fn short_micro_batches_keep_their_activations_where_full_ones_would_not_fit() {
    let data = tempfile::tempdir().expect("a folder");
    let chat = format!("{}\n", serde_json::json!({"input_ids": [1, 1], "labels": [-100, 1]}));
    let tokenizer =
        r#"{"model": {"type": "WordLevel", "unk_token": "w", "vocab": {"</s>": 0, "w": 1}}}"#;
    for (name, text) in [
        ("chats.jsonl", &*chat.repeat(16)),
        ("tokenizer.json", tokenizer),
        ("tokenizer_config.json", r#"{"eos_token": "</s>"}"#),
    ] {
        std::fs::write(data.path().join(name), text).expect("a file");
    }
    let forward_passes = |mode: &str| {
        let keys = format!(
            "sft.enable=true sft.packing=false sft.val_split_fraction=0 sft.fit_seq_len=false \
             model.n_layers=8 model.vocab_size=32 activation_checkpoint.mode={mode} \
             model.hf_assets_path={0} training.dataset_path={0}/chats.jsonl",
            data.path().display()
        );
        // All activations of a full sequence take 4 GB.
        let mut job = long_job(1, 1 << 15, &keys).with("NULL_CUDA_MEMORY", 3_u64 << 30);
        job.setup.steps = 1;
        let log = job.run().unwrap_or_else(|output| panic!("{output}")).remove(0);
        log.lines().filter(|line| line.ends_with(" swiglu_bf16")).count()
    };
    assert_eq!(forward_passes("full") - forward_passes("auto"), 8);
}
