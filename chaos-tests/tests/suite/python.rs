//! Runs the Python package's tests, which are in `elastic/python/tests`. `scripts/campaigns.py`
//! runs their campaigns.

use std::process::Command;

use chaos_tests::harness::{program, programs};

fn pytest(files: &[&str]) {
    let _ = ["elastic", "elastic-worker", "libelastic_native.so"].map(program);
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").expect("make sets ELASTIC_TEST_PYTHON");
    let status = Command::new(python)
        .args(["-m", "pytest", "-p", "no:cacheprovider", "-k", "not campaign"])
        .args(files)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../elastic/python/tests"))
        .env("ELASTIC_TEST_PROGRAMS", programs())
        .env_remove("LD_LIBRARY_PATH")
        .status();
    assert!(status.expect("Python starts").success());
}

/// In one process, which imports torch once.
#[test]
fn fit() {
    pytest(&["test_fit.py", "test_muon.py", "test_run.py", "test_shard.py", "test_steps.py"]);
}

#[test]
fn torchtitan() {
    pytest(&["test_torchtitan.py"]);
}

#[test]
fn trainer() {
    pytest(&["test_hf.py", "test_hf_differential.py"]);
}

/// Apart, because it mostly waits for a timeout.
#[test]
fn stacks() {
    pytest(&["test_stacks.py"]);
}

#[test]
fn torchrun() {
    pytest(&["test_torchrun.py"]);
}

#[test]
fn install() {
    pytest(&["test_install.py"]);
}

#[test]
fn test_tools() {
    pytest(&["test_harness.py", "../../../scripts/test_slices.py"]);
}
