//! What a job starts from, and what it leaves.

use std::{
    fs,
    path::{Path, PathBuf},
};

use chaos_tests::harness::{Digests, Run, Setup};

use crate::{LIMIT, real, shallow};

/// Copies a checkpoint out of a run, whose folder goes with it.
fn keep(run: &Run, step: u64, folder: &Path) -> PathBuf {
    let from = run.folder().join("checkpoint").join(format!("step-{step}"));
    let to = folder.join(format!("step-{step}"));
    fs::create_dir(&to).expect("a folder");
    for file in fs::read_dir(from).expect("the checkpoint").flatten() {
        fs::copy(file.path(), to.join(file.file_name())).expect("a copy");
    }
    to
}

fn with(name: &'static str, nodes: u32, arguments: &[&str], from: Option<&Path>) -> Run {
    let mut setup =
        Setup { steps: 6, min_nodes: nodes, checkpoint_interval: 2, ..shallow(name, nodes) };
    setup.arguments.extend(arguments.iter().map(ToString::to_string));
    let path = from.map(|path| format!("--checkpoint.initial_load_path={}", path.display()));
    setup.arguments.extend(path);
    Run::start(setup)
}

/// TRAJ-1. `both` is what `auto` means for a large model.
#[test]
fn checksums_come_beside_sha256_or_in_its_place_on_any_mesh() {
    let [alone, both] = [("checksum", "NO_SHARD"), ("both", "FULL_SHARD")].map(|(kind, mode)| {
        let arguments = vec![
            format!("--elastic.final_digest={kind}"),
            format!("--parallelism.sharding={mode}"),
        ];
        let mut run =
            Run::start(Setup { steps: 2, min_nodes: 2, arguments, ..real("checksums", 2) });
        assert!(run.end(LIMIT).success(), "{}", run.report());
        let summary = run.summary();
        let output = fs::read_to_string(run.folder().join("run.log")).expect("the output");
        let expected =
            [("checksum", &summary.weights_checksum), ("sha256", &summary.weights_sha256)]
                .map(|(kind, digest)| Some(format!("weights {kind} {}", digest.as_ref()?)));
        let printed = output.lines().filter(|line| line.starts_with("weights "));
        assert!(printed.eq(expected.iter().flatten()), "{output}");
        assert!(!output.contains("checksums:"), "{output}");
        assert_eq!(output.contains("computing sha256: "), kind == "both", "{output}");
        summary
    });
    assert_eq!((alone.weights_sha256, alone.state_sha256), (None, None));
    let lengths = [both.weights_sha256, both.state_sha256].map(|digest| Some(digest?.len()));
    assert_eq!(lengths, [Some(64); 2]);
    let sums = [both.weights_checksum, both.state_checksum, both.loss_sha256];
    assert_eq!(sums, [alone.weights_checksum, alone.state_checksum, alone.loss_sha256]);
    assert_eq!(sums.map(|digest| digest.unwrap_or_default().len()), [16, 16, 64]);
}

/// TRAJ-1: however a job came by its state, it goes on with the same bits.
#[test]
fn a_job_starts_from_the_checkpoint_of_another_one() {
    let expected = &with("quiet", 1, &[], None).finish(LIMIT);
    let kept = tempfile::tempdir().expect("a folder");

    let mut seed = with("seed", 1, &["--checkpoint.create_seed_checkpoint"], None);
    assert!(seed.end(LIMIT).success(), "{}", seed.report());
    let first = keep(&seed, 0, kept.path());
    drop(seed);

    let arguments = ["--checkpoint.last_save_model_only", "--checkpoint.export_dtype=bfloat16"];
    let mut whole = with("from-seed", 2, &arguments, Some(&first));
    assert_eq!(&whole.finish(LIMIT), expected, "weights alone, at step 0");
    let export = dcp::Checkpoint::open(&whole.folder().join("checkpoint/export-6"));
    let export = export.expect("the weights alone");
    assert!(export.tensors().all(|tensor| tensor.dtype == dcp::Dtype::BF16));
    assert_eq!(export.objects().count(), 0);
    let middle = keep(&whole, 2, kept.path());
    drop(whole);

    let arguments = ["--checkpoint.no_initial_load_model_only"];
    let mut rest = with("from-middle", 2, &arguments, Some(&middle));
    assert!(rest.end(LIMIT).success(), "{}", rest.report());
    let summary = rest.summary();
    let digest = |found: Option<String>| found.expect("a finished run has digests");
    let digests = Digests {
        weights: digest(summary.weights_sha256),
        state: digest(summary.state_sha256),
        losses: digest(summary.loss_sha256),
    };
    assert_eq!(&digests, expected, "everything, at step 2");
}
