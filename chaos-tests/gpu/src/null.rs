//! The null CUDA runtime of `null/`, a test double under the real `libtorch_cuda.so`.
//! `null/run.sh` describes it and its log.

use std::{fs, path::Path, process::Command};

use crate::machine::programs;

/// What `run.sh` exports.
const VARIABLES: [&str; 10] = [
    "LD_PRELOAD",
    "LD_LIBRARY_PATH",
    "CUDA_VISIBLE_DEVICES",
    "USE_PYTORCH_KERNEL_CACHE",
    "NCCL_ALGO",
    "NCCL_PROTO",
    "NCCL_P2P_LL_THRESHOLD",
    "NCCL_ALLGATHERV_ENABLE",
    "NCCL_MAX_NCHANNELS",
    "NCCL_MAX_P2P_NCHANNELS",
];

/// Builds the runtime, and returns the environment of processes that use it and log into `logs`.
pub fn environment(logs: &Path) -> Vec<(&'static str, String)> {
    let mut variables = exported(&[]);
    variables.push(("NULL_CUDA_LOG", logs.display().to_string()));
    variables
}

/// The environment that `run.sh` sets with these options.
pub(crate) fn exported(options: &[&str]) -> Vec<(&'static str, String)> {
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/null/run.sh"))
        .args(options)
        .arg("printenv")
        .args(VARIABLES)
        .env("CARGO_TARGET_DIR", programs().join(".."))
        .env_remove("CUDA_VISIBLE_DEVICES")
        .output()
        .expect("run.sh starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let values = String::from_utf8_lossy(&output.stdout);
    VARIABLES.into_iter().zip(values.lines().map(String::from)).collect()
}

/// The log of each process that used a GPU.
pub fn logs(folder: &Path) -> Vec<String> {
    let files = fs::read_dir(folder).expect("the folder of the logs");
    files.map(|file| fs::read_to_string(file.expect("a log").path()).expect("a log")).collect()
}
