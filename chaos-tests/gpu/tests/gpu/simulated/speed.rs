//! The benchmark in `chaos-tests/gpu/speed`, on a tiny model: bounds on what a step launches and
//! moves, and the path that times real GPUs.

use std::{fs, path::Path, process::Command};

use chaos_tests::harness::{Run, elastic};
use gpu_tests::machine;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{LIMIT, job, read};

/// For each row, the most launches of a step, and the most bytes that kernels other than matmuls
/// and attention move. A failure prints the counts.
const BOUNDS: [(&str, u64, u64); 3] =
    [("ordered", 168, 25_500_000), ("fast", 163, 25_200_000), ("float8", 420, 34_000_000)];

/// Two blocks of Llama 8B at a 32nd of their width, and a vocabulary that does not outweigh them.
const TINY: &str = "--gpus=2 --model.n_layers=2 --model.dim=128 --model.n_heads=4 \
    --model.n_kv_heads=1 --model.hidden_dim=448 --model.vocab_size=512";

/// The results of the benchmark, by row.
fn benchmark(arguments: &str) -> Value {
    let counters = TempDir::new().expect("a temporary folder");
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").expect("ELASTIC_TEST_PYTHON is set");
    let output = Command::new(python)
        .args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/speed/speed.py"), "--json", "--elastic"])
        .arg(elastic())
        .args(arguments.split_whitespace())
        .envs(machine::environment(counters.path()))
        .output()
        .expect("Python starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[track_caller]
fn number(rows: &Value, row: &str, figure: &str) -> f64 {
    rows[row][figure].as_f64().unwrap_or_else(|| panic!("no {figure} of {row}: {rows:#}"))
}

#[test]
fn a_step_stays_within_its_launches_and_bytes() {
    let names = BOUNDS.map(|(row, ..)| row).join(",");
    let rows = benchmark(&format!("estimate --rows={names} {TINY} --training.seq_len=256"));
    let counts = BOUNDS.map(|(row, ..)| {
        (row, number(&rows, row, "launches") as u64, number(&rows, row, "other_bytes") as u64)
    });
    eprintln!("counted: {counts:?}");
    // Forward and two gradients, for 256 tokens: two blocks and the head.
    let weights = 2 * 128 * (2 * 128 + 2 * 32 + 3 * 448) + 128 * 512;
    for ((row, launches, bytes), (_, most_launches, most_bytes)) in counts.into_iter().zip(BOUNDS) {
        assert!(launches <= most_launches && bytes <= most_bytes, "{row} exceeds its bounds");
        assert_eq!(number(&rows, row, "matmul_flops"), f64::from(6 * 256 * weights), "{row}");
        // AdamW reads four floats for each parameter of the shard, and writes three.
        let (adam, shard) = (number(&rows, row, "optimizer_bytes"), (weights + 128 * 512) / 2);
        assert!((27.0..29.0).contains(&(adam / f64::from(shard))), "{row}: {adam}");
    }
}

fn check_timing(names: &str) {
    let tiny = "--gpus=2 --model.flavor=byte-1M --model.n_layers=1 --model.dim=32 \
                --model.n_heads=2 --model.n_kv_heads=2 --model.hidden_dim=32 --training.seq_len=16";
    let rows = benchmark(&format!("time --rows={names} --steps=2 {tiny}"));
    for row in names.split(',') {
        let tokens = number(&rows, row, "tokens_per_s_per_gpu") * number(&rows, row, "seconds");
        assert_eq!(tokens.round(), 16.0, "{row}");
    }
}

#[test]
fn steps_are_timed_as_on_real_gpus() {
    check_timing("ordered-copies");
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_the_other_rows_are_timed() {
    check_timing("ordered,fast,float8,fast-copies,float8-copies");
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_the_plan_agrees_with_the_trace_of_llama_8b() {
    let rows = benchmark("estimate");
    let rate = |row, figure| number(&rows, row, figure);
    for row in ["ordered", "fast", "float8", "ordered-copies", "fast-copies", "float8-copies"] {
        let ratio = rate(row, "planned_tokens_per_s_per_gpu") / rate(row, "tokens_per_s_per_gpu");
        assert!((0.9..1.1).contains(&ratio), "{row}: {rows:#}");
    }
}

#[test]
fn a_job_in_float32_says_once_what_that_costs() {
    let counters = TempDir::new().expect("a temporary folder");
    let mut setup = job("gpu-float32", 2, 1, counters.path());
    setup.arguments.retain(|argument| !argument.contains("mixed_precision_param"));
    setup.arguments.push("--training.mixed_precision_param=float32".into());
    let mut run = Run::start(setup);
    run.finish(LIMIT);
    let log = read(&run, "run.log");
    assert_eq!(log.matches("computes in float32").count(), 1, "{log}");
}

#[test]
fn the_example_scripts_compute_in_bfloat16_on_gpus() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let mut checked = 0;
    for folder in ["examples/python", "elastic/src/command/init"] {
        let paths =
            fs::read_dir(root.join(folder)).expect("a folder").flatten().map(|it| it.path());
        for path in paths.filter(|path| path.extension() == Some("py".as_ref())) {
            let text = fs::read_to_string(&path).expect("a script");
            assert!(text.contains("bfloat16") || text.contains("bf16"), "{}", path.display());
            checked += 1;
        }
    }
    assert!(checked >= 8, "{checked}");
}

#[test]
fn the_plan_says_what_float32_costs_on_gpus() {
    let notes = |arguments: &str| {
        let mut plan = Command::new(elastic());
        plan.args(["plan", "--nodes=1", "--gpus-per-node=8", "--model.flavor=8B"]);
        let output = plan.args(arguments.split(' ')).output().expect("elastic starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).matches("in float32, at an estimated").count()
    };
    assert_eq!(notes("--elastic.device=cuda --training.mixed_precision_param=float32"), 1);
    assert_eq!(notes("--elastic.device=cuda"), 0);
    assert_eq!(notes("--elastic.device=cpu"), 0);
}
