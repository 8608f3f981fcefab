//! How the ranks of a generation are arranged: pipeline stages × replicas ×
//! shards × context × tensor, the last varying fastest, as torchtitan and
//! Megatron have it.
//!
//! Which dimension follows the live nodes is decided here. Data parallelism does,
//! first; only when not one pipeline of the wanted depth can be formed is the
//! model cut into fewer stages. Neither changes the arithmetic (TRAJ-1). The
//! context- and tensor-parallel degrees do, so that they are fixed: ranks that
//! make up no whole group of them stand by.

use job_types::{shard::Shard, shares::Shares};
use serde::{Deserialize, Serialize};

use crate::Sharding;

/// What is asked of the mesh; the rest follows from the number of ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Parallel {
    /// Pipeline stages (ranks of a pipeline); 0 counts as 1.
    pub stages: u32,
    /// Model chunks of each rank of a pipeline; 0 counts as 1.
    pub chunks: u32,
    /// Blocks of the model; 0 when nobody asked.
    pub layers: u32,
    /// Replicas of the sharded state; 0 derives them from `shards`.
    pub replicas: u32,
    /// Ranks over which state is sharded; 0 means all of a replica's share.
    pub shards: u32,
    /// Ranks that share each sequence; 0 counts as 1.
    pub context: u32,
    /// Ranks that share each matrix; 0 counts as 1.
    pub tensor: u32,
}

/// A mesh that so many ranks can form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mesh {
    /// Pipeline stages.
    pub stages: u32,
    /// Data-parallel groups that each hold the whole state of a stage.
    pub replicas: u32,
    /// Data-parallel degree of such a group.
    pub shards: u32,
    /// Context-parallel degree.
    pub context: u32,
    /// Tensor-parallel degree.
    pub tensor: u32,
    /// Whether state is cut over `shards` × `context`, or copied.
    pub sharded: bool,
}

/// How the blocks of a model are dealt to its parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Deal {
    /// What the embedding weighs, in blocks (torchtitan's `…_less_layers`).
    pub first: u32,
    /// What the head weighs.
    pub last: u32,
    /// Blocks of each part of a model with as many parts; of others, weights decide.
    pub parts: Vec<u32>,
}

/// A rank's coordinates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// Pipeline stage.
    pub stage: u32,
    /// Replica.
    pub replica: u32,
    /// Data-parallel rank within the replica.
    pub shard: u32,
    /// Which part of each sequence.
    pub context: u32,
    /// Which part of each matrix.
    pub tensor: u32,
}

impl Parallel {
    /// Whether anything but as many data-parallel ranks as there are was asked for.
    #[must_use]
    pub fn is_arranged(&self) -> bool {
        let Self { stages, replicas, shards, context, tensor, .. } = *self;
        [stages, replicas, shards, context, tensor].into_iter().any(|degree| degree > 1)
    }

    /// Stages wanted, at least 1.
    #[must_use]
    pub fn stages(&self) -> u32 {
        self.stages.max(1)
    }

    /// Chunks of the model on each rank of a pipeline, at least 1.
    #[must_use]
    pub fn chunks(&self) -> u32 {
        self.chunks.max(1)
    }

    /// Ranks that compute a stage of a micro-batch together: their number is fixed.
    #[must_use]
    pub fn team(&self) -> u32 {
        self.context.max(1).saturating_mul(self.tensor.max(1))
    }

    /// Micro-batches of a step on a mesh, where nobody says how many: one for each stage
    /// of each pipeline, so that no rank waits most of the time.
    #[must_use]
    pub fn micro_batches(&self, mesh: Mesh) -> u32 {
        mesh.degree() * self.stages()
    }

    /// The best mesh of at most `ranks` ranks: as many pipelines of the wanted
    /// depth as there are ranks and micro-batches for, or one shallower pipeline.
    /// None when there is not one whole team.
    #[must_use]
    pub fn fit(&self, sharding: Sharding, ranks: u32, micro_batches: Option<u32>) -> Option<Mesh> {
        let teams = ranks / self.team();
        let stages = self.stages().min(teams);
        let most = micro_batches.unwrap_or(u32::MAX).max(1);
        let degree = teams.checked_div(stages)?.min(most);
        Some(self.over(sharding, stages * self.team(), degree))
    }

    /// The mesh in which `width` ranks, whole teams, compute each micro-batch, with at
    /// most `degree` data-parallel ranks: fewer when a wanted group size does not
    /// divide it.
    #[must_use]
    pub fn over(&self, sharding: Sharding, width: u32, degree: u32) -> Mesh {
        let grouped = sharding.cuts_gradients();
        let (replicas, shards) = match (grouped, self.shards, self.replicas) {
            (false, ..) if sharding.is_sharded() => (1, degree),
            (false, ..) => (degree, 1),
            (true, 0, 0 | 1) => (1, degree),
            (true, 0, replicas) => match degree / replicas {
                0 => (degree, 1),
                shards => (replicas, shards),
            },
            (true, shards, _) => match degree / shards {
                0 => (1, degree),
                replicas => (replicas, shards),
            },
        };
        Mesh {
            stages: width / self.team(),
            replicas,
            shards,
            context: self.context.max(1),
            tensor: self.tensor.max(1),
            sharded: sharding.is_sharded(),
        }
    }

    /// With the shard degree of the generation that has these `shares`.
    #[must_use]
    pub fn chosen(&self, shares: &Shares) -> Self {
        Self { shards: job_types::shares::chosen_shards(shares).unwrap_or(self.shards), ..*self }
    }

    /// The mesh of the generation that has these `shares`.
    #[must_use]
    pub fn of(&self, sharding: Sharding, width: u32, shares: &Shares) -> Mesh {
        self.chosen(shares).over(sharding, width, shares.ranks() as u32)
    }

    /// What is impossible about it, in one line with the nearest possible value.
    ///
    /// # Errors
    /// That line.
    pub fn check(&self, sharding: Sharding) -> Result<(), String> {
        let (stages, chunks, layers) = (self.stages(), self.chunks(), self.layers);
        let parts = u64::from(stages) * u64::from(chunks);
        if parts > u64::from(layers.max(1)) && parts > 1 {
            return Err(format!(
                "{stages} pipeline stages with {chunks} chunks each need {parts} layers, but the \
                 model has {layers}: at most {} stages are possible",
                (layers / chunks).max(1)
            ));
        }
        if !sharding.cuts_gradients() && (self.shards > 1 || self.replicas > 1) {
            return Err(
                "data_parallel_replicate_degree and data_parallel_shard_degree above 1 need \
                 parallelism.sharding = zero2 or zero3 (FSDP, HSDP); for DDP or ZeRO-1 leave \
                 both unset, and the degree follows the number of ranks"
                    .into(),
            );
        }
        Ok(())
    }
}

impl Mesh {
    /// The mesh of one rank.
    pub const SOLO: Self =
        Self { stages: 1, replicas: 1, shards: 1, context: 1, tensor: 1, sharded: false };

    /// Number of ranks.
    #[must_use]
    pub fn ranks(&self) -> u32 {
        self.width() * self.degree()
    }

    /// Data-parallel degree: pipelines that compute micro-batches of their own.
    #[must_use]
    pub fn degree(&self) -> u32 {
        self.replicas * self.shards
    }

    /// Ranks that compute each micro-batch together.
    #[must_use]
    pub fn width(&self) -> u32 {
        self.stages * self.context * self.tensor
    }

    /// As `dp4 pp2`: the data-parallel degree, and what else there is more than one of.
    #[must_use]
    pub fn brief(&self) -> String {
        let Self { stages, context, tensor, .. } = self;
        let others = [("pp", stages), ("cp", context), ("tp", tensor)];
        let others = others.into_iter().filter(|(_, degree)| **degree > 1);
        others.fold(format!("dp{}", self.degree()), |text, (name, degree)| {
            format!("{text} {name}{degree}")
        })
    }

    /// Ranks that compute a stage of a micro-batch together.
    #[must_use]
    pub fn team(&self) -> usize {
        (self.context * self.tensor) as usize
    }

    /// Ranks over which the state of a tensor-parallel rank of a stage is cut.
    #[must_use]
    pub fn cuts(&self) -> u32 {
        if self.sharded { self.shards * self.context } else { 1 }
    }

    /// Ranks that hold the same state.
    #[must_use]
    pub fn copies(&self) -> u32 {
        self.degree() * self.context / self.cuts()
    }

    /// Sizes of the dimensions, that of the stages first.
    #[must_use]
    pub fn shape(&self) -> [usize; 5] {
        let Self { stages, replicas, shards, context, tensor, .. } = *self;
        [stages, replicas, shards, context, tensor].map(|size| size as usize)
    }

    /// The coordinates of a rank.
    #[must_use]
    pub fn place(&self, rank: u32) -> Place {
        let mut rest = rank;
        let mut next = |size: u32| {
            let coordinate = rest % size;
            rest /= size;
            coordinate
        };
        let (tensor, context) = (next(self.tensor), next(self.context));
        let (shard, replica) = (next(self.shards), next(self.replicas));
        Place { stage: rest, replica, shard, context, tensor }
    }

    /// The part of the state that a rank holds.
    #[must_use]
    pub fn shard(&self, rank: u32) -> Shard {
        let Place { stage, shard, context, tensor, .. } = self.place(rank);
        let cut = if self.sharded { shard * self.context + context } else { 0 };
        let of = self.stages * self.cuts() * self.tensor;
        let index = (stage * self.cuts() + cut) * self.tensor + tensor;
        Shard { index, of, stages: self.stages }
    }

    /// Which of the [`Self::copies`] of its state a rank holds.
    #[must_use]
    pub fn copy(&self, rank: u32) -> u32 {
        let Place { replica, shard, context, .. } = self.place(rank);
        if self.sharded { replica } else { self.pipeline(replica, shard) * self.context + context }
    }

    /// Which of the [`Self::degree`] pipelines a rank is in.
    #[must_use]
    pub fn pipeline_of(&self, rank: u32) -> u32 {
        let Place { replica, shard, .. } = self.place(rank);
        self.pipeline(replica, shard)
    }

    fn pipeline(&self, replica: u32, shard: u32) -> u32 {
        replica * self.shards + shard
    }

    /// The rank at given coordinates.
    #[must_use]
    pub fn rank(&self, place: Place) -> u32 {
        let Place { stage, replica, shard, context, tensor } = place;
        let data = (stage * self.replicas + replica) * self.shards + shard;
        (data * self.context + context) * self.tensor + tensor
    }
}

impl std::fmt::Display for Mesh {
    /// As `pp 2 × dp_replicate 1 × dp_shard 4 × tp 2`; cp and tp only where there is any.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { stages, replicas, shards, context, tensor, .. } = self;
        write!(f, "pp {stages} × dp_replicate {replicas} × dp_shard {shards}")?;
        for (name, degree) in [("cp", context), ("tp", tensor)] {
            if *degree > 1 {
                write!(f, " × {name} {degree}")?;
            }
        }
        Ok(())
    }
}

impl Default for Deal {
    fn default() -> Self {
        Self { first: 1, last: 1, parts: Vec::new() }
    }
}

impl Deal {
    /// The blocks of each of `parts` consecutive parts of a model of `layers` blocks.
    ///
    /// # Panics
    /// When `parts` is zero.
    #[must_use]
    pub fn blocks(&self, layers: u32, parts: u32) -> Vec<std::ops::Range<u32>> {
        assert!(parts > 0, "a model has at least one part");
        let said = self.parts.len() == parts as usize && self.parts.iter().sum::<u32>() == layers;
        let sizes =
            if said { self.parts.clone() } else { even(layers, parts, self.first, self.last) };
        let mut at = 0;
        let range = |size: u32| {
            at += size;
            at - size..at
        };
        sizes.into_iter().map(range).collect()
    }
}

/// Sizes as even as possible when the first part has `first` blocks already and the last
/// one `last`. Parts that are left over get one more, from the first on. Every part has a
/// block while there are enough.
fn even(layers: u32, parts: u32, first: u32, last: u32) -> Vec<u32> {
    let weight = layers + first + last;
    let (base, more) = (weight / parts, weight % parts);
    let mut sizes: Vec<u32> = (0..parts).map(|part| base + u32::from(part < more)).collect();
    let end = sizes.len() - 1;
    sizes[0] = sizes[0].saturating_sub(first);
    sizes[end] = sizes[end].saturating_sub(last);
    // Where a weight took a part's last block, the largest part gives one.
    while layers >= parts
        && let Some(empty) = sizes.iter().position(|size| *size == 0)
        && let Some(largest) = (0..sizes.len()).max_by_key(|part| sizes[*part])
    {
        sizes[empty] += 1;
        sizes[largest] -= 1;
    }
    // What the subtraction could not take from an empty end goes from the largest.
    while sizes.iter().sum::<u32>() > layers
        && let Some(largest) = (0..sizes.len()).max_by_key(|part| sizes[*part])
    {
        sizes[largest] -= 1;
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(parallel: Parallel, sharding: Sharding, ranks: u32, most: u32, expected: [u32; 3]) {
        let mesh = parallel.fit(sharding, ranks, Some(most)).expect("a mesh");
        let Mesh { stages, replicas, shards, .. } = mesh;
        assert_eq!([stages, replicas, shards], expected, "{ranks} ranks, {most} micro-batches");
    }

    #[test]
    fn data_parallelism_gives_way_first_and_pipelines_are_split_again_last() {
        let pp = |stages| Parallel { stages, layers: 12, ..Default::default() };
        let none = Sharding::Replicated;
        check(pp(0), none, 5, 100, [1, 5, 1]);
        check(pp(1), none, 5, 3, [1, 3, 1]);
        check(pp(2), none, 8, 100, [2, 4, 1]);
        check(pp(2), none, 7, 100, [2, 3, 1]);
        check(pp(4), none, 7, 100, [4, 1, 1]);
        check(pp(4), none, 3, 100, [3, 1, 1]);
        check(pp(4), none, 1, 100, [1, 1, 1]);
        check(pp(2), Sharding::Zero3, 8, 3, [2, 1, 3]);
    }

    #[test]
    fn hybrid_groups_keep_their_size_while_one_can_be_formed() {
        let shard = |shards| Parallel { shards, ..Default::default() };
        let replicate = |replicas| Parallel { replicas, ..Default::default() };
        check(shard(2), Sharding::Zero3, 8, 100, [1, 4, 2]);
        check(shard(2), Sharding::Zero3, 7, 100, [1, 3, 2]);
        check(shard(4), Sharding::Zero3, 3, 100, [1, 1, 3]);
        check(replicate(2), Sharding::Zero3, 8, 100, [1, 2, 4]);
        check(replicate(2), Sharding::Zero3, 5, 100, [1, 2, 2]);
        check(replicate(4), Sharding::Zero3, 3, 100, [1, 3, 1]);
        check(shard(2), Sharding::Replicated, 8, 100, [1, 8, 1]);
    }

    #[test]
    fn a_rank_has_one_place() {
        let mesh = Mesh { stages: 3, replicas: 2, shards: 4, ..Mesh::SOLO };
        assert_eq!(mesh.to_string(), "pp 3 × dp_replicate 2 × dp_shard 4");
        let mesh = Mesh { context: 2, tensor: 2, ..mesh };
        assert_eq!(mesh.to_string(), "pp 3 × dp_replicate 2 × dp_shard 4 × cp 2 × tp 2");
        assert_eq!(mesh.ranks(), 96);
        for rank in 0..96 {
            assert_eq!(mesh.rank(mesh.place(rank)), rank);
        }
        let place = Place { stage: 1, replica: 1, shard: 1, context: 0, tensor: 1 };
        assert_eq!(mesh.place(53), place);
    }

    /// Whatever the mesh: all ranks together hold every part of the state as often.
    #[test]
    fn every_part_of_the_state_has_as_many_copies() {
        let degrees = [(1, 1), (2, 1), (1, 2), (2, 3)];
        for sharding in [Sharding::Replicated, Sharding::Zero1, Sharding::Zero3] {
            for (context, tensor) in degrees {
                let shards = if sharding.cuts_gradients() { 2 } else { 0 };
                let parallel =
                    Parallel { stages: 2, shards, context, tensor, ..Parallel::default() };
                let mesh = parallel.fit(sharding, 8 * context * tensor, None).expect("a mesh");
                let mut held = std::collections::BTreeMap::new();
                for rank in 0..mesh.ranks() {
                    held.entry(mesh.shard(rank)).or_insert_with(Vec::new).push(mesh.copy(rank));
                }
                let all: Vec<u32> = (0..mesh.copies()).collect();
                assert!(held.values().all(|copies| *copies == all), "{mesh}: {held:?}");
                let of = held.keys().next().map_or(0, |shard| shard.of);
                assert!(held.keys().map(|shard| shard.index).eq(0..of), "{mesh}");
            }
        }
    }

    #[test]
    fn teams_are_whole_or_stand_by() {
        let parallel = Parallel { stages: 2, tensor: 2, context: 2, ..Parallel::default() };
        let ranks = |ranks| Some(parallel.fit(Sharding::Replicated, ranks, None)?.shape());
        assert_eq!(ranks(3), None);
        assert_eq!(ranks(7), Some([1, 1, 1, 2, 2]));
        assert_eq!(ranks(17), Some([2, 2, 1, 2, 2]));
    }

    /// The published sum: DP = world / (TP · PP).
    #[test]
    fn data_parallel_degree_is_the_world_over_the_rest() {
        for (world, stages, tensor) in [(8, 2, 1), (8, 2, 2), (8, 1, 1), (64, 8, 4), (4, 4, 1)] {
            let parallel = Parallel { stages, tensor, layers: 96, ..Default::default() };
            let mesh = parallel.fit(Sharding::Replicated, world, None).expect("a mesh");
            assert_eq!(mesh.degree(), world / (stages * tensor));
        }
    }

    #[test]
    fn pipelines_get_a_micro_batch_for_each_stage() {
        for (ranks, stages, expected) in [(8, 1, 8), (8, 4, 8), (9, 2, 8), (3, 4, 4)] {
            let parallel = Parallel { stages, layers: 12, ..Default::default() };
            let mesh = parallel.fit(Sharding::Replicated, ranks, None).expect("a mesh");
            assert_eq!(parallel.micro_batches(mesh), expected, "{ranks} ranks");
        }
    }

    #[test]
    fn layers_are_split_as_evenly_as_weights_allow() {
        #[track_caller]
        fn check(layers: u32, parts: u32, first: u32, last: u32, expected: &[u32]) {
            let split = Deal { first, last, parts: Vec::new() }.blocks(layers, parts);
            assert_eq!(split.iter().map(|part| part.len() as u32).collect::<Vec<_>>(), expected);
            assert_eq!(split.first().map(|part| part.start), Some(0));
            assert_eq!(split.last().map(|part| part.end), Some(layers));
            assert!(split.windows(2).all(|pair| pair[0].end == pair[1].start), "{split:?}");
        }
        // 12 layers over 4 stages are 0–2, 3–5, 6–8, 9–11.
        check(12, 4, 0, 0, &[3, 3, 3, 3]);
        check(12, 4, 1, 1, &[3, 4, 3, 2]);
        check(6, 2, 1, 1, &[3, 3]);
        check(6, 4, 1, 1, &[1, 2, 2, 1]);
        check(2, 2, 1, 1, &[1, 1]);
        check(4, 4, 1, 1, &[1, 1, 1, 1]);
        check(3, 1, 1, 1, &[3]);
        for layers in 1..40 {
            for parts in 1..=layers {
                let split = Deal::default().blocks(layers, parts);
                assert!(split.iter().all(|part| !part.is_empty()), "{layers} over {parts}");
                assert_eq!(split.last().map(|part| part.end), Some(layers));
            }
        }
        // What was said holds for as many parts, and no others.
        let said = Deal { parts: vec![0, 5, 1], ..Deal::default() };
        assert_eq!(said.blocks(6, 3), [0..0, 0..5, 5..6]);
        assert_eq!(said.blocks(6, 2), [0..3, 3..6]);
    }

    #[test]
    fn the_impossible_is_refused_with_the_nearest_possible() {
        let too_deep = Parallel { stages: 4, chunks: 2, layers: 6, ..Default::default() };
        assert_eq!(
            too_deep.check(Sharding::Replicated).unwrap_err(),
            "4 pipeline stages with 2 chunks each need 8 layers, but the model has 6: at most 3 \
             stages are possible"
        );
        let groups = Parallel { shards: 2, ..Default::default() };
        assert!(groups.check(Sharding::Replicated).is_err());
        assert_eq!(groups.check(Sharding::Zero3), Ok(()));
    }
}
