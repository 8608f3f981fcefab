//! Which elements one rank sends and receives in a reshard.
//!
//! A rank computes the ranges ([`Portion`]) only of shards that overlap its own. So the work does
//! not grow with the ranks, apart from one pass. A `[Portion; 2]` is `[trained, frozen]` elements.

use std::collections::{BTreeMap, BTreeSet};

use job_types::shard::{Shard, Source};

use crate::{
    Error,
    placement::{Placement, Portion},
};

/// Replicas of a shard that send to one rank. More would only make the messages small.
const MAX_DONORS: usize = 8;

/// The inputs of a reshard, which are the same on all ranks.
pub(crate) struct Reshard<'a> {
    pub(crate) placement: &'a Placement,
    /// All old shards, in order. They are of one *layout*: one way to divide the state.
    pub(crate) sources: &'a [Source],
    /// By rank, the shards that it has.
    pub(crate) held: &'a [Vec<Shard>],
    /// By rank, the shards that it will have. All are of one layout, so any one identifies it.
    pub(crate) wanted: &'a [Vec<Shard>],
}

/// Trained and frozen elements that travel between a shard of this rank and a peer.
#[derive(Debug)]
pub(crate) struct Move {
    pub(crate) peer: usize,
    pub(crate) shard: Shard,
    pub(crate) elements: [Portion; 2],
}

/// The ranks that hold each shard.
type Holders = BTreeMap<Shard, Vec<usize>>;

impl Reshard<'_> {
    /// The shards that a rank has to build.
    pub(crate) fn new_shards(&self, rank: usize) -> impl Iterator<Item = Shard> {
        self.wanted[rank].iter().copied().filter(move |shard| !self.held[rank].contains(shard))
    }

    /// The sends and the receives of a rank. Both sides of a pair list the same elements in the
    /// same order: by source, and then by new shard.
    pub(crate) fn moves(&self, rank: usize) -> Result<[Vec<Move>; 2], Error> {
        let mut holders = Holders::new();
        for (rank, shards) in self.held.iter().enumerate() {
            shards.iter().for_each(|shard| holders.entry(*shard).or_default().push(rank));
        }
        match self.sources.iter().find(|source| !holders.contains_key(&source.shard)) {
            Some(source) => Err(Error::Sources(format!("no rank holds {source:?}"))),
            None => Ok([self.sends(rank, &holders), self.receives(rank, &holders)]),
        }
    }

    fn sends(&self, rank: usize, holders: &Holders) -> Vec<Move> {
        let mut moves = Vec::new();
        let sources = self.sources.iter().map(|source| source.shard);
        for source in sources.filter(|source| self.held[rank].contains(source)) {
            let offer = self.placement.portions(source);
            let new_overlapping = self.placement.overlapping(&offer, self.wanted[rank][0]);
            for to in 0..self.wanted.len() {
                for new in self.new_shards(to).filter(|new| new_overlapping.contains(new)) {
                    let own = donors(&holders[&source], to).find(|(from, _)| *from == rank);
                    let own = own.and_then(|(_, part)| share(&self.lacking(to, new), &offer, part));
                    moves.extend(own.map(|elements| Move { peer: to, shard: source, elements }));
                }
            }
        }
        moves
    }

    fn receives(&self, rank: usize, holders: &Holders) -> Vec<Move> {
        let needs: Vec<_> =
            self.new_shards(rank).map(|new| (new, self.lacking(rank, new))).collect();
        let sources = |(_, needed): &_| self.placement.overlapping(needed, self.sources[0].shard);
        let mut moves = Vec::new();
        for source in needs.iter().flat_map(sources).collect::<BTreeSet<_>>() {
            let offer = self.placement.portions(source);
            for (new, lacking) in &needs {
                for (peer, part) in donors(&holders[&source], rank) {
                    let elements = share(lacking, &offer, part);
                    moves.extend(elements.map(|elements| Move { peer, shard: *new, elements }));
                }
            }
        }
        moves
    }

    /// The elements of a new shard that must come from other ranks.
    fn lacking(&self, rank: usize, new: Shard) -> [Portion; 2] {
        self.held[rank].iter().fold(self.placement.portions(new), |rest, held| {
            let held = self.placement.portions(*held);
            [0, 1].map(|kind| rest[kind].without(&held[kind]))
        })
    }
}

/// The holders of a shard that send to rank `to`, as `(rank, (part index, number of parts))`.
fn donors(holders: &[usize], to: usize) -> impl Iterator<Item = (usize, (usize, usize))> {
    let parts = holders.len().min(MAX_DONORS);
    (0..parts).map(move |part| (holders[(to * parts + part) % holders.len()], (part, parts)))
}

/// One part of the elements that one rank lacks and another offers, unless it is empty.
fn share(
    lacking: &[Portion; 2],
    offer: &[Portion; 2],
    (part, parts): (usize, usize),
) -> Option<[Portion; 2]> {
    let elements = [0, 1].map(|kind| {
        let both = lacking[kind].intersection(&offer[kind]);
        let own = both.ranges().iter().map(|all| {
            all.start + all.len() * part / parts..all.start + all.len() * (part + 1) / parts
        });
        Portion::new(own.filter(|range| !range.is_empty()))
    });
    elements.iter().any(|portion| !portion.is_empty()).then_some(elements)
}

/// Plans a rank's part of a reshard, and returns the trained and the frozen elements that it would
/// receive. `held` and `wanted` are the shards of each rank. For benchmarks.
pub fn received(
    placement: &Placement,
    rank: usize,
    sources: &[Source],
    [held, wanted]: [&[Vec<Shard>]; 2],
) -> Result<[usize; 2], Error> {
    let [_, receives] = Reshard { placement, sources, held, wanted }.moves(rank)?;
    Ok([0, 1].map(|kind| receives.iter().map(|of| of.elements[kind].len()).sum()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use layouts::Sharding;

    use super::*;
    use crate::placement::tests::{CUTS_MADE, placement};

    fn shards(of: u32, stages: u32) -> Vec<Shard> {
        (0..of).map(|index| Shard { index, of, stages }).collect()
    }

    /// Each rank has a shard and a copy of the opposite one. Ranks beyond the layout are replicas.
    fn with_copies(all: &[Shard], ranks: usize) -> Vec<Vec<Shard>> {
        let own = |rank| BTreeSet::from([rank, rank + all.len() / 2].map(|at| all[at % all.len()]));
        (0..ranks).map(|rank| own(rank).into_iter().collect()).collect()
    }

    fn sources(all: &[Shard]) -> Vec<Source> {
        all.iter().map(|&shard| Source { rank: 0, shard }).collect()
    }

    #[test]
    fn a_rank_receives_what_it_lacks_once_and_in_the_order_of_its_donors() {
        // Each pair of layouts, with one of the three placements.
        check_moves(3);
    }

    #[test]
    #[ignore = "campaign: each pair of layouts with every placement"]
    fn campaign_a_rank_receives_what_it_lacks_once_with_every_placement() {
        check_moves(1);
    }

    fn check_moves(every: usize) {
        for (number, (lanes, dense)) in [(1, false), (2, false), (2, true)].into_iter().enumerate()
        {
            let placement = &placement(Sharding::Zero3, 2, lanes as usize, dense);
            let layouts = [(1, 1), (3, 1), (4, 2), (7, 1), (6, 3)];
            let layouts = layouts.map(|(of, stages)| shards(of * lanes, stages));
            let pairs = layouts.iter().flat_map(|old| layouts.iter().map(move |new| (old, new)));
            for (old, new) in pairs.skip(number % every).step_by(every) {
                let ranks = 2 * old.len().max(new.len());
                let (mut held, wanted) = (with_copies(old, ranks), with_copies(new, ranks));
                held[0].clear();
                let reshard =
                    Reshard { placement, sources: &sources(old), held: &held, wanted: &wanted };
                let all: Vec<_> = (0..ranks).map(|rank| reshard.moves(rank).unwrap()).collect();
                let with = |moves: &[Move], peer| -> Vec<_> {
                    moves
                        .iter()
                        .filter(|of| of.peer == peer)
                        .map(|of| of.elements.clone())
                        .collect()
                };
                for (to, [_, receives]) in all.iter().enumerate() {
                    for (from, [sends, _]) in all.iter().enumerate() {
                        assert_eq!(with(sends, to), with(receives, from));
                    }
                    for new in reshard.new_shards(to) {
                        let [mut rest, _] = reshard.lacking(to, new);
                        for Move { elements, .. } in receives.iter().filter(|of| of.shard == new) {
                            assert_eq!(elements[0].without(&rest).len(), 0);
                            rest = rest.without(&elements[0]);
                        }
                        assert_eq!(rest.len(), 0, "{new:?} from {:?}", old[0]);
                    }
                }
            }
        }
    }

    /// With one cut for each rank and bucket, 4,096 ranks would make 64 times as many as 64.
    #[test]
    fn the_work_of_a_rank_hardly_grows_with_the_ranks() {
        let placement = &placement(Sharding::Zero3, 1, 1, false);
        let [few, many] = [64, 4096].map(|before| {
            let (old, ranks) = (shards(before, 1), before as usize - 8);
            let held = &with_copies(&old, ranks);
            let wanted = &with_copies(&shards(before - 8, 1), ranks);
            CUTS_MADE.set(0);
            let reshard = Reshard { placement, sources: &sources(&old), held, wanted };
            let moves = reshard.moves(ranks / 3).unwrap();
            assert!(moves.iter().all(|moves| (1..=16).contains(&moves.len())), "{moves:?}");
            CUTS_MADE.get()
        });
        assert!(many <= 3 * few, "{few} and {many} cuts");
    }
}
