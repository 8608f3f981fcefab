//! From the keys of the section `parallelism` to what is asked of the mesh.

use anyhow::Result;
use layouts::{
    Sharding,
    estimate::Estimator,
    mesh::{Mesh, Parallel},
    pipeline::Schedule,
    recompute::Recompute,
};

use crate::{
    Config,
    schema::{ComputePrecision, RecomputeMode, ReducePrecision, Reshard, Selective, ShardingMode},
};

impl Config {
    /// Whether the job chooses its layout.
    pub fn shards_automatically(&self) -> bool {
        self.parallelism.sharding == ShardingMode::Auto
    }

    /// Whether the job chooses between keeping and recomputing its activations.
    pub fn recomputes_automatically(&self) -> bool {
        self.activation_checkpoint.mode == RecomputeMode::Auto
    }

    /// Whether gradients are accumulated and sent in bfloat16.
    pub fn sums_in_bfloat16(&self) -> bool {
        self.training.mixed_precision_reduce == ReducePrecision::Bfloat16
    }

    /// How training state is spread.
    #[must_use]
    pub fn sharding(&self) -> Sharding {
        match self.parallelism.sharding {
            ShardingMode::None => Sharding::Replicated,
            ShardingMode::Zero1 => Sharding::Zero1,
            ShardingMode::Zero2 => Sharding::Zero2,
            ShardingMode::Zero3 | ShardingMode::Hybrid | ShardingMode::Auto => Sharding::Zero3,
        }
    }

    /// What is asked of the mesh. Without a degree of its own, a hybrid group is
    /// as large as a node has workers.
    #[must_use]
    pub fn parallel(&self) -> Parallel {
        let keys = &self.parallelism;
        let degree = |key: i64| u32::try_from(key).unwrap_or(0);
        let stages = keys.pipeline_parallel_degree;
        let layers = self.footprint().map_or(0, |model| model.layers as u32);
        let schedule = keys.pipeline_parallel_schedule;
        let named = keys.module_fqns_per_model_part.0.len() as u32;
        let chunks = match (schedule, keys.pipeline_parallel_layers_per_stage) {
            _ if stages == 1 => 1,
            (Schedule::Interleaved, _) if named > 0 => (named / stages).max(1),
            (Schedule::Interleaved, Some(each)) => layers.div_ceil(each * stages),
            _ => schedule.chunks(),
        };
        let context = keys.context_parallel_degree;
        let tensor = keys.tensor_parallel_degree * self.expert_batches();
        let mut shards = degree(keys.data_parallel_shard_degree);
        if self.sharding().cuts_gradients() {
            shards = shards.div_ceil(self.expert_batches());
        }
        let mut replicas = degree(keys.data_parallel_replicate_degree);
        // A degree of 1 asks for nothing where nothing is cut within groups.
        if !self.sharding().cuts_gradients() && (shards == 1 || shards == 0 && replicas <= 1) {
            (replicas, shards) = (0, 0);
        } else if keys.sharding == ShardingMode::Hybrid && shards == 0 && replicas <= 1 {
            shards = (self.elastic.nproc_per_node / (tensor * context)).max(1);
        }
        if replicas == 1 {
            replicas = 0;
        }
        Parallel { stages, chunks, layers, replicas, shards, context, tensor }
    }

    /// Which blocks compute activations again. Under `auto`, the most that may.
    #[must_use]
    pub fn recompute(&self) -> Recompute {
        let keys = &self.activation_checkpoint;
        match (keys.mode, keys.selective_ac_option) {
            (RecomputeMode::None, _) => Recompute::Never,
            (RecomputeMode::Full | RecomputeMode::Auto, _) => Recompute::Every(1),
            (RecomputeMode::Budget, _) => Recompute::Budget(keys.memory_budget),
            (RecomputeMode::Selective, Selective::Every(count)) => Recompute::Every(count),
            (RecomputeMode::Selective, Selective::Op) => Recompute::Cheap,
        }
    }

    /// What the cost of a run on a mesh depends on.
    pub fn cost(&self, mesh: Mesh) -> Result<Estimator> {
        let (training, keys) = (&self.training, &self.parallelism);
        let parallel = self.parallel();
        Ok(Estimator {
            model: self.spread(self.footprint()?, self.outline().ok().as_ref()),
            seq_len: training.seq_len,
            local_batch: self.micro_batch_size(),
            micro_batches: self.micro_batches().unwrap_or(parallel.micro_batches(mesh)),
            compute_bytes: match training.mixed_precision_param {
                ComputePrecision::Float32 => 4,
                ComputePrecision::Bfloat16 | ComputePrecision::Float16 => 2,
            },
            sharding: self.sharding(),
            schedule: keys.pipeline_parallel_schedule,
            chunks: parallel.chunks(),
            deal: self.deal(),
            recompute: self.recompute(),
            reshards: match keys.fsdp_reshard_after_forward {
                Reshard::Default => parallel.stages() == 1,
                Reshard::Always => true,
                Reshard::Never => false,
            },
            node: self.elastic.nproc_per_node,
            bfloat16_sums: false,
        })
    }
}
