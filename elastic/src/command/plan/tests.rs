use common::error::describe;
use layouts::estimate::Rates;

use super::*;
use crate::command::{command_line, line::Command, parse::parse};

fn plan_of(arguments: &[&str]) -> Result<String, String> {
    let words =
        Vec::from_iter(["elastic", "plan"].iter().chain(arguments).map(ToString::to_string));
    // `parse` only prints clap's errors.
    let (flags, _) = settings::split_arguments(words.clone());
    command_line().try_get_matches_from(flags).map_err(|error| error.to_string())?;
    let Ok(Command::Plan(plan)) = parse(&words, &|_| None) else { panic!("no plan") };
    text(*plan).map_err(describe)
}

/// A plan says all of `expected`.
#[track_caller]
fn check(arguments: &[&str], expected: &[&str]) {
    let text = plan_of(arguments).expect("a plan");
    for expected in expected {
        assert!(text.contains(expected), "{expected}\n{text}");
    }
}

#[test]
fn a_plan_says_what_a_mesh_costs() {
    check(
        &[
            "--nodes=2",
            "--gpus-per-node=4",
            "--parallelism.sharding=FULL_SHARD",
            "--parallelism.pipeline_parallel_degree=2",
            "--model.flavor=debugmodel",
            "--step-seconds=1",
        ],
        &[
            "6,163,712 parameters",
            "pp 2 × dp_replicate 1 × dp_shard 4 = 8 ranks, 0 idle",
            "checkpoint                  74.0 MB",
            "restored from a peer copy",
            "1 per rank (elastic.peer_copies = auto)",
            "rank 1   ·  F0 B0",
        ],
    );
}

#[test]
fn a_plan_counts_every_peer_copy() {
    let job = ["--nodes=4", "--parallelism.sharding=FULL_SHARD", "--model.flavor=debugmodel"];
    check(&job, &["2 per rank (", "49.3 MB, 74.0 MB while resharding"]);
    let capped = [&job[..], &["--elastic.max_peer_copies=1"]].concat();
    check(&capped, &["1 per rank (", "24.7 MB, 37.0 MB while resharding"]);
}

#[test]
fn a_plan_chooses_the_layout_and_shows_the_billed_traffic() {
    let job = LLAMA_8B.replace("FULL_SHARD", "auto")
        + " --nodes=8 --gpus-per-node=8 --gbit=100 --zones=2 --step-seconds=10 \
           --training.global_batch_size=512 --checkpoint.interval=360 \
           --activation_checkpoint.mode=selective";
    let job = Vec::from_iter(job.split_whitespace());
    check(
        &job,
        &[
            "dp_replicate 8 × dp_shard 8",
            "sends an estimated 56.2 GB",
            "96.4 GB per hour",
            "92.5 TB per hour",
        ],
    );
    let fixed = [&job[..], &["--parallelism.data_parallel_shard_degree=8"]].concat();
    assert!(plan_of(&fixed).unwrap_err().contains("\"auto\" chooses it"));
}

#[test]
fn the_automatic_layout_of_lora_is_about_as_fast_as_the_best_keys() {
    let job = "--json --elastic.device=cuda --model.flavor=8B --lora.r=8 --lora.dropout=0.05 \
               --training.seq_len=2048 --training.local_batch_size=1 --training.global_batch_size=16 \
               --training.mixed_precision_param=bfloat16 --gbit=10 --gpus-per-node=1";
    for (gpu, nodes, recomputes) in [("A10G", 3, true), ("L40S", 2, false), ("H100", 4, false)] {
        let plan = |sharding: &str, mode: &str| {
            let keys = format!(
                "{job} --gpu={gpu} --nodes={nodes} --parallelism.sharding={sharding} \
                 --activation_checkpoint.mode={mode}"
            );
            let text = plan_of(&Vec::from_iter(keys.split_whitespace())).ok()?;
            serde_json::from_str(&text).ok().filter(|it: &serde_json::Value| it["fits"] == true)
        };
        let seconds = |plan: serde_json::Value| plan["estimated_step"]["seconds"].as_f64().unwrap();
        let fixed =
            ["none", "zero2", "zero3"].map(|it| ["none", "full"].map(|mode| plan(it, mode)));
        let best = fixed.into_iter().flatten().flatten().map(seconds).fold(f64::MAX, f64::min);
        let own = plan("auto", "auto").expect("it fits");
        assert_eq!(own["recomputes_activations"], recomputes, "{gpu}");
        assert!(seconds(own.clone()) <= 1.2 * best, "{gpu}: {own}, but the best takes {best} s");
    }
}

const LLAMA_8B: &str = "--elastic.device=cuda --model.flavor=8B --training.seq_len=8192 \
    --training.local_batch_size=1 --parallelism.sharding=FULL_SHARD \
    --training.mixed_precision_param=bfloat16";

/// The estimated step of Llama 8B with these arguments.
fn step(arguments: &str) -> serde_json::Value {
    let arguments = format!("--json {LLAMA_8B} {arguments}");
    let text = plan_of(&arguments.split_whitespace().collect::<Vec<_>>()).expect("a plan");
    serde_json::from_str::<serde_json::Value>(&text).expect("JSON")["estimated_step"].take()
}

#[test]
fn only_a_gpu_plan_estimates_the_step_time() {
    let seconds = step("--gpus-per-node=8")["seconds"].as_f64().expect("seconds");
    let arguments: Vec<_> = LLAMA_8B.split_whitespace().chain(["--gpus-per-node=8"]).collect();
    check(&arguments, &[&format!("estimated step time         {seconds:.3} s on H100s")]);
    assert!(!plan_of(&[]).expect("a plan").contains("step time"));
    assert!(plan_of(&["--json"]).expect("a plan").contains(r#""estimated_step": null"#));
}

/// The real NCCL 2.28.9 held 1,644 MiB on 2 ranks, and up to 4,332 MiB on 8.
#[test]
fn a_plan_counts_nccls_buffers() {
    for (ranks, size) in
        [("--gpus-per-node=2", "about 1.7 GB"), ("--gpus-per-node=8", "about 4.5 GB")]
    {
        check(&LLAMA_8B.split_whitespace().chain([ranks]).collect::<Vec<_>>(), &[size]);
    }
}

#[test]
fn a_plan_counts_the_micro_batches_that_run_together() {
    let figures = |keys: &str| {
        let arguments = format!(
            "--json {LLAMA_8B} --nodes=128 --gpus-per-node=8 --training.global_batch_size=16384 \
             --activation_checkpoint.mode=full --parallelism.fsdp_max_micro_batches={keys}"
        );
        let text = plan_of(&arguments.split_whitespace().collect::<Vec<_>>()).expect("a plan");
        let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        ["micro_batches_per_round", "device_bytes_per_rank", "sent_bytes_per_step"]
            .map(|name| json[name].as_u64().expect("a count"))
    };
    let ([one, memory, sent], [four, more, fewer]) = (figures("1"), figures("4"));
    assert_eq!((one, four), (1, 4));
    assert!(more > memory && 3 * fewer < sent, "{memory} {more} {sent} {fewer}");
}

#[test]
fn the_step_time_follows_the_settings() {
    let part = |name: &str, arguments: &str| {
        let step = step(&format!("--gpus-per-node=8 {arguments}"));
        step["parts"][name].as_f64().expect("seconds")
    };
    // A traced step has 369 TFLOP of matmuls.
    assert_eq!((part("matmuls", "") * Rates::H100.matmul / 1e12).round(), 369.0);
    for (name, arguments, ratio) in [
        ("matmuls", "--training.global_batch_size=32", 3.99..4.01),
        ("matmuls", "--activation_checkpoint.mode=full", 1.3..1.34),
        ("matmuls", "--model.converters=quantize.linear.float8", 0.55..0.6),
        ("matmuls", "--lora.r=8", 0.66..0.68),
        ("matmuls", "--parallelism.tensor_parallel_degree=2", 0.49..0.51),
        ("attention", "--parallelism.context_parallel_degree=2", 0.49..0.51),
        ("attention", "--elastic.reduction=fast", 0.4..0.7),
        ("communication", "--parallelism.tensor_parallel_degree=2", 1.3..2.0),
    ] {
        let found = part(name, arguments) / part(name, "");
        assert!(ratio.contains(&found), "{name} with {arguments}: {found}");
    }
    for (name, arguments) in [
        ("host_optimizer", "--nodes=2"),
        ("host_optimizer", "--training.enable_cpu_offload=true"),
        ("muon", "--optimizer.name=Muon"),
        ("bubble", "--parallelism.pipeline_parallel_degree=2"),
    ] {
        assert!(part(name, "") == 0.0 && part(name, arguments) > 0.0, "{arguments}");
    }
}

/// torchtitan's `docs/performance.md` of 2024 has these runs on 64 A100s.
#[test]
fn a100s_are_planned_within_a_tenth_of_published_runs() {
    for (flavor, mode, measured) in [("8B", "selective", 2904.0), ("70B", "full", 331.0)] {
        let arguments = format!(
            "--json --gpu=A100-80GB --nodes=8 --gpus-per-node=8 --gbit=1600 --model.flavor={flavor} \
             --activation_checkpoint.mode={mode} --activation_checkpoint.selective_ac_option=2 \
             --parallelism.sharding=FULL_SHARD --training.seq_len=8192 --training.local_batch_size=1 \
             --training.global_batch_size=64 --training.mixed_precision_param=bf16 \
             --elastic.reduction=fast --elastic.peer_copies=off"
        );
        let planned = number(&arguments, "/estimated_step/tokens_per_s_per_gpu");
        assert!((0.9..1.1).contains(&(planned / measured)), "{flavor}: {planned}");
    }
}

/// Writes the chats of the GPU check and a tokenizer, and returns the keys of a fine-tune on them.
fn timed_chats(folder: &std::path::Path) -> String {
    let chat = |length: usize| {
        let labels = (0..length).map(|at| if at < length * 3 / 10 { -100 } else { 1 });
        let (tokens, labels) = (vec![1; length], Vec::from_iter(labels));
        format!("{}\n", serde_json::json!({"input_ids": tokens, "labels": labels}))
    };
    let lengths = [449, 1121, 201, 80, 380, 109, 138, 535, 824, 277, 324, 168, 47, 237, 1932, 652];
    let tokenizer =
        r#"{"model": {"type": "WordLevel", "unk_token": "w", "vocab": {"</s>": 0, "w": 1}}}"#;
    std::fs::write(folder.join("chats.jsonl"), lengths.map(chat).concat()).unwrap();
    std::fs::write(folder.join("tokenizer.json"), tokenizer).unwrap();
    std::fs::write(folder.join("tokenizer_config.json"), r#"{"eos_token": "</s>"}"#).unwrap();
    format!(
        "--sft.enable=true --sft.packing=false --sft.val_split_fraction=0 --training.seq_len=1936 \
         --training.global_batch_size=16 --parallelism.sharding=auto \
         --activation_checkpoint.mode=auto --model.hf_assets_path={0} \
         --training.dataset_path={0}/chats.jsonl",
        folder.display()
    )
}

#[test]
fn the_starters_batch_suits_its_examples_and_its_gpus() {
    let folder = tempfile::tempdir().unwrap();
    timed_chats(folder.path());
    let llama_8b = serde_json::json!({
        "model_type": "llama", "vocab_size": 128_256, "hidden_size": 4096,
        "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32,
        "num_key_value_heads": 8, "max_position_embeddings": 8192,
    });
    std::fs::write(folder.path().join("config.json"), llama_8b.to_string()).unwrap();
    let chats = std::fs::read_to_string(folder.path().join("chats.jsonl")).unwrap();
    let longest = format!("{}\n", chats.lines().max_by_key(|line| line.len()).unwrap());
    let batch = |data: String, gpu: &str, [nodes, gpus]: [u32; 2]| {
        let path = folder.path().join("data.jsonl");
        // Copies of a record would be held out together.
        let unique = |(at, line): (usize, &str)| {
            let bits = String::from_iter((0..13).map(|bit| format!("{},", at >> bit & 1)));
            line.replacen(&format!("[{}", "1,".repeat(13)), &format!("[{bits}"), 1) + "\n"
        };
        std::fs::write(&path, String::from_iter(data.lines().enumerate().map(unique))).unwrap();
        let gpu = layouts::cost::GpuModel::named(gpu).ok();
        let paths = [folder.path(), &path].map(|path| path.to_str().unwrap());
        let cluster = ClusterArgs { gpu, ..ClusterArgs::default() };
        let job = starter(paths, [1, nodes], Some(gpus), cluster).unwrap();
        let size = job.training.local_batch_size;
        assert!(job.validation.steps * i64::from(size) <= 112, "{}", job.validation.steps);
        (job.training.global_batch_size, size)
    };
    assert_eq!(batch(chats.repeat(44), "H200", [1, 1]), (16, 16));
    assert_eq!(batch(longest.repeat(700), "H200", [1, 1]), (16, 4));
    // A full micro-batch must fit.
    assert_eq!(batch(chats.repeat(44), "L4", [1, 1]), (16, 2));
    // Each GPU gets a micro-batch, and the step grows only if enough steps remain.
    assert_eq!(batch(chats.repeat(44), "H200", [1, 8]), (16, 2));
    assert_eq!(batch(chats.repeat(440), "H200", [1, 8]), (64, 8));
    assert_eq!(batch(chats.repeat(44), "H200", [1, 256]), (16, 1));
    // Three nodes of a fleet of four are still faster than two.
    assert_eq!(batch(longest.repeat(700), "H200", [4, 1]), (16, 2));
    // Two micro-batches are held out.
    assert_eq!(batch(chats.repeat(6), "H200", [1, 1]), (16, 2));
}

/// The seconds and GB are those of docs/reference/benchmarks.md.
#[test]
fn an_h200_is_planned_as_it_was_measured() {
    let folder = tempfile::tempdir().unwrap();
    let chats = timed_chats(folder.path());
    let quarter = "--model.n_layers=8 --model.vocab_size=32064";
    let pretrain = format!("{quarter} --training.seq_len=8192 --training.global_batch_size=8");
    let float8 = "--model.converters=quantize.linear.float8 \
                  --quantize.linear.float8.filter_fqns=output";
    let lora = format!("{chats} --lora.r=16 --lora.target_modules=all-linear");
    let llama_1b = "--model.dim=2048 --model.hidden_dim=8192 --model.n_layers=16 \
                    --training.seq_len=2048 --training.global_batch_size=16";
    for (keys, micro_batch, [seconds, gb]) in [
        (pretrain.clone(), 1, [1.717, 64.7]),
        (format!("{pretrain} {float8}"), 1, [1.360, 64.7]),
        (lora.clone(), 1, [2.227, 28.3]),
        (format!("{lora} --quantize.base=nf4"), 1, [2.534, 18.2]),
        (format!("{chats} {quarter}"), 1, [0.386, 59.9]),
        // Nothing may be fitted to this one.
        (llama_1b.to_owned(), 4, [0.511, 49.6]),
    ] {
        let job = format!(
            "--gpu=H200 --nodes=1 --gpus-per-node=1 --model.flavor=8B --training.steps=1000 \
             --training.mixed_precision_param=bfloat16 --training.local_batch_size={micro_batch} \
             {keys}"
        );
        let plan = json_of(&job);
        let time = plan["estimated_step"]["seconds"].as_f64().unwrap() / seconds;
        let memory = plan["device_bytes_per_rank"].as_f64().unwrap() / 1e9 / gb;
        assert!((0.85..1.15).contains(&time), "{time} of the time: {job}");
        assert!((0.9..1.1).contains(&memory), "{memory} of the memory: {job}");
    }
}

#[test]
fn deterministic_attention_costs_a_b200_a_quarter_of_its_speed() {
    let seconds = |reduction: &str| {
        let step = step(&format!("--gpu=B200 --gpus-per-node=8 --elastic.reduction={reduction}"));
        step["seconds"].as_f64().expect("seconds")
    };
    let ratio = seconds("fast") / seconds("ordered");
    assert!((0.68..0.8).contains(&ratio), "{ratio}");
}

/// The figure at `pointer` of a plan in JSON.
fn number(arguments: &str, pointer: &str) -> f64 {
    let text = plan_of(&Vec::from_iter(arguments.split_whitespace())).expect("a plan");
    let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    json.pointer(pointer).and_then(serde_json::Value::as_f64).expect("a number")
}

#[test]
fn qlora_dequantizes_every_block_in_both_passes() {
    let seconds = |base: &str| {
        let arguments = format!("--json {LLAMA_8B} --lora.r=8 --quantize.base={base}");
        number(&arguments, "/estimated_step/parts/other_kernels")
    };
    let bytes = (seconds("nf4") - seconds("none")) * 0.88 * Rates::H100.memory;
    assert_eq!((bytes / 6.98e9 * 10.0).round(), 51.0);
}

#[test]
fn frozen_weights_that_fit_are_not_gathered_in_a_step() {
    let sent = |more: &str| {
        let arguments = format!("--json {LLAMA_8B} --lora.r=8 --gpus-per-node=8 {more}");
        number(&arguments, "/sent_bytes_per_step")
    };
    assert!(sent("--gpu=H100") < 1e8);
    assert!(sent("--gpu=T4") > 1e10);
    assert!(sent("--gpu=H100 --parallelism.fsdp_reshard_after_forward=always") > 1e10);
}

/// Of 64 examples, one has 1,000 tokens and the others 100.
#[test]
fn a_fine_tune_is_planned_by_its_examples() {
    let folder = tempfile::tempdir().unwrap();
    let record = |length: usize| {
        format!(
            "{}\n",
            serde_json::json!({"prompt": "a".repeat(50), "completion": "b".repeat(length - 51)})
        )
    };
    let data = folder.path().join("data.jsonl");
    std::fs::write(&data, record(100).repeat(63) + &record(1000)).unwrap();
    let job = format!(
        "--gpu=H100 --gpus-per-node=8 --model.flavor=byte-1M --sft.enable=true --sft.packing=false \
         --sft.prompt_style=plain --sft.val_split_fraction=0 --training.seq_len=1024 --training.steps=10000 \
         --training.local_batch_size=1 --training.global_batch_size=8 --training.dataset_path={}",
        data.display()
    );
    let text = plan_of(&Vec::from_iter(job.split_whitespace())).unwrap();
    let row = text.lines().find_map(|line| line.strip_prefix("  tokens of a sequence")).unwrap();
    let numbers = Vec::from_iter(row.split(' ').filter_map(|word| word.parse::<u32>().ok()));
    // One step in eight waits for the long example.
    assert!(matches!(numbers[..], [113..=115, 126, 200..=230]), "{row}");

    // The head skips the prompts.
    let [masked, whole] = [true, false].map(|masks| {
        number(&format!("--json {job} --sft.mask_prompt={masks}"), "/estimated_step/parts/matmuls")
    });
    assert!(masked < whole, "{masked} {whole}");
}

/// peft counts the same adapters. The blocks have 6.98 G weights, the rest 1.05 G.
#[test]
fn frozen_weights_have_no_training_state() {
    for (format, frozen) in
        [("none", "16.1 GB, 8.0 GB"), ("nf4", "6.0 GB, 3.0 GB"), ("nf4-dq", "5.7 GB, 2.9 GB")]
    {
        let keys = format!(
            "--model.flavor=8B --lora.r=8 --quantize.base={format} --nodes=2 \
             --parallelism.sharding=zero3 --training.mixed_precision_param=bf16"
        );
        let expected = ["3,407,872 parameters", "checkpoint                  40.9 MB", frozen];
        check(&keys.split_whitespace().collect::<Vec<_>>(), &expected);
    }
}

/// The sums that guides to other tools print.
#[test]
fn batches_and_degrees_are_the_published_ones() {
    let batch = |local, global| {
        let local = format!("--training.local_batch_size={local}");
        [local, format!("--training.global_batch_size={global}")]
    };
    // 512 / (8 · 2) = 32 accumulation steps.
    let [local, global] = &batch(2, 512);
    check(
        &["--gpus-per-node=8", local, global],
        &["512 sequences = 256 micro-batches of 2, 32 per rank"],
    );
    // 16 micro-batches · 2 · 4 = 128 sequences, and 16 / (2 · 2) = 4 pipelines.
    let [local, global] = &batch(2, 128);
    let degrees = ["tensor", "pipeline"].map(|of| format!("--parallelism.{of}_parallel_degree=2"));
    check(
        &["--nodes=2", "--gpus-per-node=8", local, global, &degrees[0], &degrees[1]],
        &["128 sequences = 64 micro-batches of 2, 16 per pipeline", "dp_replicate 4"],
    );
}

/// GPT from 7 to 175 billion parameters on as many devices as is usual, nodes of eight with
/// 80 GB each: data-parallel degree, training state and memory of a device.
#[test]
fn large_models_fit_where_they_are_trained() {
    for (dim, layers, heads, nodes, tensor, stages, expected) in [
        (4096, 32, 32, 1, 1, 1, ["dp_shard 8", "13.3 GB per rank", "per rank         16.0 GB"]),
        (5120, 40, 40, 1, 2, 1, ["dp_shard 4", "25.7 GB per rank", "per rank         27.8 GB"]),
        (6144, 44, 48, 2, 4, 1, ["dp_shard 4", "20.3 GB per rank", "per rank         22.2 GB"]),
        (8192, 48, 64, 4, 4, 2, ["dp_shard 4", "19.5 GB per rank", "per rank         32.1 GB"]),
        (8192, 80, 64, 8, 8, 2, ["dp_shard 4", "16.2 GB per rank", "per rank         25.4 GB"]),
        (12288, 96, 96, 16, 8, 4, ["dp_shard 4", "21.8 GB per rank", "per rank         41.3 GB"]),
    ] {
        let keys = format!(
            "--nodes={nodes} --gpus-per-node=8 --elastic.device=cuda --model.name=gpt2 --model.flavor=124M \
             --model.dim={dim} --model.n_layers={layers} --model.n_heads={heads} \
             --model.n_kv_heads={heads} --model.hidden_dim={} --model.vocab_size=50304 \
             --model.max_seq_len=2048 --training.local_batch_size=1 \
             --training.mixed_precision_param=bfloat16 --activation_checkpoint.mode=full \
             --parallelism.sharding=FULL_SHARD --parallelism.tensor_parallel_degree={tensor} \
             --parallelism.pipeline_parallel_degree={stages}",
            4 * dim
        );
        check(&keys.split_whitespace().collect::<Vec<_>>(), &expected);
    }
}

#[test]
fn a_plan_knows_who_shares_matrices_and_sequences() {
    let degrees =
        ["--parallelism.tensor_parallel_degree=2", "--parallelism.context_parallel_degree=2"];
    let with = |ranks| plan_of(&[&[ranks][..], &degrees].concat());
    let text = with("--nodes=9").expect("a plan");
    for expected in [
        "pp 1 × dp_replicate 2 × dp_shard 1 × cp 2 × tp 2 = 8 ranks, 1 idle",
        "context parallel (CP)",
        "tensor parallel (TP)",
    ] {
        assert!(text.contains(expected), "{expected}\n{text}");
    }
    let why = with("--nodes=3").expect_err("no group");
    assert!(why.starts_with("3 ranks are fewer than the 4 that one model replica needs"), "{why}");
}

#[test]
fn the_impossible_is_refused_with_numbers() {
    let why = plan_of(&["--nodes=1", "--parallelism.pipeline_parallel_degree=9"]);
    let why = why.expect_err("four blocks");
    assert!(why.contains("9 layers, but the model has 4: at most 4 stages"), "{why}");
    let why =
        plan_of(&["--parallelism.sharding=none", "--parallelism.data_parallel_shard_degree=2"]);
    assert!(why.expect_err("no sharding").contains("zero2 or zero3"));
}

#[test]
fn a_plan_takes_the_jobs_own_size_and_answers_first() {
    let job = format!(
        "{LLAMA_8B} --elastic.min_nodes=4 --elastic.nproc_per_node=8 --training.steps=1000"
    );
    let first = |more: &str| {
        let text = plan_of(&Vec::from_iter(format!("{job} {more}").split_whitespace())).unwrap();
        let values = text.lines().take(8).map(|line| line.get(28..).unwrap_or("").to_owned());
        Vec::from_iter(values)
    };
    let lines = first("--gpu=h100");
    assert_eq!(
        lines[0],
        "4 nodes × 8 H100s with NVLink (from elastic.min_nodes and elastic.nproc_per_node)"
    );
    assert!(
        lines[1].starts_with("yes: a GPU needs ") && lines[5].contains(" minutes"),
        "{lines:?}"
    );
    assert_eq!(lines[2], "1,000 steps, 262,144 tokens each");
    assert_eq!(lines[3..5], ["262,144,000", "up to 5 at once, in 481.8 GB of storage"]);
    assert_eq!(lines[6], "3,600 Gbit/s for each node (--instance-type or --gbit)");
    assert_eq!(lines[7], "the loss of any 2 nodes at once without a rollback");
    let lines = first("--gpu=A10G --nodes=2 --gpus-per-node=1 --zones=2");
    assert!(lines[0] == "2 nodes × 1 A10G" && lines[1].starts_with("no: "), "{lines:?}");
    assert!(lines[6].contains("too few for 1 peer"), "{lines:?}");
    assert!(plan_of(&["--gpu=H1000"]).unwrap_err().contains("choose one of H100, "));
}

#[test]
fn the_ranks_of_a_node_together_send_what_its_link_carries() {
    let job = format!("{LLAMA_8B} --nodes=8 --gpus-per-node=8 --elastic.peer_copies=off");
    let text = plan_of(&Vec::from_iter(job.split_whitespace())).unwrap();
    let gb = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        value.trim().split_once(" GB").unwrap().0.parse::<f64>().unwrap()
    };
    assert!(
        (8.0 * gb("  inter-node") / gb("on a node's network link") - 1.0).abs() < 0.01,
        "{text}"
    );
}

#[test]
fn a_plan_leaves_out_what_the_job_does_not_have() {
    let job = ["--nodes=2", "--parallelism.sharding=zero3", "--elastic.peer_copies=off"];
    let text = plan_of(&job).expect("a plan");
    for absent in ["peer copies", "pipeline", " 0 B\n", "notice"] {
        assert!(!text.contains(absent), "{absent}\n{text}");
    }
}

/// A plan contacts no metadata service. The endpoint makes sure of that.
const NOTICE: &str = "--nodes=8 --gpus-per-node=1 --gpu=H100 --training.global_batch_size=8 \
    --elastic.preemption_endpoint=http://127.0.0.1:1 --elastic.preemption_notice";

/// Llama 8B has 96 GB of state, so each of the 8 shards has 12 GB. A node holds three of them.
#[test]
fn a_plan_says_what_a_notice_can_save_and_what_limits_it() {
    const SLOW: &str = "--host-memory=1000 --gbit=10";
    for (cloud, flags, seconds, nodes, limit, save_fits) in [
        ("gcp", "--host-memory=1000 --gbit=400", 30, 7, None, true),
        ("azure", SLOW, 30, 4, Some("--gbit"), false),
        ("aws", SLOW, 120, 7, None, true),
        ("gcp --elastic.preemption_notice_s=120", SLOW, 120, 7, None, true),
        ("aws", "--host-memory=100", 120, 2, Some("--host-memory"), true),
        ("aws", "--host-memory=130", 120, 4, Some("--host-memory"), true),
        ("aws", "--elastic.peer_copies=off", 120, 0, Some("elastic.peer_copies"), true),
        ("aws --checkpoint.enable=false", SLOW, 120, 7, None, false),
    ] {
        let arguments = format!("--json {LLAMA_8B} {NOTICE}={cloud} {flags}");
        let text = plan_of(&Vec::from_iter(arguments.split_whitespace())).expect("a plan");
        let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        let found = ["seconds", "handover_nodes", "handover_limit", "save_fits"]
            .map(|name| &json["estimated_notice"][name]);
        let expected = serde_json::json!([f64::from(seconds), nodes, limit, save_fits]);
        assert_eq!(serde_json::json!(found), expected, "{arguments}");
    }
    let arguments = format!("{LLAMA_8B} {NOTICE}=gcp {SLOW}");
    check(
        &Vec::from_iter(arguments.split_whitespace()),
        &[
            "an estimated 4 of the nodes can hand over their state, limited by --gbit",
            "a save does not fit: it needs 4.8 GB/s of storage; 4.0 GB/s is assumed",
        ],
    );
}

fn words(arguments: &str) -> Vec<&str> {
    arguments.split_whitespace().collect()
}

fn json_of(arguments: &str) -> serde_json::Value {
    serde_json::from_str(&plan_of(&words(&format!("--json {arguments}"))).unwrap()).unwrap()
}

#[test]
fn a_range_prices_each_size_with_its_idle_nodes_and_its_traffic() {
    // Two nodes take 10,000 × 36 s = 100 hours. Four take half of that, and a fifth has no work.
    let job = "--model.flavor=debugmodel --elastic.device=cpu --training.local_batch_size=1 \
               --training.global_batch_size=4 --training.steps=10000 --step-seconds=36 --price=12.30";
    let table = plan_of(&words(&format!("{job} --nodes=2:5"))).unwrap();
    let rows = Vec::from_iter(table.lines().map(|line| words(line).join(" ")));
    assert_eq!(rows[1], "2 0 36.00 s 4.2 days 200 $24.60 $2,460");
    assert_eq!(rows[4], "5 1 18.00 s 2.1 days 250 $61.50 $3,075");
    // Each of two replicas sends 4 bytes for each of 6,163,712 parameters: 493.1 GB in all steps.
    let zones = format!("{job} --zones=2 --parallelism.sharding=NO_SHARD");
    check(&words(&format!("{zones} --nodes=2")), &["about $2,470: $24.60 per hour", "$9.86 for"]);
    let plan = json_of(&format!("{zones} --nodes=2:2 --traffic-price=1"));
    assert_eq!(plan["sizes"][0]["cost"]["total"].as_f64().unwrap().round(), 2953.0);
}

#[test]
fn a_range_agrees_with_single_plans_and_says_what_does_not_fit() {
    let job = format!(
        "{LLAMA_8B} --gpu=A100-40GB --gpus-per-node=2 --training.global_batch_size=64 \
         --activation_checkpoint.mode=full --price=4"
    );
    check(&words(&format!("{job} --nodes=1:1")), &["1  does not fit: a GPU needs"]);
    let sizes = &json_of(&format!("{job} --nodes=1:8"))["sizes"];
    assert!(sizes[0]["fits"] == false && sizes[0]["cost"].is_null());
    let single = json_of(&format!("{job} --nodes=8"));
    assert_eq!(sizes[7]["cost"], single["cost"]);
    let hours = single["training_seconds"].as_f64().unwrap() / 3600.0;
    assert!((sizes[7]["gpu_hours"].as_f64().unwrap() - 16.0 * hours).abs() < 1e-6);
}

#[test]
fn a_range_is_bounded_and_bad_flags_are_refused() {
    let plan = json_of("--nodes=1:65536 --elastic.max_nodes=2");
    assert_eq!(plan["sizes"].as_array().unwrap().len(), 32);
    assert_eq!(plan["sizes"][31]["nodes"], 65536);
    for (arguments, expected) in [
        ("--nodes=8:3", "the smaller number first"),
        ("--nodes=0:3", "from 1 to 65536"),
        ("--nodes=3:", "must be N or MIN:MAX"),
        ("--nodes=1:65536 --gpus-per-node=32", "exceed the limit"),
        ("--nodes=1:2 --svg", "draws one size"),
        ("--price=nan", "must be a number"),
        ("--price -1", "must be a number"),
        ("--price=1 --step-seconds=0", "--step-seconds 0 must be"),
        ("--price=1 --traffic-price=0", "--zones"),
    ] {
        let error = plan_of(&words(arguments)).unwrap_err();
        assert!(error.contains(expected), "{arguments}: {error}");
    }
}

#[test]
fn the_goodput_counts_checkpoints_by_time_like_those_by_steps() {
    let goodput = |interval| {
        let text = plan_of(&["--step-seconds=60", "--save-seconds=30", interval]).unwrap();
        text.lines().find(|line| line.contains("with a failure every")).unwrap().to_owned()
    };
    assert_eq!(goodput("--checkpoint.interval_minutes=2"), goodput("--checkpoint.interval=2"));
}

#[test]
fn a_machine_type_stands_for_its_flags_and_yields_to_them() {
    let job = format!("{LLAMA_8B} --training.global_batch_size=64 --nodes=2 --price=10");
    let plan = |flags: &str| {
        plan_of(&Vec::from_iter(format!("{job} {flags}").split_whitespace())).expect("a plan")
    };
    let flags = "--gpu=A100-80GB --gpus-per-node=8 --host-memory=1236.950581248 --gbit=100";
    assert_eq!(plan("--instance-type=p4de.24xlarge"), plan(flags));
    assert_eq!(plan(&format!("--instance-type=g6.xlarge {flags}")), plan(flags));
    assert!(plan("--instance-type=p5.48xlarge --elastic.nproc_per_node=4").contains("4 H100s"));
    assert!(!plan(flags).contains("assuming"));
    let guess = plan("--gpus-per-node=8");
    assert!(guess.contains("H100 GPUs (--instance-type") && guess.contains("3,600 Gbit/s"));
    let unknown = plan("--instance-type=a3-highgpu-8g --gpu=H100 --gpus-per-node=8");
    assert!(unknown.contains(" 25 Gbit/s for each node"), "{unknown}");
    for row in include_str!("instance_types.tsv").lines().filter(|row| !row.starts_with('#')) {
        assert!(InstanceType::named(row.split('\t').next().unwrap()).is_some(), "{row}");
    }
}
