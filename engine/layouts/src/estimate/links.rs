//! Counts the bytes of collectives on each link: within nodes, between them, and between zones.

use std::ops::Range;

/// Where the ranks of a mesh run.
#[derive(Debug)]
pub(crate) struct Sites {
    /// The node of each rank.
    pub(crate) nodes: Vec<usize>,
    /// The zone of each node. Both are numbered from 0.
    pub(crate) zones: Vec<usize>,
}

/// Equally spaced ranks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Group {
    pub(crate) first: u32,
    pub(crate) stride: u32,
    pub(crate) size: u32,
}

/// The bytes of one kind of collective in a step.
#[derive(Debug)]
pub(crate) struct Bytes<'a> {
    sites: &'a Sites,
    /// By rank, the bytes sent within its node (`near`) and to other nodes (`far`).
    pub(super) near: Vec<f64>,
    pub(super) far: Vec<f64>,
    /// By node, what it receives from others.
    pub(super) received: Vec<f64>,
    /// What all ranks send to other zones.
    pub(super) between_zones: f64,
}

impl Sites {
    /// Nodes with `on_node` ranks each, in one zone.
    #[cfg(test)]
    pub(crate) fn equal(ranks: u32, on_node: u32) -> Self {
        let nodes = (0..ranks).map(|rank| (rank / on_node.max(1)) as usize).collect();
        Self { nodes, zones: vec![0; ranks.div_ceil(on_node.max(1)) as usize] }
    }

    /// Adds up a value of each rank by node.
    pub(super) fn by_node(&self, of_ranks: impl Iterator<Item = f64>) -> Vec<f64> {
        let mut sums = vec![0.0; self.zones.len()];
        self.nodes.iter().zip(of_ranks).for_each(|(node, value)| sums[*node] += value);
        sums
    }
}

impl Group {
    /// Partitions `ranks` ranks into groups of this shape. Yields nothing for groups of one.
    pub(crate) fn all(ranks: u32, stride: u32, size: u32) -> impl Iterator<Item = Self> {
        let firsts =
            (0..ranks).step_by((stride * size) as usize).flat_map(move |at| at..at + stride);
        firsts.filter(move |_| size > 1).map(move |first| Self { first, stride, size })
    }

    fn rank(self, member: u32) -> usize {
        (self.first + member * self.stride) as usize
    }
}

impl<'a> Bytes<'a> {
    pub(super) fn new(sites: &'a Sites) -> Self {
        let (ranks, received) = (vec![0.0; sites.nodes.len()], vec![0.0; sites.zones.len()]);
        Self { sites, near: ranks.clone(), far: ranks, received, between_zones: 0.0 }
    }

    /// One rank sends to another.
    pub(crate) fn send(&mut self, from: usize, to: usize, bytes: f64) {
        let [here, there] = [from, to].map(|rank| self.sites.nodes[rank]);
        if here == there {
            self.near[from] += bytes;
            return;
        }
        self.far[from] += bytes;
        self.received[there] += bytes;
        if self.sites.zones[here] != self.sites.zones[there] {
            self.between_zones += bytes;
        }
    }

    /// Each member sends `bytes` to the next, as NCCL's rings do.
    pub(super) fn ring(&mut self, group: Group, bytes: f64) {
        for member in 0..group.size {
            self.send(group.rank(member), group.rank((member + 1) % group.size), bytes);
        }
    }

    /// Each member sends `bytes` in equal parts to the others.
    pub(crate) fn direct(&mut self, group: Group, bytes: f64) {
        let whole = bytes * f64::from(group.size) / f64::from(group.size - 1);
        self.scatter(group, &Vec::from_iter(0..=group.size), |_| whole, false);
    }

    /// Counts one hop of a reduce-scatter among *teams*: the runs of members between `bounds`. Each
    /// team holds `bytes(team)`, and every member ends up with an equal part of all teams' bytes.
    /// If `reversed`, the same bytes travel back, as in an all-gather.
    pub(super) fn scatter(
        &mut self,
        group: Group,
        bounds: &[u32],
        bytes: impl Fn(Range<u32>) -> f64,
        reversed: bool,
    ) {
        let Sites { nodes, zones } = self.sites;
        // Each member's rank, the size of its team, and the bytes that it holds.
        let mut members = Vec::new();
        for team in bounds.windows(2).map(|pair| pair[0]..pair[1]) {
            let (size, all) = (team.len() as f64, bytes(team.clone()));
            members.extend(team.map(|member| (group.rank(member), size, all / size)));
        }
        let count = members.len() as f64;
        let held = |members: &[(usize, f64, f64)]| members.iter().map(|of| of.2).sum::<f64>();
        let (total, mut in_zone) = (held(&members), Vec::new());
        for zone in members.iter().map(|(rank, ..)| zones[nodes[*rank]]) {
            in_zone.resize(in_zone.len().max(zone + 1), 0.0);
            in_zone[zone] += 1.0;
        }
        for on_node in members.chunk_by(|a, b| nodes[a.0] == nodes[b.0]) {
            let node = nodes[on_node[0].0];
            let node_size = on_node.len() as f64;
            let held_on_node = held(on_node);
            for &(rank, team_size, own) in on_node {
                // Only parts for members outside both the rank's node and its team leave the node.
                let egress = own * (1.0 - node_size.max(team_size) / count);
                let local = if team_size > node_size { own * team_size } else { held_on_node };
                let ingress = (total - local) / count;
                let (sent, received) = if reversed { (ingress, egress) } else { (egress, ingress) };
                self.near[rank] += own * (node_size - team_size).max(0.0) / count;
                self.far[rank] += sent;
                self.received[node] += received;
                self.between_zones += own * (1.0 - team_size.max(in_zone[zones[node]]) / count);
            }
        }
    }

    pub(super) fn scale(&mut self, factor: f64) {
        let all = self.near.iter_mut().chain(&mut self.far).chain(&mut self.received);
        all.chain([&mut self.between_zones]).for_each(|bytes| *bytes *= factor);
    }
}
