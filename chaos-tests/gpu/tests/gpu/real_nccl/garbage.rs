//! An aborted all-gather leaves garbage for the kernels that were queued behind it.

use std::fs;

use chaos_tests::harness::{Run, Setup};
use gpu_tests::real_nccl::Nccl;
use tempfile::TempDir;

use super::job::{SOCKETS, assert_continued_from_memory, setup};
use crate::support::{LIMIT, python_environment, read};

/// A worker dies under the other's forward pass, in this `place` of `garbage.py`. Returns what the
/// survivor has noticed.
fn survive(place: &str) -> String {
    const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gpu/real_nccl/garbage.py");
    let nccl = Nccl::default();
    let folder = TempDir::new().expect("a folder");
    let notes = folder.path().join("notes");
    let mut environment = nccl.environment(SOCKETS);
    environment.extend(python_environment(&folder.path().join("site")));
    environment.extend([("PLACE", place.into()), ("NOTES", notes.display().to_string())]);
    let arguments = vec![SCRIPT.into()];
    let setup =
        Setup { min_nodes: 2, steps: 4, arguments, environment, ..setup(&nccl, 2, SOCKETS, "") };
    let mut run = Run::start(setup);
    run.finish(LIMIT);
    assert_continued_from_memory(&run);
    assert_eq!(read(&run, "run.log").matches("! lost worker").count(), 1, "{}", run.report());
    fs::read_to_string(notes).expect("the script's notes")
}

#[test]
#[ignore = "campaign: a script on the real NCCL"]
fn campaign_an_exception_on_garbage_in_a_step_is_dropped() {
    assert_eq!(survive("loss"), "garbage\n");
}

#[test]
#[ignore = "campaign: a script on the real NCCL"]
fn campaign_a_loop_body_never_sees_garbage() {
    assert_eq!(survive("body"), "waited\n");
}

#[test]
#[ignore = "campaign: a script on the real NCCL"]
fn campaign_an_accelerators_loop_never_sees_garbage() {
    assert_eq!(survive("accelerator"), "waited\n");
}
