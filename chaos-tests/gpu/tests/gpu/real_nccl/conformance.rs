//! `nccl-double` behaves like the real NCCL.

use std::{env, process::Command};

use gpu_tests::{machine, real_nccl::Nccl};
use tempfile::TempDir;

use super::job::NVLINK;

#[track_caller]
fn check(environment: Vec<(&'static str, String)>) {
    let python = env::var_os("ELASTIC_TEST_PYTHON").expect("make sets ELASTIC_TEST_PYTHON");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gpu/real_nccl/conformance.py");
    let output = Command::new(python).arg(script).envs(environment).output().expect("Python runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_double_behaves_as_expected() {
    check(machine::environment(TempDir::new().expect("a folder").path()));
}

#[test]
fn the_real_library_behaves_as_expected() {
    check(Nccl::default().environment(NVLINK));
}
