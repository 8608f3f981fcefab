//! The GPUs that child processes see.

use std::{
    env,
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

/// The libtorch that the programs were built with.
pub const LIBTORCH: &str = env!("LIBTORCH");

const REAL_GPUS: &str = "ELASTIC_TEST_GPUS";
const SIMULATED_GPUS: usize = 8;

/// Whether the tests run on the doubles.
pub fn is_simulated() -> bool {
    env::var_os(REAL_GPUS).is_none()
}

/// The number of GPUs.
pub fn gpus() -> usize {
    env::var(REAL_GPUS).map_or(SIMULATED_GPUS, |count| count.parse().expect(REAL_GPUS))
}

/// The environment of a process that uses the GPUs. The doubles keep their counters in `counters`.
pub fn environment(counters: &Path) -> Vec<(&'static str, String)> {
    if !is_simulated() {
        return Vec::new();
    }
    let visible: Vec<_> = (0..SIMULATED_GPUS).map(|gpu| gpu.to_string()).collect();
    vec![
        ("LD_LIBRARY_PATH", format!("{}:{LIBTORCH}/lib", build_standin().display())),
        ("CUDA_VISIBLE_DEVICES", visible.join(",")),
        ("NCCL_DOUBLE_COUNTERS", counters.display().to_string()),
    ]
}

/// The folder of the programs that were built with the running test.
pub(crate) fn programs() -> PathBuf {
    let test = env::current_exe().expect("the path of the test");
    test.ancestors().nth(2).expect("tests are in PROFILE/deps").to_owned()
}

/// Compiles the stand-in if its sources changed, and returns the folder of the libraries.
fn build_standin() -> PathBuf {
    let folder = programs().join("standin");
    let lock = File::create(folder.with_extension("lock")).expect("a writable target directory");
    lock.lock().expect("a file lock");
    let status = Command::new("make")
        .args(["--silent", "-C", concat!(env!("CARGO_MANIFEST_DIR"), "/standin")])
        .env_remove("MAKEFLAGS")
        .env("LIBTORCH", LIBTORCH)
        .env("DOUBLE", programs().join("deps/libnccl_double.so"))
        .env("OUT", &folder)
        .status();
    assert!(status.expect("make starts").success(), "the stand-in does not compile");
    folder
}
