//! What `elastic plan` and `elastic run` say about a GPU. The planner does not know the doubles'.

use std::process::Command;

use chaos_tests::harness::{Run, elastic};
use gpu_tests::machine;
use tempfile::TempDir;

use crate::support::{LIMIT, job, read};

const UNKNOWN: &str = "note: the planner does not know the GPU \"Stand-in GPU\"";

/// The plan for a node of four GPUs, and its notes.
fn plan(arguments: &str) -> (String, String) {
    let counters = TempDir::new().expect("a temporary folder");
    let output = Command::new(elastic())
        .args(["plan", "--elastic.device=cuda", "--gpus-per-node=4"])
        .args(arguments.split_whitespace())
        .envs(machine::environment(counters.path()))
        .output()
        .expect("elastic starts");
    assert!(output.status.success(), "{output:?}");
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
    (text(output.stdout), text(output.stderr))
}

#[test]
fn an_unknown_gpu_is_planned_without_nvlink() {
    let (text, notes) = plan("");
    assert!(text.contains("4 H100s without NVLink"), "{text}");
    assert!(notes.contains(UNKNOWN), "{notes}");

    let (text, notes) = plan("--gpu=B300");
    assert!(text.contains("4 B300s with NVLink"), "{text}");
    assert!(!notes.contains(UNKNOWN), "{notes}");
}

#[test]
fn a_job_names_an_unknown_gpu_once() {
    let counters = TempDir::new().expect("a temporary folder");
    let mut run = Run::start(job("gpu-unknown", 1, 1, counters.path()));
    run.finish(LIMIT);
    let log = read(&run, "run.log");
    assert_eq!(log.matches(UNKNOWN).count(), 1, "{log}");
}

#[test]
fn a_plan_says_what_an_older_gpu_lacks() {
    let lacks = ["need sm_75 or newer", "has no bfloat16 tensor cores"];
    for (gpu, precision, expected) in [
        ("V100", "float16", [true, false]),
        ("T4", "bfloat16", [false, true]),
        ("T4", "float16", [false, false]),
        ("A100-40GB", "bfloat16", [false, false]),
    ] {
        let (_, notes) = plan(&format!("--gpu={gpu} --training.mixed_precision_param={precision}"));
        assert_eq!(lacks.map(|lack| notes.contains(lack)), expected, "{gpu}: {notes}");
    }
}
