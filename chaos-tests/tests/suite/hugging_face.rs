//! Models that go to Hugging Face's programs and come back.

use std::{fs, path::Path, process::Command};

use chaos_tests::harness::{Run, Setup, elastic};
use job::model::Shape;

use crate::{LIMIT, large};

/// A job's weights after a few steps, or those that it begins with.
fn trained(name: &'static str, arguments: &[String]) -> (Run, String) {
    let mut setup = Setup { steps: 3, ..large(name, 1) };
    setup.arguments.extend_from_slice(arguments);
    let mut run = Run::start(setup);
    assert!(run.end(LIMIT).success(), "{}", run.report());
    let weights = run.summary().weights_sha256.expect("a finished run has digests");
    (run, weights)
}

/// Runs a script of the folder `oracles` and returns what it printed.
#[track_caller]
fn python(script: &str, arguments: &[&Path]) -> String {
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").expect("see `make venv`");
    let output = Command::new(python)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("oracles").join(script))
        .args(arguments)
        // The wheel brings its own libtorch.
        .env_remove("LD_LIBRARY_PATH")
        .output()
        .expect("python starts");
    let said =
        [output.stdout, output.stderr].map(|said| String::from_utf8_lossy(&said).into_owned());
    assert!(output.status.success(), "{arguments:?}: {said:?}");
    said[0].clone()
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
    for name in job::model::NAMES {
        let model = format!("--model.name={name}");
        let (run, weights) =
            trained("to-hugging-face", &[model.clone(), "--checkpoint.last_save_in_hf".into()]);
        let scratch = tempfile::tempdir().expect("a folder");
        let again = scratch.path().join("again");
        let shape = job::model::find(name, "byte-1M").expect("a flavor");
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

/// A language model that others trained and published knows here what it knew there.
#[test]
#[ignore = "needs the Hugging Face hub; `make test` probes for that"]
fn a_published_model_goes_on_here() {
    let scratch = tempfile::tempdir().expect("a folder");
    let [published, again] = ["published", "again"].map(|name| scratch.path().join(name));
    python("smollm2.py", &[&published]);
    let shape = Shape {
        dim: 576,
        n_layers: 30,
        n_heads: 9,
        n_kv_heads: 3,
        hidden_dim: Some(1536),
        vocab_size: 49_152,
        rope_theta: Some(100_000.0),
        enable_weight_tying: true,
        ..job::model::find("llama3", "byte-1M").expect("a flavor")
    };
    let mut arguments = vec![
        format!("--model.hf_assets_path={}", published.display()),
        "--checkpoint.initial_load_in_hf".into(),
        "--checkpoint.create_seed_checkpoint".into(),
    ];
    let keys = "dim=576 n_layers=30 n_heads=9 n_kv_heads=3 hidden_dim=1536 vocab_size=49152 \
                rope_theta=100000 enable_weight_tying=true";
    arguments.extend(keys.split_whitespace().map(|key| format!("--model.{key}")));
    let (run, _) = trained("published", &arguments);
    let checkpoint = run.folder().join("checkpoint/step-0");
    compare(&checkpoint, &shape, &published, &again);
    let output = Command::new(elastic())
        .args(["generate", "--temperature=0", "--tokens=4", "--prompt=The capital of France is"])
        .arg("--tokenizer")
        .arg(&published)
        .arg("--ckpt")
        .arg(&checkpoint)
        .output()
        .expect("elastic generate starts");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("Paris"), "{output:?}");
}
