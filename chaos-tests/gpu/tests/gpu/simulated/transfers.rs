//! Which bytes cross PCIe, the host backend and NCCL.

use engine::{Config, Device, config::Sharding};
use gpu_tests::{
    Counter::*,
    Ranks,
    protocol::{Options, Request},
};

use crate::support::{DEFAULTS, Mesh, config, million, parameters};

/// A float32 weight and two moments.
const STATE_BYTES: i64 = 12;

#[test]
fn a_step_uploads_tokens_and_downloads_scalars() {
    let mut ranks = Ranks::spawn(4);
    let mut base = config();
    (base.training.seq_len, base.model.hidden_dim) = (128, Some(512));
    for mesh in Mesh::KINDS {
        base.training.global_batch_size = 2.max(mesh.data as usize);
        ranks.begin(&mesh.apply(&base), DEFAULTS, mesh.ranks());
        ranks.step();
        let step = ranks.count(|ranks| {
            ranks.run(&Request::Vote);
            for apply in ranks.count(|ranks| ranks.run(&Request::Apply)) {
                assert!(apply[Launches] > 0, "the optimizer runs on the device");
                assert_eq!((apply[Allocations], apply[NcclGroups]), (0, 0), "{mesh:?}");
            }
        });
        let tokens = base.training.global_batch_size * base.training.seq_len / mesh.data as usize;
        for rank in step {
            eprintln!("{mesh:?}: {rank:?}");
            rank.assert_no_misuse();
            assert!(rank[Uploaded] <= 16 * tokens as i64 + 4096);
            assert!((1..=64 << 10).contains(&rank[Downloaded]));
            assert!(rank[HostWaits] <= 2);
            assert!(rank[NcclSent] > 0);
            for never in [Pageable, Nondeterministic, NcclFloatSums, Allocated] {
                assert_eq!(rank[never], 0, "{never:?}");
            }
        }
        ranks.digests();
        assert_eq!(ranks.ask::<u64>(&Request::HostTensorBytes), vec![0; mesh.ranks()]);
    }
    // The same measurement does see the tensors of a CPU job.
    ranks.train(&Config { device: Device::Host, ..config() }, DEFAULTS, 2);
    assert!(ranks.ask::<u64>(&Request::HostTensorBytes)[0] > 0);
}

#[test]
fn fast_reduction_lets_nccl_add_and_attention_use_atomics() {
    let mut ranks = Ranks::spawn(2);
    for mesh in [Mesh::fsdp(2), Mesh::data(Sharding::Replicated, 2), Mesh::TP] {
        ranks.begin(&mesh.apply(&config()), Options { fast: true, ..DEFAULTS }, 2);
        for rank in ranks.count(Ranks::step) {
            assert!(rank[NcclFloatSums] > 0 && rank[Nondeterministic] > 0, "{mesh:?}: {rank:?}");
        }
    }
}

#[test]
fn a_save_downloads_each_element_once() {
    let mut ranks = Ranks::spawn(2);
    for (sharding, pinned_staging) in [(Sharding::Zero3, true), (Sharding::Replicated, false)] {
        let config = Config { sharding, ..config() };
        ranks.begin(&config, Options { pinned_staging, ..DEFAULTS }, 2);
        ranks.step();
        let save = ranks.count(|ranks| ranks.run(&Request::Snapshot));
        let total = |counter| save.iter().map(|rank| rank[counter]).sum::<i64>();
        assert_eq!(total(Downloaded), STATE_BYTES * parameters(&config), "{save:?}");
        assert_eq!((total(Uploaded), total(NcclSent)), (0, 0), "{save:?}");
        assert!(total(Pageable) == 0 && total(Pinned) >= total(Downloaded), "{save:?}");
    }
}

#[test]
fn only_the_optimizer_waits_for_the_download_of_a_save() {
    let mut ranks = Ranks::spawn(1);
    let expected = ranks.train(&config(), DEFAULTS, 1).digests;
    ranks.begin(&config(), DEFAULTS, 1);
    ranks.step();
    assert_eq!(ranks.count(|ranks| ranks.run(&Request::Snapshot))[0][HostWaits], 0);
    ranks.step();
    assert_eq!(ranks.digests(), expected);

    // Without that wait the optimizer races with the download, so nothing earlier has waited.
    ranks.run(&Request::Snapshot);
    ranks.run(&Request::Vote);
    ranks.run(&Request::IgnoreWait(0));
    assert!(ranks.count(|ranks| ranks.run(&Request::Apply))[0][Races] > 0);
}

#[test]
fn a_joiner_receives_only_its_shard() {
    let mut ranks = Ranks::spawn(3);
    for sharding in [Sharding::Zero3, Sharding::Replicated] {
        let mut config = Config { sharding, ..million() };
        config.training.global_batch_size = 3;
        ranks.begin(&config, DEFAULTS, 2);
        ranks.step();
        let before = ranks.digests();
        let sync = ranks.count(|ranks| ranks.grow(&config, 3));
        eprintln!("{sharding:?}: {sync:#?}");
        let shard = if sharding == Sharding::Replicated {
            assert_eq!((sync[0][NcclReceived], sync[1][NcclReceived]), (0, 0));
            STATE_BYTES * parameters(&config)
        } else {
            // Shards are uneven. A rank saves exactly its own.
            ranks.count(|ranks| ranks.run(&Request::Snapshot))[2][Downloaded]
        };
        assert!((shard..=shard + shard / 100).contains(&sync[2][NcclReceived]), "{shard}");
        assert_eq!(ranks.ask::<u64>(&Request::HostTensorBytes), [0; 3]);
        assert_eq!(ranks.digests(), before);
    }
}

/// The peers that each rank connects for sends: before its first step, and in it.
fn connected_peers(ranks: &mut Ranks, mesh: Mesh, on_node: usize) -> Vec<[i64; 2]> {
    // A tiny model is sharded so unequally that an all-gather reaches beyond the neighbors.
    let mut base = if mesh.sharding == Sharding::Replicated { config() } else { million() };
    base.training.global_batch_size = mesh.data as usize;
    ranks.begin(&mesh.apply(&base), DEFAULTS, mesh.ranks());
    let before = ranks.count(|ranks| ranks.run(&Request::Arrange(on_node, 1)));
    let during = ranks.count(Ranks::step);
    before
        .iter()
        .zip(during)
        .map(|(before, during)| [before[NcclPeers], during[NcclPeers]])
        .collect()
}

#[test]
fn replicas_connect_only_the_peers_of_their_route() {
    let peers = connected_peers(&mut Ranks::spawn(8), Mesh::data(Sharding::Replicated, 8), 4);
    // Three on the node. On the other node, those that a rank sends sums or its shard to.
    assert_eq!(peers, [4, 4, 5, 7, 7, 5, 4, 4].map(|count| [count, 0]));
}

#[test]
#[ignore = "campaign: variations"]
fn campaign_no_step_connects_a_peer_on_uneven_nodes() {
    let mut ranks = Ranks::spawn(8);
    let zero1 = |data| Mesh::data(Sharding::Zero1, data);
    for (mesh, on_node) in [
        (Mesh::data(Sharding::Replicated, 7), 4),
        (Mesh::data(Sharding::Replicated, 8), 3),
        (Mesh { context: 2, ..Mesh::data(Sharding::Replicated, 4) }, 4),
        (Mesh { tensor: 2, ..Mesh::data(Sharding::Replicated, 4) }, 4),
        (zero1(7), 4),
        (Mesh { context: 2, ..zero1(4) }, 4),
        (Mesh { replicas: 4, ..Mesh::fsdp(8) }, 4),
    ] {
        let peers = connected_peers(&mut ranks, mesh, on_node);
        assert!(peers.iter().all(|[_, during]| *during == 0), "{mesh:?}: {peers:?}");
    }
}
