//! Chooses the ranks (*holders*) that keep peer copies of the shard of each rank (its *owner*).
//!
//! Nodes form groups of one more than the number of copies, and copy each other's shards. State is
//! then lost only with a whole group: with two copies on 24 nodes, 8 of the 2,024 triples are
//! fatal, against 24 in one ring. A group takes every n-th node in the order of failure domains,
//! which spreads it over them. Left-over nodes enlarge the first groups, which form rings.
//!
//! Nodes of different sizes are first cut into blocks of equally many ranks. A copy that cannot go
//! to its place in the group, for lack of memory or because that is on a node with the same shard,
//! goes to the rank with the fewest copies.

use std::collections::{BTreeMap, BTreeSet};

use super::{Host, Policy};
use crate::mesh::Mesh;

/// Each copy's owner and holder.
pub(super) fn copies(mesh: Mesh, hosts: &[Host], policy: &Policy) -> Vec<(u32, u32)> {
    let mut placement = Placement::new(mesh, hosts, policy.required.into());
    let max_room = placement.room.iter().copied().max().unwrap_or(0);
    let copies = policy.copies.min(max_room) as usize;
    let owners = placement.sole_owners();
    let groups = Groups::new(hosts, copies + 1);
    for copy in 1..=copies {
        // Each copy costs its holder an optimizer step, so only first copies may pile up.
        let limit = if copy == 1 { usize::MAX } else { 2 * copies };
        let mut unplaced = Vec::new();
        for &owner in &owners {
            match groups.partner(owner, copy) {
                holder if placement.fits(owner, holder) => placement.add(owner, holder),
                _ => unplaced.push(owner),
            }
        }
        for owner in unplaced {
            placement.add_anywhere(owner, |_, load| load < limit);
        }
    }
    placement.spread_over_domains(copies);
    // Leaving ranks' shards come last, so a departure moves no other copy unless memory is short.
    let leaving =
        Vec::from_iter((0..hosts.len() as u32).map(|rank| policy.leavers.contains(&rank)));
    let first_owners = placement.holders.iter().filter_map(|ranks| ranks.first().copied());
    for owner in Vec::from_iter(first_owners) {
        if placement.holders(owner).iter().all(|rank| leaving[*rank])
            && !placement.add_anywhere(owner, |rank, _| !leaving[rank])
        {
            placement.replace_spare_copy(owner, &leaving);
        }
    }
    placement.copies
}

struct Groups {
    /// Ranks by domain and node.
    order: Vec<usize>,
    /// The inverse of `order`.
    positions: Vec<usize>,
    /// Ranks in a block: the greatest common divisor of the nodes' sizes.
    block: usize,
    group_count: usize,
}

impl Groups {
    fn new(hosts: &[Host], size: usize) -> Self {
        let mut order: Vec<usize> = (0..hosts.len()).collect();
        order.sort_by_key(|rank| (&hosts[*rank].domain, &hosts[*rank].node));
        let mut positions = vec![0; order.len()];
        order.iter().enumerate().for_each(|(position, rank)| positions[*rank] = position);
        let nodes = order.chunk_by(|a, b| hosts[*a].node == hosts[*b].node);
        let block = nodes.map(<[_]>::len).fold(0, gcd).max(1);
        Self { group_count: (order.len() / block / size).max(1), order, positions, block }
    }

    /// The rank that is `distance` blocks further in the same group.
    fn partner(&self, rank: usize, distance: usize) -> usize {
        let block = self.positions[rank] / self.block;
        let offset = self.positions[rank] % self.block;
        let (member, group) = (block / self.group_count, block % self.group_count);
        let size = (self.order.len() / self.block - group).div_ceil(self.group_count);
        self.order[(group + (member + distance) % size * self.group_count) * self.block + offset]
    }
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}

struct Placement<'a> {
    mesh: Mesh,
    hosts: &'a [Host],
    /// By rank, the copies that it has memory for, and those that it holds.
    room: Vec<u32>,
    load: Vec<usize>,
    /// By shard index, the ranks that own or copy it.
    holders: Vec<Vec<usize>>,
    copies: Vec<(u32, u32)>,
}

impl<'a> Placement<'a> {
    fn new(mesh: Mesh, hosts: &'a [Host], least_room: u32) -> Self {
        let mut ranks_on: BTreeMap<&str, u32> = BTreeMap::new();
        let mut holders = Vec::<Vec<usize>>::new();
        for (rank, host) in hosts.iter().enumerate() {
            *ranks_on.entry(&host.machine).or_default() += 1;
            let shard = mesh.shard(rank as u32).index as usize;
            holders.resize_with(holders.len().max(shard + 1), Vec::new);
            holders[shard].push(rank);
        }
        let room = |host: &Host| least_room.max(host.capacity / ranks_on[&*host.machine]);
        let room = hosts.iter().map(room).collect();
        Self { mesh, hosts, room, load: vec![0; hosts.len()], holders, copies: Vec::new() }
    }

    /// One owner of each shard that has no replica on another node.
    fn sole_owners(&self) -> Vec<usize> {
        let node = |rank: &usize| &self.hosts[*rank].node;
        let sole = |ranks: &&Vec<usize>| ranks.iter().all(|rank| node(rank) == node(&ranks[0]));
        self.holders.iter().filter(sole).filter_map(|ranks| ranks.first().copied()).collect()
    }

    /// Copies each shard whose replicas are all in one failure domain to another one. Unless that
    /// protects every shard, the job would gain nothing by it, and no such copy is made.
    fn spread_over_domains(&mut self, copies: usize) {
        let (hosts, before) = (self.hosts, self.copies.len());
        let domain = |rank: usize| &hosts[rank].domain;
        if (0..hosts.len()).all(|rank| domain(rank) == domain(0)) {
            return;
        }
        let is_confined =
            |ranks: &&Vec<usize>| ranks.iter().all(|at| domain(*at) == domain(ranks[0]));
        let owners = Vec::from_iter(
            self.holders.iter().filter(is_confined).flat_map(|ranks| ranks.first()).copied(),
        );
        let copied = BTreeSet::from_iter(self.copies.iter().map(|(owner, _)| *owner as usize));
        let mut protects = |owner: usize| {
            let allowed = |rank, load| load < 2 * copies && domain(rank) != domain(owner);
            !copied.contains(&owner) && self.add_anywhere(owner, allowed)
        };
        if !owners.into_iter().all(&mut protects) {
            for (owner, holder) in self.copies.drain(before..) {
                self.load[holder as usize] -= 1;
                self.holders[self.mesh.shard(owner).index as usize].pop();
            }
        }
    }

    /// Copies `owner`'s shard to a staying rank, evicting a copy that another staying rank has too.
    fn replace_spare_copy(&mut self, owner: usize, leaving: &[bool]) {
        let is_spare = |&(of, holder): &(u32, u32)| {
            let staying = self.holders(of as usize).iter().filter(|rank| !leaving[**rank]);
            !leaving[holder as usize] && staying.count() > 1
        };
        let Some(index) = self.copies.iter().rposition(is_spare) else { return };
        let (displaced, holder) = self.remove(index);
        // The two copies trade places, so that every shard stays protected until the departure.
        if let Some(index) = self.copies.iter().position(|(of, _)| *of as usize == owner) {
            let (_, leaver) = self.remove(index);
            self.add(if self.fits(displaced, leaver) { displaced } else { owner }, leaver);
        }
        self.add(owner, holder);
    }

    /// Removes a copy, and returns its owner and its holder.
    fn remove(&mut self, index: usize) -> (usize, usize) {
        let (owner, holder) = self.copies.remove(index);
        self.load[holder as usize] -= 1;
        self.holders[self.mesh.shard(owner).index as usize].retain(|rank| *rank != holder as usize);
        (owner as usize, holder as usize)
    }

    fn holders(&self, owner: usize) -> &[usize] {
        &self.holders[self.mesh.shard(owner as u32).index as usize]
    }

    fn fits(&self, owner: usize, holder: usize) -> bool {
        let node = &self.hosts[holder].node;
        self.load[holder] < self.room[holder] as usize
            && self.holders(owner).iter().all(|rank| self.hosts[*rank].node != *node)
    }

    fn add(&mut self, owner: usize, holder: usize) {
        self.load[holder] += 1;
        self.holders[self.mesh.shard(owner as u32).index as usize].push(holder);
        self.copies.push((owner as u32, holder as u32));
    }

    /// Adds a copy to the least loaded rank that is `allowed` at its load, if it fits any.
    fn add_anywhere(&mut self, owner: usize, allowed: impl Fn(usize, usize) -> bool) -> bool {
        let holders = self.holders(owner);
        let shares_domain = |rank: usize| {
            holders.iter().any(|holder| self.hosts[*holder].domain == self.hosts[rank].domain)
        };
        let ranks = (0..self.hosts.len()).filter(|rank| allowed(*rank, self.load[*rank]));
        let fitting = ranks.filter(|rank| self.fits(owner, *rank));
        let holder = fitting.min_by_key(|rank| (self.load[*rank], shares_domain(*rank)));
        holder.map(|holder| self.add(owner, holder)).is_some()
    }
}
