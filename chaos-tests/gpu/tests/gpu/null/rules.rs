//! The null runtime keeps the rules of CUDA and of NCCL's sockets that recovery depends on.

use std::{env, process::Command};

use gpu_tests::real_nccl::Nccl;

#[test]
fn errors_stick_forks_fail_kernels_take_time_and_sockets_carry_data() {
    let python = env::var_os("ELASTIC_TEST_PYTHON").expect("make sets ELASTIC_TEST_PYTHON");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gpu/null/rules.py");
    let nccl = Nccl::default();
    let output = Command::new(python).arg(script).envs(nccl.environment(8)).output();
    let output = output.expect("Python runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
