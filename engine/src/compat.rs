//! Deprecated [`Engine`] methods, kept so that programs written for earlier releases compile.

use dcp::Region;
use job_types::shard::{Shard, Source};
use layouts::{mesh::Mesh, shares::TreeNode};

use crate::{Engine, Error, bench, resilience::integrity};

impl Engine {
    /// Fault injection: while set, one bit of each micro-batch's gradient is flipped.
    #[deprecated(note = "only `elastic chaos` needs it")]
    pub fn flip_gradient_bits(&mut self, flips: bool) {
        integrity::flip_gradient_bits(self, flips);
    }

    /// The number of parameters in a shard.
    #[must_use]
    #[deprecated(note = "only benchmarks need it")]
    pub fn elements_of(&self, shard: Shard) -> usize {
        bench::elements_of(self, shard)
    }

    /// The nodes of the gradient norm's tree that `rank` of `mesh` computes.
    #[must_use]
    #[deprecated(note = "only benchmarks need it")]
    pub fn norm_nodes(&self, mesh: Mesh, rank: u32) -> Vec<TreeNode> {
        bench::norm_nodes(self, mesh, rank)
    }

    /// The reads that fill the weights of a shard.
    #[must_use]
    #[deprecated(note = "only benchmarks need it")]
    pub fn shard_reads(&self, shard: Shard) -> Vec<(String, Region)> {
        bench::shard_reads(self, shard)
    }

    /// What the holder of `shard` adds to [`Self::checksums`] if all its values are zero. It reads
    /// one chunk of host memory again and again.
    #[deprecated(note = "only benchmarks need it")]
    pub fn checksum_zeros(&self, shard: Shard) -> Result<Vec<u64>, Error> {
        bench::checksum_zeros(self, shard)
    }

    /// Plans a rank's part of a reshard as [`Self::sync`] does, and returns the bytes that it would
    /// receive. `shards` is `[held, wanted]`, each indexed by rank.
    #[deprecated(note = "only benchmarks need it")]
    pub fn plan_reshard(
        &self,
        rank: usize,
        sources: &[Source],
        shards: [&[Vec<Shard>]; 2],
    ) -> Result<usize, Error> {
        bench::plan_reshard(self, rank, sources, shards)
    }

    /// Waits for the background update of the peer copies, as the next step would.
    #[deprecated(note = "only benchmarks need it")]
    pub fn wait_for_peer_copy(&mut self) -> Result<(), Error> {
        bench::wait_for_peer_copy(self)
    }
}
