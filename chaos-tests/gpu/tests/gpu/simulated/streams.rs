//! Communication overlaps with compute, and stream waits order the two.

use engine::config::Sharding;
use gpu_tests::{
    Counter::*,
    Counters, Ranks,
    protocol::{Options, Request},
};

use crate::support::{DEFAULTS, Mesh, config};

#[test]
fn matmuls_overlap_with_nine_of_ten_all_gathers() {
    let mut config = config();
    (config.model.n_layers, config.training.global_batch_size) = (32, 3);
    let mut ranks = Ranks::spawn(3);
    ranks.begin(&config, DEFAULTS, 3);
    for rank in ranks.count(Ranks::step) {
        eprintln!("{} of {} all-gathers overlap", rank[OverlappedGathers], rank[Gathers]);
        assert!(rank[Gathers] >= 64 && 10 * rank[OverlappedGathers] >= 9 * rank[Gathers]);
    }
}

#[test]
fn attention_goes_on_while_keys_and_their_gradients_travel() {
    let mut ranks = Ranks::spawn(2);
    for mesh in [Mesh::CP, Mesh::RING] {
        let config = Mesh { sharding: Sharding::Replicated, ..mesh }.apply(&config());
        // With `fast`, `Nondeterministic` counts the backward passes of attention.
        ranks.begin(&config, Options { fast: true, ..DEFAULTS }, 2);
        let keys = ranks.count(|ranks| ranks.run(&Request::Passes(5)))[0][NcclGroups];
        for (hanging, passes) in [(keys, 1), (keys + 1, 2)] {
            ranks.join(2);
            ranks.run(&Request::Inject(format!("hangs@{hanging}")));
            let goes_on =
                |rank: &Counters| rank[NcclGroups] > hanging && rank[Nondeterministic] >= passes;
            ranks.hang_until(&Request::Vote, goes_on);
        }
    }
}

#[test]
fn async_tensor_parallelism_exposes_one_piece_of_each_collective() {
    let mut config = Mesh::TP.apply(&config());
    config.training.global_batch_size = 1;
    let mut ranks = Ranks::spawn(2);
    let [plain, overlapped] = [false, true].map(|enabled| {
        ranks.run(&Request::AsyncTensorParallel(enabled));
        ranks.begin(&config, DEFAULTS, 2);
        ranks.count(Ranks::step).remove(0)
    });
    overlapped.assert_no_misuse();
    // Each half of a block gathers its input in four pieces and the gradient of its output too,
    // of which the first is exposed. Then it gathers its input again.
    assert_eq!([plain[OverlappedGathers], overlapped[OverlappedGathers]], [0, 2 * 2 * (3 + 3 + 4)]);

    // After the embedding's operations and four all-gathers comes the first reduce-scatter.
    ranks.join(2);
    let hanging = ranks.count(|ranks| ranks.run(&Request::Passes(1)))[0][NcclGroups] + 4;
    ranks.join(2);
    ranks.run(&Request::Inject(format!("hangs@{hanging}")));
    ranks.hang_until(&Request::Vote, |rank| rank[Matmuls] >= 8);
}

/// Every other test asserts that there is no race. This one shows that it would notice.
#[test]
fn a_missing_stream_wait_is_reported_as_a_race() {
    check_missing_waits(&[Mesh::fsdp(2)]);
}

#[test]
#[ignore = "campaign: three further meshes"]
fn campaign_a_missing_stream_wait_of_any_mesh_is_reported_as_a_race() {
    check_missing_waits(&[Mesh::TP, Mesh::PP, Mesh::RING]);
}

fn check_missing_waits(meshes: &[Mesh]) {
    let mut ranks = Ranks::spawn(2);
    for mesh in meshes {
        let mut config = config();
        config.training.global_batch_size = mesh.data as usize;
        ranks.begin(&mesh.apply(&config), DEFAULTS, 2);
        ranks.step();
        let intact = ranks.count(Ranks::step).remove(0);
        intact.assert_no_misuse();
        let waits = intact[StreamWaits] as u64;
        let is_unnoticed = |wait: &u64| {
            ranks.run(&Request::IgnoreWait(*wait));
            ranks.count(Ranks::step).iter().all(|rank| rank[Races] == 0)
        };
        let unnoticed: Vec<_> = (0..waits).filter(is_unnoticed).collect();
        assert!(waits > 0 && unnoticed.is_empty(), "{mesh:?}: {unnoticed:?} of {waits} waits");
    }
}
