//! `elastic bench finetune`: a LoRA step and an MoE step beside transformers with peft. Both sides
//! build a model with random weights from one `config.json`, and use one CPU thread in float32.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use clap::Args;
use common::{exit::Exit, scratch::Scratch};
use job_types::tokens::{Header, TRAIN_FILE, Width};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{Failure, group::Group, median};

const SCRIPT: &str = include_str!("finetune_step.py");
const WARM_UP: u32 = 2;

/// Arguments of `elastic bench finetune`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    /// Layers of the LoRA model, which is SmolLM2-135M with 30. The MoE model has a fifth as many.
    #[arg(long, value_name = "N", default_value_t = 30)]
    layers: u32,
    /// Tokens of a step.
    #[arg(long, value_name = "N", default_value_t = 512)]
    seq_len: u16,
    /// Steps to measure, after two to warm up.
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=1000))]
    steps: u32,
    /// A Python interpreter with transformers and peft.
    #[arg(long, value_name = "FILE", env = "ELASTIC_TEST_PYTHON", default_value = "python3")]
    python: PathBuf,
}

pub(super) fn run(arguments: &Arguments, overrides: &[String]) -> Result<(), Failure> {
    if let Some(key) = overrides.first() {
        let message = format!("{key}: this benchmark takes no configuration keys");
        return Err(Failure(Exit::Usage, message));
    }
    let dense = json!({
        "model_type": "llama", "num_hidden_layers": arguments.layers, "vocab_size": 49152,
        "hidden_size": 576, "intermediate_size": 1536, "num_attention_heads": 9,
        "num_key_value_heads": 3, "tie_word_embeddings": true,
    });
    let sparse = json!({
        "model_type": "qwen3_moe", "num_hidden_layers": arguments.layers.div_ceil(5),
        "vocab_size": 8192, "hidden_size": 512, "moe_intermediate_size": 256, "num_experts": 32,
        "num_experts_per_tok": 4, "num_attention_heads": 8, "num_key_value_heads": 2,
        "head_dim": 64, "norm_topk_prob": true,
    });
    println!("{:<42} median ms      min      max   peak MB  process MB", "");
    compare("LoRA", &dense, /* lora_r */ 8, arguments)?;
    compare("MoE", &sparse, /* lora_r */ 0, arguments)?;
    println!("peak: above the memory before the model was built; process: the whole resident set");
    Ok(())
}

/// Runs each trainer as a [`Group`] of one process, in alternating steps. `--watch` samples memory.
fn compare(title: &str, model: &Value, lora_r: u32, arguments: &Arguments) -> Result<()> {
    let scratch = Scratch::new().map_err(anyhow::Error::msg)?;
    let folder = scratch.path();
    let seq_len = arguments.seq_len;
    write_inputs(folder, model).with_context(|| folder.display().to_string())?;
    let ours = |name: &str, format: &str| {
        let keys = format!(
            "--lora.r={lora_r} --quantize.base={format} --training.seq_len={seq_len} \
             --training.local_batch_size=1 --optimizer.lr=1e-5 --lr_scheduler.warmup_steps=0"
        );
        let paths = ["model.pretrained", "training.dataset_path", "job.dump_folder"]
            .map(|key| format!("--{key}={}", folder.display()));
        let keys: Vec<_> = keys.split(' ').map(String::from).chain(paths).collect();
        Group::ours(name, &startup::load(None, &keys)?, /* ranks */ 1, &["--watch"])
    };
    let mut python = Command::new(&arguments.python);
    python.args(["-c", SCRIPT]).arg(folder).args([lora_r.to_string(), seq_len.to_string()]);
    // The wheel brings its own libtorch.
    python.env_remove("LD_LIBRARY_PATH").env("OMP_NUM_THREADS", "1");
    let mut theirs = Group::start("transformers", [python])?;
    theirs.name = theirs.greetings.concat(); // The script prints its name first.
    let mut groups = vec![theirs, ours("elastic", "none")?];
    groups.extend((lora_r > 0).then(|| ours("elastic, NF4", "nf4")).transpose()?);

    let mut results = vec![(Vec::new(), 0); groups.len()];
    for step in 0..WARM_UP + arguments.steps {
        for (group, (times, peak)) in groups.iter_mut().zip(&mut results) {
            let (seconds, rank_reports) = group.steps(1)?;
            times.extend((step >= WARM_UP).then_some(seconds * 1e3));
            *peak = rank_reports[0].memory;
        }
    }
    for (group, (mut times, peak)) in groups.iter().zip(results) {
        times.sort_by(f64::total_cmp);
        let (name, min, max) = (&group.name, times[0], times[times.len() - 1]);
        println!(
            "{title:<6}{name:<36} {:>9.1} {min:>8.1} {max:>8.1} {:>9} {:>11}",
            median(times),
            peak / 1_000_000,
            group.peak_memory() / 1_000_000
        );
    }
    Ok(())
}

/// Writes the model's `config.json`, and random tokens below 8192, the smaller vocabulary.
fn write_inputs(folder: &Path, model: &Value) -> std::io::Result<()> {
    let random = (0..1_u32 << 13).flat_map(|block| Sha256::digest(block.to_le_bytes()));
    let payload: Vec<u8> =
        random.zip([0xff, 0x1f].into_iter().cycle()).map(|(byte, mask)| byte & mask).collect();
    let (count, payload_sha256) = (payload.len() as u64 / 2, Sha256::digest(&payload).into());
    let header = Header { width: Width::Two, vocab_size: 0x2000, count, payload_sha256 };
    std::fs::write(folder.join(TRAIN_FILE), [&header.encode()[..], &payload].concat())?;
    std::fs::write(folder.join("config.json"), model.to_string())
}
