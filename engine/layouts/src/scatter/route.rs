//! Plans one rank's transfers and additions in a wave's reduce-scatter. A *team* is a run of ranks
//! that have added their gradients ([`Teams`]), and each hop merges teams into larger ones.
//!
//! Between hops, a team holds the fewest subtree sums that cover its micro-batches, and each member
//! has an equal run of the group's shards of each sum. The last team is the whole group, whose
//! members have one shard each: their own.

use std::ops::Range;

use job_types::{
    shares::{Shares, cover},
    tree::Counter,
};

use super::{Teams, Wave};

/// How a wave's gradients reach their owners, for one rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The micro-batches whose gradient sum this rank contributes. The range may be empty.
    pub own: Range<u32>,
    /// Whether ranks contribute sums, instead of single gradients in the compute dtype.
    pub is_summed: bool,
    /// The hops in order. All but the first always carry sums.
    pub hops: Vec<Hop>,
}

/// All-to-alls within a team, and the additions after them.
///
/// The n-th all-to-all moves each sender's n-th sum. What arrives, end to end, is a matrix: it has
/// a row for each team that sent a sum, with the elements of the shards [`Self::after`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hop {
    /// The shards of this rank's sums before the hop.
    pub before: Range<u32>,
    /// The shards of this rank's sums after the hop.
    pub after: Range<u32>,
    /// What this rank sends, in rank order, including to itself.
    pub sends: Vec<Transfer>,
    /// What this rank receives, in rank order, including from itself.
    pub receives: Vec<Transfer>,
    /// The number of rows that arrive in each all-to-all. All ranks make equally many calls.
    pub rows: Vec<usize>,
    /// The additions, ordered by context-parallel rank and then by micro-batch.
    pub sums: Vec<Sum>,
}

/// What travels to or from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Its rank in the FSDP group.
    pub peer: u32,
    /// Which shards of each sum.
    pub shards: Range<u32>,
    /// The number of sums.
    pub sums: usize,
}

/// Rows that are the equal parts of one subtree, and that one kernel adds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sum {
    /// The context-parallel rank that computed them. Sums of different ones stay apart.
    pub lane: u32,
    /// The subtree.
    pub micro_batches: Range<u32>,
    /// The all-to-all in which they arrive.
    pub call: usize,
    /// The range of rows, of which every [`Self::step`]-th is added.
    pub rows: Range<usize>,
    /// The stride within [`Self::rows`].
    pub step: usize,
}

/// The context-parallel rank and the micro-batches of a subtree's sum.
type Subtree = (u32, Range<u32>);

impl Teams {
    /// This rank's route for a wave of a step of `total` micro-batches. `active` lists the
    /// data-parallel ranks that compute, in order.
    #[must_use]
    pub fn route(&self, wave: &Wave, active: &[u32], total: u32) -> Route {
        let ranks = self.levels[0].len() as u32 - 1;
        let share = |rank: u32| match active.binary_search(&(rank / self.context)) {
            Ok(index) => self.share(wave, index, active.len()),
            Err(_) => 0..0,
        };
        let brings = |rank| Some((rank % self.context, share(rank))).filter(|of| !of.1.is_empty());
        let held = (0..ranks).map(|rank| brings(rank).into_iter().collect()).collect();
        Route { own: share(self.rank), is_summed: wave.size > 1, hops: self.hops_of(held, total) }
    }

    /// `held` has the sums of each rank. A level lists its teams' first ranks, then the rank count.
    fn hops_of(&self, mut held: Vec<Vec<Subtree>>, total: u32) -> Vec<Hop> {
        let mut hops = Vec::new();
        for pair in self.levels.windows(2) {
            let (lower, upper) = (&pair[0], &pair[1]);
            hops.push(self.hop(lower, upper, &held, total));
            let merged = |team: &[u32]| merge(&held[within(lower, &(team[0]..team[1]))], total);
            held = upper.windows(2).map(merged).collect();
        }
        hops
    }

    /// The route of a wave in which every rank has one micro-batch. It names all possible peers.
    #[must_use]
    pub fn full_route(&self) -> Route {
        let degree = (self.levels[0].len() as u32 - 1) / self.context;
        self.route(&Wave { micro_batches: 0..degree, size: 1 }, &Vec::from_iter(0..degree), degree)
    }

    /// `held` has the sums of each team of the level `lower`.
    fn hop(&self, lower: &[u32], upper: &[u32], held: &[Vec<Subtree>], total: u32) -> Hop {
        let ranks = u64::from(lower[lower.len() - 1]);
        let team_of = |level: &[u32], rank: u32| {
            let index = level.partition_point(|start| *start <= rank) - 1;
            (index, level[index]..level[index + 1])
        };
        let shards_of = |level: &[u32], rank: u32| {
            let (_, team) = team_of(level, rank);
            let bound = |rank: u32| u64::from(rank - team.start) * ranks / team.len() as u64;
            bound(rank) as u32..bound(rank + 1) as u32
        };
        let (_, team) = team_of(upper, self.rank);
        let transfer = |from: u32, to: u32, peer: u32| {
            let (has, needs) = (shards_of(lower, from), shards_of(upper, to));
            let shards = has.start.max(needs.start)..has.end.min(needs.end);
            let sums = held[team_of(lower, from).0].len();
            (!shards.is_empty() && sums > 0).then_some(Transfer { peer, shards, sums })
        };

        let mut rows = vec![0; held.iter().map(Vec::len).max().unwrap_or(0)];
        let mut arrivals = Vec::new();
        for subtrees in &held[within(lower, &team)] {
            for (call, (lane, micro_batches)) in subtrees.iter().cloned().enumerate() {
                let row = rows[call]..rows[call] + 1;
                arrivals.push(Sum { lane, micro_batches, call, rows: row, step: 1 });
                rows[call] += 1;
            }
        }
        Hop {
            before: shards_of(lower, self.rank),
            after: shards_of(upper, self.rank),
            sends: team.clone().filter_map(|peer| transfer(self.rank, peer, peer)).collect(),
            receives: team.filter_map(|peer| transfer(peer, self.rank, peer)).collect(),
            rows,
            sums: fuse(arrivals, total),
        }
    }
}

impl Route {
    /// An upper bound on a GPU's collectives and kernels: each sum is a kernel, and may need
    /// another that joins it with its sibling.
    #[must_use]
    pub fn launches(&self) -> usize {
        self.hops.iter().map(|hop| hop.rows.len() + 2 * hop.sums.len()).sum()
    }
}

/// The indexes of the teams of `level` that make up `team`, a team of the next level.
pub(crate) fn within(level: &[u32], team: &Range<u32>) -> Range<usize> {
    let index = |rank: u32| level.partition_point(|start| *start < rank);
    index(team.start)..index(team.end)
}

/// The sums that are left once all siblings are added. [`Counter`] joins them, here without values.
fn merge(teams: &[Vec<Subtree>], total: u32) -> Vec<Subtree> {
    let mut all = teams.concat();
    all.sort_by_key(|(lane, leaves)| (*lane, leaves.start));
    let mut merged = Vec::new();
    for lane in all.chunk_by(|one, other| one.0 == other.0) {
        let mut counter = Counter::new(total);
        lane.iter().for_each(|(_, leaves)| counter.push(leaves.clone(), (), |(), ()| ()));
        merged.extend(counter.drain().map(|(leaves, ())| (lane[0].0, leaves)));
    }
    merged
}

/// Sorts single rows, and combines those that make up a subtree at a constant stride.
fn fuse(mut arrivals: Vec<Sum>, total: u32) -> Vec<Sum> {
    arrivals.sort_by_key(|row| (row.lane, row.micro_batches.start));
    let (mut sums, mut rest) = (Vec::new(), &arrivals[..]);
    while let Some(first) = rest.first() {
        let (start, size) = (first.micro_batches.start as usize, first.micro_batches.len());
        let step = rest.get(1).map_or(1, |next| next.rows.start.saturating_sub(first.rows.start));
        let step = step.max(1);
        let continues = |(at, row): &(usize, &Sum)| {
            (row.lane, row.call, row.micro_batches.len()) == (first.lane, first.call, size)
                && row.rows.start == first.rows.start + at * step
                && row.micro_batches.start as usize == start + at * size
        };
        let count = rest.iter().enumerate().take_while(continues).count();
        for subtree in cover(start as u32..(start + count * size) as u32, total) {
            let micro_batches = subtree.range(total);
            let (own, later) = rest.split_at(micro_batches.len() / size);
            let rows = own[0].rows.start..own[own.len() - 1].rows.end;
            sums.push(Sum { micro_batches, rows, step, ..first.clone() });
            rest = later;
        }
    }
    sums
}

/// This rank's route for the partial sums that each rank has accumulated over its share.
#[must_use]
pub fn route_of_shares(teams: &Teams, shares: &Shares) -> Route {
    let total = shares.total();
    let pieces = |rank| shares.pieces(rank).iter().map(|node| (0, node.range(total))).collect();
    let hops = teams.hops_of((0..shares.ranks()).map(pieces).collect(), total);
    Route { own: shares.of(teams.rank as usize), is_summed: true, hops }
}
