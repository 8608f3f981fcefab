//! The committed PTX.

use std::{fs, path::Path, process::Command};

use gpu_tests::{Ranks, machine::LIBTORCH, protocol::Request};
use serde_json::{Value, json};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const FILES: [&str; 2] =
    ["engine/shards/src/kernels.ptx", "transport/src/collective/nccl/ffi/kernels.ptx"];

/// Its exponentials are approximate, so it need not give a CPU's bits.
const FUSED: &str = "engine/src/device/fused.ptx";

#[track_caller]
fn succeeds(command: &mut Command) {
    let status = command.current_dir(ROOT).status();
    assert!(status.as_ref().is_ok_and(|status| status.success()), "{command:?}: {status:?}");
}

#[test]
fn ptx_assembles_for_the_oldest_and_the_newest_architecture() {
    assemble(&["sm_75", "sm_120"]);
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_ptx_assembles_for_the_architectures_in_between() {
    assemble(&["sm_80", "sm_90", "sm_100"]);
}

fn assemble(architectures: &[&str]) {
    let output = tempfile::NamedTempFile::new().expect("a temporary file");
    for file in FILES.into_iter().chain([FUSED]) {
        for &architecture in architectures {
            // Through the loader, because unpacking the wheel does not make ptxas executable.
            let mut ptxas = Command::new("/lib64/ld-linux-x86-64.so.2");
            ptxas.arg(Path::new(LIBTORCH).join("bin/ptxas"));
            succeeds(ptxas.args(["-arch", architecture, file, "-o"]).arg(output.path()));
        }
    }
}

#[test]
fn ptx_has_only_ieee_arithmetic() {
    for file in FILES {
        let text = fs::read_to_string(Path::new(ROOT).join(file)).unwrap();
        assert!(text.contains("add.rn.f32"), "{file}");
        // The assembler may fuse operations that have no explicit rounding mode.
        for inexact in ["fma.", "mad.rn", ".approx", ".full", ".ftz", "add.f", "sub.f", "mul.f"] {
            assert!(!text.contains(inexact), "{file} contains {inexact}");
        }
    }
}

#[test]
fn ptx_matches_its_source() {
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").expect("make sets ELASTIC_TEST_PYTHON");
    succeeds(Command::new(python).args(["scripts/ptx.py", "--check"]));
}

#[test]
fn one_gpu_updates_values_with_the_bits_of_a_cpu() {
    compare_kernels(&Request::CompareKernels(200_003));
}

#[test]
#[ignore = "campaign: `make test-gpu` runs it too"]
fn campaign_gpus_a_million_values_are_updated_with_the_bits_of_a_cpu() {
    compare_kernels(&Request::CompareKernels(1_000_003));
}

fn compare_kernels(request: &Request) {
    let differences: Vec<Value> = Ranks::spawn(1).ask(request);
    assert_eq!(differences, [json!({"adamw": 0, "adam": 0, "sgd": 0, "block_squares": 0})]);
}
