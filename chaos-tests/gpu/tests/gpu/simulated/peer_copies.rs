//! The gradient's way to a peer copy.

use engine::{Config, config::Sharding};
use gpu_tests::{
    Counter::*,
    Counters, Ranks,
    protocol::{Options, Request, mesh},
};
use job_types::shard::Source;

use crate::support::{DEFAULTS, Mesh, config, parameters};

/// Trains a step, abandons the next before its last pass, and loses the second half of the ranks.
/// The others must end with the digests of an undisturbed job. Returns the counts of the abandoned step.
fn lose_half(ranks: &mut Ranks, base: &Config, of: Mesh) -> Vec<Counters> {
    lose_half_with(ranks, base, of, DEFAULTS)
}

fn lose_half_with(ranks: &mut Ranks, base: &Config, of: Mesh, options: Options) -> Vec<Counters> {
    let (config, all, half) = (of.apply(base), of.ranks(), of.ranks() / 2);
    let expected = ranks.train(&config, Options { cpu_offload: false, ..options }, half).digests;
    ranks.begin(&config, options, all);
    ranks.run(&Request::Protect);
    ranks.step();
    let passes = 2 * (config.model.n_layers as u32 + 2);
    let abandoned = ranks.count(|ranks| ranks.run(&Request::Passes(passes - 1)));

    let old = mesh(&config, all);
    let source = |rank| Source { rank: rank % half as u32, shard: old.shard(rank) };
    ranks.join(half);
    ranks.run(&Request::Sync((0..old.ranks()).map(source).collect(), Vec::new()));
    ranks.step();
    assert_eq!(ranks.digests(), expected, "{of:?}");
    abandoned
}

fn one_turn() -> Config {
    let mut config = config();
    (config.training.global_batch_size, config.parallelism.bucket_elements) = (2, 1);
    config
}

#[test]
fn peer_1_the_gradient_travels_during_the_backward_pass() {
    let (mut ranks, mut base) = (Ranks::spawn(2), one_turn());
    base.model.n_layers = 16;
    for mesh in [Mesh::fsdp(2), Mesh::data(Sharding::Zero1, 2)] {
        let abandoned = lose_half(&mut ranks, &base, mesh);
        let downloaded: i64 = abandoned.iter().map(|rank| rank[Downloaded]).sum();
        assert!(2 * downloaded > 4 * parameters(&base), "{mesh:?}: {abandoned:?}");
        assert!(
            abandoned.iter().all(|rank| rank[HostWaits] + rank[Pageable] == 0),
            "{abandoned:?}"
        );
    }
}

#[test]
#[ignore = "campaign: a variation of the test of travelling gradients"]
fn campaign_peer_1_a_copy_gets_the_gradients_that_change_after_their_bucket() {
    let (mut ranks, mut base) = (Ranks::spawn(4), one_turn());
    (base.model.n_layers, base.model.enable_weight_tying) = (4, true);
    lose_half(&mut ranks, &base, Mesh { data: 2, ..Mesh::TP });
    lose_half(&mut ranks, &base, Mesh { context: 2, ..Mesh::data(Sharding::Zero1, 2) });
}

#[test]
fn peer_1_a_copy_follows_muon_with_and_without_cpu_offload() {
    let mut ranks = Ranks::spawn(2);
    for cpu_offload in [false, true] {
        let options = Options { muon: true, cpu_offload, ..DEFAULTS };
        lose_half_with(&mut ranks, &one_turn(), Mesh::fsdp(2), options);
    }
}

#[test]
fn peer_1_muon_waits_once_for_the_directions_of_a_copy() {
    let (mut ranks, mut base) = (Ranks::spawn(2), one_turn());
    base.model.n_layers = 8;
    let [adamw, muon] = [false, true].map(|muon| {
        ranks.begin(&Mesh::fsdp(2).apply(&base), Options { muon, ..DEFAULTS }, 2);
        ranks.run(&Request::Protect);
        ranks.step();
        ranks.count(Ranks::step).remove(0)
    });
    let more = muon.since(&adamw);
    muon.assert_no_misuse();
    assert!(more[Downloaded] > parameters(&base) / 2, "{more:?}");
    assert_eq!([more[HostWaits], more[Pageable]], [1, 0], "{more:?}");
}
