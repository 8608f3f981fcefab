//! NCCL fails at each operation of a step in turn.

use gpu_tests::{Counter::*, Ranks, protocol::Request};

use crate::support::{DEFAULTS, Mesh, config};

/// No vote passes, every process survives with its state, and nothing leaks.
fn check(mesh: Mesh) {
    let mut config = mesh.apply(&config());
    (config.training.steps, config.training.global_batch_size) = (3, mesh.data as usize);
    let (members, victim) = (mesh.ranks(), mesh.ranks() - 1);
    let mut ranks = Ranks::spawn(members);
    let held = |ranks: &Ranks| -> Vec<_> {
        let gauges = [Allocated, Pinned, Communicators];
        ranks.counters().iter().map(|rank| gauges.map(|gauge| rank[gauge])).collect()
    };
    let expected = (ranks.train(&config, DEFAULTS, members).digests, held(&ranks));

    ranks.begin(&config, DEFAULTS, members);
    ranks.step();
    ranks.join(members);
    let operations = ranks.count(Ranks::step)[victim][NcclGroups];
    assert!(operations > 0);
    for operation in 0..operations {
        ranks.join(members);
        ranks.run_on(victim, &Request::Inject(format!("async-error@{operation}")));
        let votes = ranks.attempt(&Request::Vote);
        assert!(votes.iter().all(Result::is_err), "{mesh:?}, operation {operation}: {votes:?}");
    }
    ranks.join(members);
    ranks.step();
    assert_eq!((ranks.digests(), held(&ranks)), expected, "{mesh:?}");
    // The communicators of a healthy generation are kept for the next one.
    ranks.run_on(victim, &Request::Inject("async-error@0".into()));
    ranks.attempt(&Request::Vote);
    ranks.run(&Request::Destroy);
    assert_eq!(held(&ranks), vec![[0; 3]; members], "{mesh:?}");
    eprintln!("{mesh:?}: {operations} operations failed in turn");
}

#[test]
#[ignore = "campaign: the same test runs for a tensor-parallel pipeline"]
fn campaign_no_vote_passes_over_a_failed_operation_of_hsdp() {
    check(Mesh::HSDP);
}

#[test]
fn no_vote_passes_over_a_failed_operation_of_a_tensor_parallel_pipeline() {
    check(Mesh { tensor: 2, ..Mesh::PP });
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_no_vote_passes_over_a_failed_operation_of_any_mesh() {
    // HSDP has a test of its own.
    Mesh::KINDS.into_iter().filter(|mesh| mesh.replicas == 0).for_each(check);
}
