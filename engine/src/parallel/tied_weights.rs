//! Tied parameters: two places of the layout whose values are always equal. Each has the
//! gradient of its own unit, summed as any other; at last the two are added once, in every
//! mesh (TRAJ-1). Both places then get the same update, wherever they are held.

use std::{ops::Range, time::Instant};

use layouts::mesh::Mesh;
use tch::{Device, Kind};
use transport::collective::Communicator;

use super::sharding::{Placement, Portion};
use crate::{Error, device::Flat, params::sharded::Sharded};

/// What a rank exchanges: for each rank of the mesh runs of its gradient.
#[derive(Debug, Default)]
pub(crate) struct Ties {
    gives: Vec<Vec<Range<usize>>>,
    takes: Vec<Vec<Range<usize>>>,
    /// One rank holds both places.
    local: bool,
}

/// A place, and the one that is tied to it.
type Pair = (Range<usize>, Range<usize>);

impl Ties {
    /// Those of a rank. It exchanges with the ranks that hold the state once together.
    pub(crate) fn new(placement: &Placement, mesh: &Mesh, rank: u32) -> Self {
        // Tied parameters are dense ones.
        let lane = |rank| match mesh.place(rank).tensor as usize {
            lane if placement.shards_dense() => {
                shards::layout::lanes::dense_lane(placement.layout(), lane)
            }
            lane => lane,
        };
        let pairs: Vec<Pair> = placement.ties(lane(rank));
        if pairs.is_empty() {
            return Self::default();
        }
        let own = placement.portion(mesh.shard(rank));
        let exchange = |other: u32| {
            if (mesh.copy(other), lane(other)) != (mesh.copy(rank), lane(rank)) {
                return (Vec::new(), Vec::new());
            }
            let theirs = placement.portion(mesh.shard(other));
            let gives = shared(&own, &theirs, &pairs).into_iter().map(|(from, _)| from);
            let takes = shared(&theirs, &own, &pairs).into_iter().map(|(_, to)| to);
            (gives.collect(), takes.collect())
        };
        let (gives, takes) = (0..mesh.ranks()).map(exchange).unzip();
        Self {
            gives,
            takes,
            local: (mesh.stages, mesh.cuts()) == (1, 1) && !placement.shards_dense(),
        }
    }

    /// Adds to the gradient of each place that of the place tied to it. All ranks call it
    /// together.
    pub(crate) fn add(
        &self,
        gradient: &mut Sharded,
        device: Device,
        world: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<(), Error> {
        if self.gives.is_empty() {
            return Ok(());
        }
        let given = Flat::concat(&gradient.select(&self.gives.concat())?, Kind::Float, device)?;
        let sums = gradient.select(&self.takes.concat())?;
        let taken = if self.local {
            given
        } else {
            let mut taken = Flat::empty(sums.iter().map(Flat::len).sum(), Kind::Float, device)?;
            let (gives, takes) = (splits(&self.gives), splits(&self.takes));
            world.all_to_all(given.view()?, &gives, taken.view_mut()?, &takes, deadline)?;
            taken
        };
        for (addend, mut sum) in taken.split_like(&sums)?.into_iter().zip(sums) {
            sum.add(&addend)?;
        }
        Ok(())
    }
}

/// The runs of `from` whose tied places are in `to`, and where those are.
fn shared(from: &Portion, to: &Portion, pairs: &[Pair]) -> Vec<Pair> {
    let both_ways = pairs.iter().flat_map(|(a, b)| [(a, b), (b, a)]);
    let mut runs = Vec::new();
    for (one, other) in both_ways {
        for here in from.within(one.clone()) {
            let there = here.start - one.start + other.start;
            for hit in to.within(there..there + here.len()) {
                let start = here.start + hit.start - there;
                runs.push((start..start + hit.len(), hit));
            }
        }
    }
    runs
}

/// The runs for each rank, one behind the other.
fn splits(runs: &[Vec<Range<usize>>]) -> Vec<Range<usize>> {
    let mut end = 0;
    let split = |runs: &Vec<Range<usize>>| {
        let start = end;
        end += runs.iter().map(Range::len).sum::<usize>();
        start..end
    };
    runs.iter().map(split).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_name_the_same_elements_in_the_same_order() {
        let pairs = [(0..10, 100..110)];
        let (one, other) = (Portion::new([0..4, 103..120]), Portion::new([4..50, 90..103]));
        assert_eq!(shared(&one, &other, &pairs), [(0..3, 100..103), (104..110, 4..10)]);
        assert_eq!(shared(&other, &one, &pairs), [(4..10, 104..110), (100..103, 0..3)]);
        assert_eq!(shared(&one, &one, &pairs), [(3..4, 103..104), (103..104, 3..4)]);
    }
}
