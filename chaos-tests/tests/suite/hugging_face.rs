//! Models that go to Hugging Face's programs and come back.

mod adapters;
mod by_name;
mod datasets;
mod experts;
mod families;
mod from_bucket;
mod mock_hub;

use std::{
    fs,
    io::{BufRead, BufReader},
    ops::Range,
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

use arrow_array::{ArrayRef, RecordBatch, StringArray};
use chaos_tests::harness::{Run, Setup, elastic, send};
use layouts::model::Shape;
use nix::sys::signal::Signal;
use parquet::arrow::ArrowWriter;

use crate::{LIMIT, large};

/// A job's weights after a few steps, or those that it begins with.
fn trained(name: &'static str, arguments: &[String]) -> (Run, String) {
    let mut setup = Setup { steps: 3, micro_batches: 2, ..large(name, 1) };
    setup.arguments.extend_from_slice(arguments);
    let mut run = Run::start(setup);
    assert!(run.end(LIMIT).success(), "{}", run.report());
    let weights = run.summary().weights_sha256.expect("a finished run has digests");
    (run, weights)
}

/// Runs a script of the folder `oracles` and returns what it printed.
#[track_caller]
pub(crate) fn python(script: &str, arguments: &[&Path]) -> String {
    python_with(script, arguments, &[])
}

/// [`python`] with more environment variables.
#[track_caller]
fn python_with(script: &str, arguments: &[&Path], variables: &[(&str, &str)]) -> String {
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").expect("see `make venv`");
    let output = Command::new(python)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("oracles").join(script))
        .args(arguments)
        .envs(variables.iter().copied())
        // The wheel brings its own libtorch.
        .env_remove("LD_LIBRARY_PATH")
        .output()
        .expect("python starts");
    let said =
        [output.stdout, output.stderr].map(|said| String::from_utf8_lossy(&said).into_owned());
    assert!(output.status.success(), "{arguments:?}: {said:?}");
    said[0].clone()
}

/// The seeds of a campaign: `FIRST..END` in `ELASTIC_ORACLE_SEEDS`, or else `count` new ones.
fn campaign_seeds(count: u64) -> Range<u64> {
    let seeds = match std::env::var("ELASTIC_ORACLE_SEEDS") {
        Ok(text) => {
            let (first, end) = text.split_once("..").expect("FIRST..END");
            first.parse().expect("a seed")..end.parse().expect("a seed")
        }
        Err(_) => {
            let first = u64::from(uuid::Uuid::new_v4().as_fields().0);
            first..first + count
        }
    };
    eprintln!("ELASTIC_ORACLE_SEEDS={seeds:?}");
    seeds
}

/// Has `transformers` compute the logits of a checkpoint with a model of its own, which it
/// then writes into the folder `again`.
#[track_caller]
fn compare(checkpoint: &Path, shape: &Shape, model: &Path, again: &Path) {
    let known = again.with_extension("json");
    fs::write(&known, serde_json::to_vec(shape).expect("plain data")).expect("a file");
    eprint!("{}", python("hugging_face.py", &[checkpoint, &known, model, again]));
}

/// CKPT-2: `transformers` computes the logits of a checkpoint with what a job left, and what
/// that program writes is the same model again.
#[test]
fn a_model_goes_to_hugging_face_and_comes_back() {
    round_trip(["llama3"]);
}

#[test]
#[ignore = "trains two jobs for each family"]
fn campaign_other_families_go_to_hugging_face_and_come_back() {
    round_trip(["qwen3", "gpt2", "qwen2"]);
}

fn round_trip<const N: usize>(names: [&str; N]) {
    for name in names {
        let model = format!("--model.name={name}");
        let (run, weights) =
            trained("to-hugging-face", &[model.clone(), "--checkpoint.last_save_in_hf".into()]);
        let scratch = tempfile::tempdir().expect("a folder");
        let again = scratch.path().join("again");
        let shape = layouts::model::find(name, "byte-1M").expect("a flavor");
        let checkpoints = run.folder().join("checkpoint");
        compare(&checkpoints.join("step-3"), &shape, &checkpoints.join("export-3"), &again);
        drop(run);

        let assets = format!("--model.hf_assets_path={}", again.display());
        let begin = ["--checkpoint.initial_load_in_hf", "--checkpoint.create_seed_checkpoint"];
        let arguments = [model, assets].into_iter().chain(begin.map(str::to_owned));
        let (_, found) = trained("from-hugging-face", &arguments.collect::<Vec<_>>());
        assert_eq!(found, weights, "{name}");
    }
}

/// Checks so many random `config.json` files of each family against transformers.
fn random_configs(seed: u64, count: usize) {
    let scratch = tempfile::tempdir().expect("a folder");
    let numbers = [seed.to_string(), count.to_string()];
    let arguments = [&elastic(), scratch.path(), numbers[0].as_ref(), numbers[1].as_ref()];
    let said = python("random_configs.py", &arguments);
    let is_dense = |name| experts::FAMILIES.iter().all(|(sparse, _)| *sparse != name);
    for family in layouts::model::FAMILIES.iter().filter(|family| is_dense(family.name)) {
        let kind = format!("\"model_type\": {:?}", family.hugging_face.model_type);
        assert_eq!(said.matches(&kind).count(), count, "{kind}");
    }
}

#[test]
fn a_config_means_what_it_means_in_transformers_or_is_refused() {
    random_configs(1, 1);
}

#[test]
#[ignore = "trains 55 models"]
fn campaign_random_configs() {
    random_configs(2, 5);
}

fn write_parquet(path: &Path) {
    let texts = (0..200).map(|n| format!("The sum of {n} and {n} is {}, an even number.", 2 * n));
    let column: ArrayRef = Arc::new(StringArray::from_iter_values(texts));
    let batch = RecordBatch::try_from_iter([("text", column)]).expect("a table");
    let file = fs::File::create(path).expect("a file");
    let mut writer = ArrowWriter::try_new(file, batch.schema(), None).expect("a writer");
    writer.write(&batch).and_then(|()| writer.close()).expect("a Parquet file");
}

/// One command continues pretraining a hub model on a Parquet file, through a kill.
#[test]
#[ignore = "trains 135M parameters from the Hugging Face hub"]
fn campaign_a_published_model_goes_on_here() {
    let scratch = tempfile::tempdir().expect("a folder");
    write_parquet(&scratch.path().join("text.parquet"));
    let shape = Shape {
        dim: 576,
        n_layers: 30,
        n_heads: 9,
        n_kv_heads: 3,
        hidden_dim: Some(1536),
        vocab_size: 49_152,
        rope_theta: Some(100_000.0),
        enable_weight_tying: true,
        ..layouts::model::find("llama3", "byte-1M").expect("a flavor")
    };
    let run = Run::prepare(large("published", 1));
    let flags = "run --standalone=1 --model.pretrained=HuggingFaceTB/SmolLM2-135M-Instruct \
                 --training.dataset_path=text.parquet --training.seq_len=16 --training.steps=4 \
                 --training.local_batch_size=1 --metrics.log_freq=1 --checkpoint.last_save_in_hf \
                 --training.dataset_cache_folder=cache \
                 --dump-folder";
    let mut launcher = Command::new(elastic())
        .args(flags.split_whitespace())
        .arg(run.folder())
        .current_dir(&scratch)
        // The harness finds the processes of a run by this variable.
        .env("ELASTIC_CHAOS_RUN", run.folder())
        .stdout(Stdio::piped())
        .spawn()
        .expect("elastic starts");
    let mut killed = false;
    for line in BufReader::new(launcher.stdout.take().expect("a pipe")).lines() {
        let line = line.expect("text");
        eprintln!("{line}");
        killed = killed || line.starts_with("step") && send(run.worker("n1"), Signal::SIGKILL);
    }
    assert!(launcher.wait().expect("an exit code").success() && killed);
    run.history().check(1, 4);
    assert_eq!(run.history().tiers(), ["checkpoint"; 2]);

    let [checkpoint, export] =
        ["step-4", "export-4"].map(|name| run.folder().join("checkpoint").join(name));
    compare(&checkpoint, &shape, &export, &scratch.path().join("again"));
    let published = scratch.path().join("published");
    python("smollm2.py", &[&published]);
    for file in fs::read_dir(published).expect("the assets").flatten() {
        let kept = fs::read(export.join(file.file_name())).expect("an exported asset");
        assert!(kept == fs::read(file.path()).expect("an asset"), "{file:?}");
    }
    let output = Command::new(elastic())
        .args(["generate", "--temperature=0", "--tokens=4", "--prompt=The capital of France is"])
        .arg("--tokenizer")
        .arg(&export)
        .arg("--ckpt")
        .arg(&checkpoint)
        .output()
        .expect("elastic generate starts");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("Paris"), "{output:?}");
}
