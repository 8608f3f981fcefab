//! Which kernels a step launches, how many, and with how many thread blocks.

use std::collections::BTreeSet;

use chaos_tests::harness::Run;
use gpu_tests::null;

use super::job::Job;
use crate::support::{LIMIT, read};

/// The attention of Gemma 3 4B, in five layers with a window and one without.
const GEMMA_3: &str = "model.name=gemma3 model.n_layers=6 model.n_heads=8 model.n_kv_heads=4 \
                       model.head_dim=256 model.sliding_window=1024";
const DOCUMENTS: &str = "model.attn_mask_type=block_causal";
const CP: &str = "parallelism.context_parallel_degree=2";
const QLORA: &str = "model.n_layers=1 lora.r=8 quantize.base=nf4-dq";

/// The main backward kernels of FlashAttention and of memory-efficient attention.
const FLASH: &str = "flash_bwd_dq_dk_dv";
const EFFICIENT: &str = "fmha_cutlassB";

/// The name and the thread blocks of each kernel after the checks at the start.
fn launches(log: &str) -> Vec<(&str, u64)> {
    let (_, training) = log.split_once("nccl create").expect("a communicator");
    let launches = training.lines().filter_map(|line| {
        let (_stream, rest) = line.strip_prefix("launch ")?.split_once(' ')?;
        let (grid, name) = rest.split_once(' ')?;
        Some((name, grid.split(',').map(|size| size.parse::<u64>().expect("a size")).product()))
    });
    launches.collect()
}

fn blocks(log: &str, kernel: &str) -> Vec<u64> {
    launches(log).into_iter().filter(|(name, _)| name.contains(kernel)).map(|it| it.1).collect()
}

fn logs(job: Job) -> Vec<String> {
    job.run().unwrap_or_else(|output| panic!("{output}"))
}

fn gemma_3(nodes: u32, keys: &str) -> Job {
    let mut job = Job::new(nodes, &format!("{GEMMA_3} {keys}"));
    (job.setup.seq_len, job.setup.micro_batches) = (4096, 1);
    job
}

#[track_caller]
fn assert_attention_fills(job: Job, sms: u64) {
    for log in logs(job) {
        let all = [blocks(&log, FLASH), blocks(&log, EFFICIENT)].concat();
        // Two steps of six layers.
        assert!(all.len() >= 12 && all.iter().all(|blocks| 2 * blocks >= sms), "{all:?}");
    }
}

#[test]
fn windows_of_wide_heads_fill_the_gpu() {
    assert_attention_fills(gemma_3(1, ""), 132);
}

#[test]
#[ignore = "campaign: 8 jobs"]
fn campaign_masked_attention_fills_every_gpu() {
    for (gpu, sms) in [("H100", 132), ("A100", 108), ("A10G", 80), ("L4", 58), ("RTX5090", 170)] {
        assert_attention_fills(gemma_3(1, DOCUMENTS).with("NULL_CUDA_GPU", gpu), sms);
    }
    assert_attention_fills(gemma_3(1, "training.mixed_precision_param=float16"), 132);
    let llama = format!("model.n_layers=6 {CP} {DOCUMENTS}");
    assert_attention_fills(Job::new(2, &llama), 132);
    assert_attention_fills(Job::new(2, &format!("{llama} model.head_dim=256")), 132);
}

#[test]
#[ignore = "campaign: a failure that needs a faulty GPU"]
fn campaign_kernels_that_fail_their_check_are_replaced() {
    let wrong = "Flash_bwd_kernel_traitsILi256 dequantize_nf4_f16";
    let job = gemma_3(1, "lora.r=8 quantize.base=nf4").with("NULL_CUDA_WRONG", wrong);
    let mut run = Run::start(job.setup);
    run.finish(LIMIT);
    let output = read(&run, "nodes/n1/worker-0.log");
    for line in [
        // The queries' gradients, with and without a window.
        "heads of width 256 failed its check on this GPU (wrong values: 307200)",
        "a fused kernel failed its check on this GPU (dequantize_nf4 gives wrong values)",
    ] {
        assert_eq!(output.matches(line).count(), 1, "{output}");
    }
    let log = null::logs(job.logs.path()).remove(0);
    assert!(!blocks(&log, EFFICIENT).is_empty());
    assert!(blocks(&log, "dequantize_nf4").is_empty());

    // A GPU that passes the checks has another canary digest.
    run.setup.environment.pop();
    run.setup.steps += 1;
    run.setup.arguments.push("--job.reconfigure".into());
    run.launch();
    run.finish(LIMIT);
    let events = read(&run, "nodes/n1/events.jsonl");
    let digests = events.split(r#""arithmetic":""#).skip(1).map(|rest| &rest[..64]);
    assert_eq!(digests.collect::<BTreeSet<_>>().len(), 2, "{events}");
}

#[test]
fn a_gpu_that_downloads_only_zeros_does_not_train() {
    let job = Job::new(1, "").with("NULL_CUDA_NO_WAIVER", 1);
    let output = job.run().expect_err("the check fails");
    assert!(output.contains("kernel adam gives other values than the CPU"), "{output}");
}

#[test]
fn a_gpu_that_downloads_only_zeros_fails_the_checks_of_the_faster_kernels() {
    let keys = "model.n_layers=1 model.head_dim=256 elastic.check_kernels=false";
    let job = Job::new(1, keys).with("NULL_CUDA_NO_WAIVER", 1);
    let mut run = Run::start(job.setup);
    run.finish(LIMIT);
    let output = read(&run, "nodes/n1/worker-0.log");
    for kernel in ["FlashAttention for heads of width 256", "a fused kernel"] {
        assert!(output.contains(&format!("{kernel} failed its check")), "{output}");
    }
}

#[test]
fn qlora_adds_one_launch_for_each_use_of_a_weight() {
    let [lora, qlora] = ["model.n_layers=1 lora.r=8", QLORA].map(|keys| logs(Job::new(1, keys)));
    let [lora, qlora] = [&lora[0], &qlora[0]];
    let uses = blocks(qlora, "dequantize_nf4").len();
    // Four micro-batches use seven weights forward, and at least four of them backward.
    assert!(uses >= 4 * 11, "{uses}");
    assert!(launches(qlora).len() <= launches(lora).len() + uses);
}

#[test]
fn loras_sums_are_made_inside_the_matmuls() {
    let additions = |layers: u32| {
        let keys = format!("model.n_layers={layers} lora.r=8 lora.target_modules=all-linear");
        let mut job = Job::new(1, &keys);
        (job.setup.steps, job.setup.micro_batches) = (1, 1);
        blocks(&logs(job)[0], "CUDAFunctor_addIN3c108BFloat16").len()
    };
    // Those of the two residual connections, forward and backward.
    assert_eq!(additions(2) - additions(1), 4);
}
