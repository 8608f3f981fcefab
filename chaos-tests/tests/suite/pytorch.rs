//! CKPT-2, TRAJ-1: what a run printed is what PyTorch finds in its last checkpoint.

use std::{path::Path, process::Command};

use chaos_tests::harness::{Digests, Run};

/// `dcp_to_torch`, and `torch.distributed.checkpoint.load` in one process and in two.
pub(crate) const READERS: [&[&str]; 3] = [&[], &["--processes", "1"], &["--processes", "2"]];

/// Reads the last checkpoint of a finished run with each of `readers`.
#[track_caller]
pub(crate) fn check_digests(run: &Run, digests: &Digests, readers: &[&[&str]]) {
    let python = std::env::var_os("ELASTIC_TEST_PYTHON")
        .expect("ELASTIC_TEST_PYTHON names a Python with torch 2.11: see `make venv`");
    let oracle = Path::new(env!("CARGO_MANIFEST_DIR")).join("oracles/digest.py");
    let checkpoint = run.folder().join(format!("checkpoint/step-{}", run.setup.steps));
    for &how in readers {
        let output = Command::new(&python)
            .arg(&oracle)
            .arg(&checkpoint)
            .args(["--weights", &digests.weights, "--state", &digests.state])
            .args(["--loss", &digests.losses])
            .args(how)
            // The wheel brings its own libtorch.
            .env_remove("LD_LIBRARY_PATH")
            .output()
            .expect("python starts");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "digest.py {how:?}: {said}");
    }
}
