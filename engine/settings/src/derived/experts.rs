//! Expert parallelism, and the costs of a model with experts.
//!
//! The mesh's tensor dimension divides the experts. Its TP groups are data-parallel for the rest of
//! the model, as in torchtitan: each computes one local batch of a micro-batch.

use anyhow::{Result, bail, ensure};
use layouts::model::{Declaration, Elements, Footprint, Moe, Outline, Split};

use crate::Config;

impl Config {
    /// The sequences of a micro-batch, over all ranks that compute it together.
    #[must_use]
    pub fn micro_batch_size(&self) -> u32 {
        self.training.local_batch_size.saturating_mul(self.expert_batches())
    }

    /// The local batches in a micro-batch.
    pub fn expert_batches(&self) -> u32 {
        let keys = &self.parallelism;
        (keys.expert_parallel_degree / keys.tensor_parallel_degree.max(1)).max(1)
    }

    pub fn moe(&self) -> Option<Moe> {
        self.architecture().ok()?.moe
    }

    /// Checks `expert_parallel_degree` against the model and the other keys.
    pub(crate) fn check_experts(&self) -> Result<()> {
        let Self { parallelism: keys, training, .. } = self;
        let degree = keys.expert_parallel_degree;
        let tensor = keys.tensor_parallel_degree;
        if degree == 1 {
            return Ok(());
        }
        let setting = format!("parallelism.expert_parallel_degree = {degree}");
        let Some(moe) = self.moe() else { bail!("{setting}: the model has no experts") };
        if !degree.is_multiple_of(tensor) {
            bail!("{setting}: must be 1 or a multiple of the TP degree, {tensor}");
        }
        let batches = i64::from(self.expert_batches());
        let context = i64::from(keys.context_parallel_degree);
        let shards_gradients = self.sharding().cuts_gradients();
        let shards = if shards_gradients { keys.data_parallel_shard_degree } else { -1 };
        let multiples = [
            ("model.num_experts", moe.num_experts as i64, i64::from(degree)),
            ("parallelism.data_parallel_shard_degree", shards, batches),
            (
                "training.global_batch_size",
                training.global_batch_size,
                batches * i64::from(training.local_batch_size),
            ),
            (
                "training.seq_len",
                training.seq_len.into(),
                i64::from(degree) * if context > 1 { 2 * context } else { 1 },
            ),
        ];
        for (key, value, unit) in multiples.into_iter().filter(|(_, value, _)| *value > 0) {
            ensure!(value % unit == 0, "{setting}: {key} = {value} must be a multiple of {unit}");
        }
        Ok(())
    }

    /// Adjusts a footprint for expert parallelism. The estimates treat an element as copied or
    /// divided over the whole tensor dimension. One that only a TP group divides is partly each.
    pub fn spread(&self, mut model: Footprint, outline: Option<&Outline>) -> Footprint {
        let batches = self.expert_batches() as usize;
        let Some(outline) = outline.filter(|_| batches > 1) else { return model };
        let ranks = self.parallelism.expert_parallel_degree as usize;
        let spread = |elements: &mut Elements, units: &[Vec<Declaration>]| {
            let params = units.iter().flatten();
            let dense = params.filter(|of| of.split != Split::Copied && !Moe::is_expert(&of.name));
            let dense: usize = dense.map(|param| param.shape.iter().product::<usize>()).sum();
            // This solves: copied + (dense - copied) / ranks = dense / TP degree, for one unit.
            let copied = dense / units.len().max(1) * (batches - 1) / (ranks - 1);
            elements.copied += copied;
            elements.divided -= copied;
        };
        spread(&mut model.embedding, std::slice::from_ref(&outline.embedding));
        spread(&mut model.block, &outline.blocks);
        spread(&mut model.head, std::slice::from_ref(&outline.head));
        model
    }

    /// The number of parameters in the experts that a token is not routed to.
    pub fn inactive_parameters(&self) -> usize {
        let count = |(moe, outline): (Moe, Outline)| {
            let experts =
                outline.blocks.iter().flatten().filter(|param| Moe::is_expert(&param.name));
            let each: usize = experts.map(|param| param.shape[1..].iter().product::<usize>()).sum();
            each * (moe.num_experts - moe.top_k)
        };
        self.moe().zip(self.outline().ok()).map_or(0, count)
    }

    /// FLOPs of forward and backward for a token that attends to `context` others, from the active
    /// parameters, as in torchtitan. Frozen weights get no gradients, and only the `labelled` share
    /// of the tokens needs the head.
    pub fn flops_per_token(&self, context: usize, labelled: f64) -> f64 {
        let Ok(model) = self.footprint() else { return 0.0 };
        let latent = self.architecture().ok().and_then(|model| model.attention.latent);
        // Value heads of latent attention are smaller than query heads.
        let narrower = latent
            .zip(self.shape().ok())
            .map_or(0, |(latent, shape)| model.facts.queries - shape.n_heads * latent.v_head_dim);
        let dense = model.flops_per_token(0);
        let attention = model.flops_per_token(context) - dense;
        let unused = self.inactive_parameters() as f64 + (1.0 - labelled) * model.head.part(1);
        // A weight costs 2 FLOPs each for the output, the input gradient and its own gradient.
        let matmuls = dense - 6.0 * unused;
        let trained = if self.uses_lora() { 2.0 / 3.0 } else { 1.0 };
        trained * matmuls + attention - 6.0 * (model.layers * narrower * context) as f64
    }
}
