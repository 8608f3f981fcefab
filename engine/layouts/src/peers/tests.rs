use super::*;

struct Cluster {
    mesh: Mesh,
    hosts: Vec<Host>,
}

/// Each word is a rank's node, whose first letter is its domain.
fn cluster(replicas: u32, ranks: &str, capacity: u32) -> Cluster {
    let host = |name: &str| Host {
        node: NodeId::new(name).unwrap(),
        domain: Some(name[..1].into()),
        machine: name.into(),
        capacity,
    };
    let hosts: Vec<_> = ranks.split_whitespace().map(host).collect();
    let shards = hosts.len() as u32 / replicas;
    Cluster { mesh: Mesh { replicas, shards, sharded: true, ..Mesh::SOLO }, hosts }
}

/// Nodes of these sizes, spread over so many domains.
fn sized(sizes: &[usize], domains: u8) -> Cluster {
    let node = |(node, size): (u8, &usize)| {
        format!("{}{node:03} ", char::from(b'a' + node % domains)).repeat(*size)
    };
    cluster(1, &(0..).zip(sizes).map(node).collect::<String>(), u32::MAX)
}

impl Cluster {
    fn place(&self, copies: u32, leavers: &[u32]) -> Partners {
        Partners::place(self.mesh, &self.hosts, &Policy::new(copies, leavers.into()))
    }

    /// The copies that each rank holds.
    fn loads(&self, partners: &Partners) -> Vec<usize> {
        (0..self.mesh.ranks()).map(|rank| partners.shards(self.mesh, rank).count() - 1).collect()
    }

    /// The number of copies, and the nodes and domains that may be lost.
    fn summary(&self, copies: u32) -> (usize, u32, Option<u32>) {
        let partners = self.place(copies, &[]);
        let Tolerance { nodes, domains } = partners.tolerance(self.mesh, &self.hosts);
        (self.loads(&partners).iter().sum(), nodes, domains)
    }

    fn is_complete_without(&self, partners: &Partners, lost: &[u32]) -> bool {
        let left = (0..self.mesh.ranks()).filter(|rank| !lost.contains(rank));
        let shards: BTreeSet<_> = left.flat_map(|rank| partners.shards(self.mesh, rank)).collect();
        shards.len() == self.mesh.shards as usize
    }
}

#[test]
fn copies_leave_their_node_and_their_domain() {
    for (ranks, one, two) in [
        ("a1 b1 a2 b2", (4, 1, Some(1)), (8, 2, Some(1))),
        ("a1 a1 b1 b1 c1 c1", (6, 1, Some(1)), (12, 2, Some(2))),
        ("a1 b1 c1 a2 b2", (5, 1, Some(1)), (10, 2, Some(1))),
        ("a1 a2 a3 b1", (4, 1, Some(0)), (8, 2, Some(0))),
        ("a1 b1", (2, 1, Some(1)), (2, 1, Some(1))),
        ("a1 b1 c1 c1 c1", (5, 1, Some(1)), (10, 2, Some(2))),
    ] {
        let cluster = cluster(1, ranks, 99);
        assert_eq!((cluster.summary(1), cluster.summary(2)), (one, two), "{ranks}");
    }
}

#[test]
fn there_is_no_copy_with_a_replica_without_another_node_or_without_memory() {
    assert_eq!(cluster(3, "a1 a2 a3 a4 a5 a6", 9).summary(2), (0, 2, Some(0)));
    assert_eq!(cluster(1, "a1 a1", 9).summary(2), (0, 0, Some(0)));
    assert_eq!(cluster(1, "a1 a1 b1 b1", 1).summary(2), (0, 0, Some(0)));
}

#[test]
fn a_shard_whose_replicas_share_a_domain_is_copied_to_another() {
    assert_eq!(cluster(2, "a1 b1 a2 b2", 9).summary(2), (2, 2, Some(1)));
    assert_eq!(cluster(2, "a1 a2 a3 b1", 9).summary(2), (1, 1, Some(1)));
    // Without memory for all of them, such copies would protect nothing.
    let mut cluster = cluster(2, "a1 b1 a2 b2", 9);
    (cluster.hosts[0].capacity, cluster.hosts[2].capacity) = (0, 0);
    assert_eq!(cluster.summary(2), (0, 1, Some(0)));
}

#[test]
fn memory_limits_the_copies_and_first_copies_come_first() {
    assert_eq!(cluster(1, "a1 a1 b1 b1 c1 c1", 3).summary(2), (6, 1, Some(1)));
    let (full, required) =
        (cluster(1, "a1 b1 c1", 0), Policy { required: true, ..Policy::default() });
    assert_eq!(full.loads(&Partners::place(full.mesh, &full.hosts, &required)), [1, 1, 1]);
    let mut cluster = cluster(1, "a1 a2 b1 b2 c1 c2", 2);
    cluster.hosts[3].capacity = 0;
    let loads = cluster.loads(&cluster.place(2, &[]));
    assert!(loads[3] == 0 && loads.iter().all(|load| *load <= 2), "{loads:?}");
    assert_eq!(cluster.summary(2).1, 1);
}

#[test]
fn equal_nodes_have_equal_loads_and_few_fatal_sets() {
    for (nodes, gpus) in (3..40).flat_map(|nodes| [(nodes, 1), (nodes, 8)]).chain([(128, 8)]) {
        let cluster = sized(&vec![gpus; nodes], 3);
        let partners = cluster.place(2, &[]);
        assert_eq!(cluster.loads(&partners), vec![2; nodes * gpus]);
        assert!((0..cluster.mesh.ranks()).all(|rank| partners.rounds(rank).len() == 2));
        let domains = if nodes % 3 == 0 { 2 } else { 1 };
        assert!(cluster.summary(2).2 >= Some(domains), "{nodes} x {gpus}");
        let spread = partners.spread(cluster.mesh, &cluster.hosts, |host| &host.node);
        assert!(spread.values().all(|holders| holders.len() == 3));
        let fatal = spread.values().collect::<BTreeSet<_>>().len();
        assert!(fatal <= nodes / 3 + 3 * (nodes % 3), "{nodes} x {gpus}: {fatal}");
    }
}

#[test]
fn nodes_of_any_sizes_survive_a_loss_and_agree_on_their_rounds() {
    for number in 0..5_usize.pow(4) {
        let sizes = [1, 5, 25, 125].map(|digit| [1, 2, 3, 7, 8][number / digit % 5]);
        let cluster = sized(&sizes, 1);
        let (largest, ranks) = (sizes.into_iter().max().unwrap(), cluster.hosts.len());
        let tolerance = if 3 * largest <= ranks { 2 } else { 1 };
        assert!(cluster.summary(2).1 >= tolerance, "{sizes:?}");
        let partners = cluster.place(2, &[]);
        for rank in 0..ranks as u32 {
            for (index, round) in partners.rounds(rank).iter().enumerate() {
                let other = |partner| partners.rounds(partner)[index];
                assert!(round.holder.is_none_or(|holder| other(holder).owner == Some(rank)));
                assert!(round.owner.is_none_or(|owner| other(owner).holder == Some(rank)));
            }
        }
    }
}

#[test]
fn any_leavers_hand_over_without_moving_another_copy() {
    let cluster = sized(&[1; 6], 1);
    let before = cluster.place(2, &[]);
    for set in 1..63 {
        let leavers: Vec<u32> = (0..6).filter(|rank| set >> rank & 1 == 1).collect();
        let after = cluster.place(2, &leavers);
        assert!(cluster.is_complete_without(&after, &leavers), "{leavers:?}");
        assert_eq!(cluster.is_complete_without(&before, &leavers), before == after);
        for rank in 0..6 {
            let held: Vec<_> = after.shards(cluster.mesh, rank).collect();
            assert!(before.shards(cluster.mesh, rank).all(|shard| held.contains(&shard)));
        }
    }
}

#[test]
fn a_shard_whose_replicas_all_leave_is_handed_over() {
    let cluster = cluster(2, "a0 a1 a2 a3", u32::MAX);
    for set in 1..15 {
        let leavers: Vec<u32> = (0..4).filter(|rank| set >> rank & 1 == 1).collect();
        let partners = cluster.place(1, &leavers);
        assert!(cluster.is_complete_without(&partners, &leavers), "{leavers:?}");
    }
}

#[test]
fn copies_trade_places_if_the_ranks_that_stay_have_no_free_memory() {
    let mut cluster = sized(&[1; 4], 1);
    for (rank, host) in cluster.hosts.iter_mut().enumerate() {
        host.machine = rank.to_string();
        host.capacity = 1;
    }
    assert!(!cluster.is_complete_without(&cluster.place(1, &[]), &[1, 3]));
    let partners = cluster.place(1, &[1, 3]);
    assert!(cluster.is_complete_without(&partners, &[1, 3]));
    for rank in 0..4 {
        assert!(cluster.is_complete_without(&partners, &[rank]), "{rank}");
        assert_eq!(partners.shards(cluster.mesh, rank).count(), 2);
    }
}
