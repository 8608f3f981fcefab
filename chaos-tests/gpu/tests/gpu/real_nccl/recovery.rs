//! Workers die, freeze, stall and get errors inside NCCL's calls.

use chaos_tests::harness::{Run, Setup};
use gpu_tests::real_nccl::{Action, LAUNCH, Nccl};

use super::job::{SOCKETS, assert_continued_from_memory, setup};
use crate::support::LIMIT;

#[test]
fn a_job_continues_from_memory_after_a_kill_inside_nccl() {
    let nccl = Nccl::default();
    nccl.fault(1, LAUNCH, 60, Action::Kill);
    // This job waits for the killed worker, so it can run at full speed.
    let environment = nccl.environment(SOCKETS);
    let setup = Setup { min_nodes: 2, steps: 8, environment, ..setup(&nccl, 2, SOCKETS, "") };
    let mut run = Run::start(setup);
    run.finish(LIMIT);
    assert_eq!(nccl.victims().len(), 1);
    assert_continued_from_memory(&run);
}
