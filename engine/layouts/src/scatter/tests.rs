use std::collections::BTreeSet;

use job_types::{shares::cover, tree::Counter};
use proptest::prelude::*;

use super::*;
use crate::mesh::Mesh;

fn fsdp(shards: u32) -> Mesh {
    Mesh { shards, sharded: true, ..Mesh::SOLO }
}

fn sizes(own: Range<u32>, total: u32, ranks: u32, most: u32) -> Vec<Vec<u32>> {
    let sizes = |round: Vec<Wave>| round.iter().map(|wave| wave.size).collect();
    rounds(own, total, ranks, most).into_iter().map(sizes).collect()
}

#[test]
fn waves_are_as_large_as_memory_and_alignment_allow() {
    assert_eq!(sizes(0..16_384, 16_384, 1024, 99), [[16]]);
    assert_eq!(sizes(0..16_384, 16_384, 1016, 99), [[16, 1]]);
    assert_eq!(sizes(0..21, 21, 3, 4), [vec![4], vec![2, 1]]);
    assert_eq!(sizes(0..5, 5, 2, 1), [[1], [1], [1]]);
    // A replica that starts inside a subtree, and one that ends inside one.
    assert_eq!(sizes(7..14, 14, 2, 4), [[1, 1, 1, 1]]);
    assert_eq!(sizes(0..7, 14, 2, 4), [[2, 2]]);
}

/// A sum's lane, its micro-batches and the shards of it that a rank holds.
type Part = (u32, Range<u32>, Range<u32>);

/// Plays one wave on all ranks. Returns what each owner gets, in order.
fn play(routes: &[Route], context: u32, total: u32) -> Vec<Vec<Part>> {
    let all = 0..routes.len() as u32;
    let brings = |(rank, route): (u32, &Route)| {
        let part = (rank % context, route.own.clone(), all.clone());
        Vec::from_iter((!route.own.is_empty()).then_some(part))
    };
    let mut held: Vec<Vec<Part>> = (0..).zip(routes).map(brings).collect();
    for level in 0..routes[0].hops.len() {
        let receive = |(rank, route): (u32, &Route)| {
            let hop = &route.hops[level];
            assert_eq!(hop.rows.len(), routes[0].hops[level].rows.len(), "equally many calls");
            for send in &hop.sends {
                let expected = Transfer { peer: rank, ..send.clone() };
                assert!(routes[send.peer as usize].hops[level].receives.contains(&expected));
                assert_eq!(send.sums, held[rank as usize].len());
            }
            let mut calls: Vec<Vec<Part>> = vec![Vec::new(); hop.rows.len()];
            for Transfer { peer, shards, sums } in &hop.receives {
                let expected = Transfer { peer: rank, shards: shards.clone(), sums: *sums };
                assert!(routes[*peer as usize].hops[level].sends.contains(&expected));
                for ((lane, leaves, has), rows) in held[*peer as usize].iter().zip(&mut calls) {
                    assert!(has.start <= shards.start && shards.end <= has.end);
                    match rows.last_mut().filter(|row| row.2 != hop.after) {
                        Some(row) => {
                            assert_eq!((row.0, &row.1, row.2.end), (*lane, leaves, shards.start));
                            row.2.end = shards.end;
                        }
                        None => rows.push((*lane, leaves.clone(), shards.clone())),
                    }
                }
            }
            assert_eq!(Vec::from_iter(calls.iter().map(Vec::len)), hop.rows);
            let mut counters = vec![Counter::new(total); context as usize];
            for sum in &hop.sums {
                let mut kernel = Counter::new(total);
                for row in calls[sum.call][sum.rows.clone()].iter().step_by(sum.step) {
                    assert_eq!((row.0, &row.2), (sum.lane, &hop.after));
                    kernel.push(row.1.clone(), (), |(), ()| ());
                }
                assert_eq!(kernel.held(), [(sum.micro_batches.clone(), ())]);
                counters[sum.lane as usize].push(sum.micro_batches.clone(), (), |(), ()| ());
            }
            let parts = |(lane, counter): (u32, &Counter<()>)| {
                let part =
                    |(leaves, ()): &(Range<u32>, ())| (lane, leaves.clone(), hop.after.clone());
                Vec::from_iter(counter.held().iter().map(part))
            };
            (0..).zip(&counters).flat_map(parts).collect()
        };
        held = (0..).zip(routes).map(receive).collect();
    }
    held
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// TRAJ-1: only siblings are added, and each owner ends with the subtrees of the wave.
    #[test]
    fn every_owner_gets_the_tree_sums_of_its_shard(
        nodes in prop_oneof![prop::collection::vec(1..6_u32, 1..6), prop::collection::vec(1..3_u32, 33..48)],
        context in 1..3_u32,
        idle in prop::collection::btree_set(1..70_u32, 0..3),
        (before, count, after) in (prop_oneof![Just(0), 0..40_u32], 1..300_u32, prop_oneof![Just(0), 0..9_u32]),
        most in 1..10_u32,
    ) {
        let node_of: Vec<_> = (0..).zip(&nodes).flat_map(|(node, size)| vec![node; *size as usize]).collect();
        let mesh = Mesh { context, ..fsdp(node_of.len() as u32) };
        let teams = |rank| Teams::new(mesh, rank, |rank| node_of[(rank / context) as usize]);
        let teams: Vec<_> = (0..mesh.ranks()).map(teams).collect();
        let active: Vec<_> = (0..mesh.shards).filter(|shard| !idle.contains(shard)).collect();
        let (own, total, seats) = (before..before + count, before + count + after, active.len() as u32);
        let rounds = rounds(own.clone(), total, seats, most);
        let turns = |round: &Vec<Wave>| round.iter().map(|wave| wave.size).sum::<u32>();
        prop_assert!(rounds.iter().all(|round| turns(round) <= most));
        prop_assert_eq!(rounds.iter().map(turns).sum::<u32>(), count.div_ceil(seats));
        let waves = rounds.concat();
        prop_assert!(waves.iter().flat_map(|wave| wave.micro_batches.clone()).eq(own));
        for wave in waves.iter().take(2).chain(waves.last()) {
            let routes: Vec<_> = teams.iter().map(|of| of.route(wave, &active, total)).collect();
            prop_assert!(routes.iter().all(|route| cover(route.own.clone(), total).len() <= 1));
            let nodes = cover(wave.micro_batches.clone(), total);
            for (rank, parts) in (0..).zip(play(&routes, context, total)) {
                let lane = |lane| nodes.iter().map(move |node| (lane, node.range(total), rank..rank + 1));
                prop_assert_eq!(parts, Vec::from_iter((0..context).flat_map(lane)));
            }
        }
    }
}

/// On nodes of 8, the most launches and peers of some ranks in any wave, and the most bytes that
/// they send to other nodes in a step, over those of a float32 ring for each wave.
fn cost(ranks: u32, total: u32, most: u32) -> (usize, usize, f64) {
    let (active, waves) = (Vec::from_iter(0..ranks), rounds(0..total, total, ranks, most).concat());
    let (mut launches, mut peers, mut ratio) = (0, 0, 0.0_f64);
    for rank in [0, 7, ranks / 2 + 3, ranks - 1] {
        let teams = Teams::new(fsdp(ranks), rank, |rank| rank / 8);
        let (mut known, mut sent) = (BTreeSet::new(), 0);
        for route in waves.iter().map(|wave| teams.route(wave, &active, total)) {
            launches = launches.max(route.launches());
            for hop in &route.hops {
                known.extend(hop.sends.iter().chain(&hop.receives).map(|of| of.peer));
                let far = hop.sends.iter().filter(|send| send.peer / 8 != rank / 8);
                sent += far.map(|send| send.sums * send.shards.len()).sum::<usize>();
            }
        }
        peers = peers.max(known.len());
        ratio = ratio.max(sent as f64 / (f64::from(ranks - 1) / 8.0 * waves.len() as f64));
    }
    (launches, peers, ratio)
}

#[test]
fn launches_peers_and_bytes_between_nodes_do_not_follow_the_ranks() {
    for (ranks, most_peers) in [(64, 24), (1024, 56), (4096, 104)] {
        let (launches, peers, ratio) = cost(ranks, 16 * ranks, 16);
        assert!(launches <= 9 && peers <= most_peers, "{ranks}: {launches}, {peers}");
        assert!(ratio <= 1.07, "{ranks}: {ratio}");
        // Without one node, most waves start inside a subtree.
        for most in [1, 4, 32] {
            let (launches, peers, ratio) = cost(ranks - 8, 16 * ranks, most);
            let found = format!("{ranks} - 8 in rounds of {most}: {launches}, {peers}, {ratio}");
            assert!(launches <= 48 && peers <= 3 * most_peers / 2 && ratio <= 1.35, "{found}");
        }
    }
}

#[test]
fn all_groups_of_a_mesh_take_equally_many_hops() {
    let hops = |mesh: Mesh, node: &dyn Fn(u32) -> u32| {
        BTreeSet::from_iter((0..mesh.ranks()).map(|rank| Teams::new(mesh, rank, node).hops()))
    };
    assert_eq!(hops(fsdp(8), &|_| 0), [1].into());
    assert_eq!(hops(Mesh { tensor: 8, ..fsdp(4) }, &|rank| rank / 8), [1].into());
    // Only the second replica spans two nodes.
    assert_eq!(hops(Mesh { replicas: 2, ..fsdp(4) }, &|rank| rank / 6), [2].into());
}
