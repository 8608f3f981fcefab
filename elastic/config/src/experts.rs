//! Expert parallelism, and the costs of a model with experts.
//!
//! The mesh's tensor dimension divides the experts. Its TP groups are data-parallel for the rest of
//! the model, as in torchtitan: each computes one local batch of a micro-batch.

use anyhow::{Result, bail, ensure};
use layouts::{
    cost::Experts,
    model::{Declaration, Elements, Footprint, Moe, Outline, Split},
};

use super::Config;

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

    pub(super) fn moe(&self) -> Option<Moe> {
        self.architecture().ok()?.moe
    }

    /// Checks `expert_parallel_degree` against the model and the other keys.
    pub(super) fn check_experts(&self) -> Result<()> {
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
    pub(super) fn spread(&self, mut model: Footprint, outline: Option<&Outline>) -> Footprint {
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
    pub(super) fn inactive_parameters(&self) -> usize {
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

    /// One line on the experts, if there are any.
    pub fn describe_experts(&self) -> Option<String> {
        let (moe, ranks) = (self.moe()?, self.parallel().tensor);
        let active = self.footprint().ok()?.parameters - self.inactive_parameters();
        let mut text = format!(
            "top {} of {} in {} layers, {} active parameters",
            moe.top_k,
            moe.num_experts,
            moe.layers.len(),
            common::print::grouped(active as u64)
        );
        if ranks > 1 {
            text += &format!(", divided over the mesh's tp {ranks}");
        }
        Some(text)
    }

    pub(super) fn expert_costs(&self) -> Option<Experts> {
        let moe = self.moe()?;
        let inner_degree = moe.expert_parallel.then_some(self.parallelism.tensor_parallel_degree);
        Some(Experts {
            layers: moe.layers.iter().copied().collect(),
            top_k: moe.top_k,
            inner_degree,
        })
    }
}

#[cfg(test)]
mod tests {
    use layouts::model::Features;

    use super::{
        super::{Key, schema::MaskType},
        *,
    };

    fn load(keys: &str) -> Result<Config, crate::ConfigError> {
        let arguments: Vec<_> = keys.split_whitespace().map(|key| format!("--{key}")).collect();
        Config::load(None, &arguments)
    }

    #[test]
    fn every_feature_is_a_key() {
        for name in Features::default().keys().keys() {
            assert!(
                Key::find(&format!("model.{name}")).is_some_and(|key| key.came_later),
                "{name}"
            );
        }
    }

    /// The figures are those of torchtitan 0.2.2's `get_nparams_and_flops` at 2048 tokens.
    #[test]
    fn flavors_have_the_parameters_and_flops_of_torchtitan() {
        for (name, flavor, parameters, flops) in [
            ("qwen3", "debugmodel_moe", 315_758_848, 708.61e6),
            ("qwen3", "30B-A3B", 30_532_122_624, 23083.04e6),
            ("qwen3", "235B-A22B", 235_093_634_560, 148335.30e6),
            ("deepseek_v3", "debugmodel", 33_014_016, 542.93e6),
            ("deepseek_v3", "16B", 15_706_484_224, 16407.30e6),
            ("deepseek_v3", "236B", 235_741_434_880, 155308.06e6),
            ("deepseek_v3", "671B", 671_026_404_352, 250455.93e6),
            ("llama4", "debugmodel", 15_017_216, 75.16e6),
            ("llama4", "17bx16e", 107_769_861_120, 102870.25e6),
            ("llama4", "17bx128e", 400_711_848_960, 102941.03e6),
            ("gpt_oss", "debugmodel", 183_397_920, 981.26e6),
            ("gpt_oss", "20b", 20_914_757_184, 24065.76e6),
            ("gpt_oss", "120b", 116_829_156_672, 34420.98e6),
        ] {
            let config = load(&format!("model.name={name} model.flavor={flavor}")).unwrap();
            let biases = config.moe().map(|moe| moe.layers.len() * moe.num_experts).unwrap();
            assert_eq!(
                config.footprint().unwrap().parameters - biases,
                parameters,
                "{name} {flavor}"
            );
            let error: f64 =
                config.flops_per_token(config.training.seq_len as usize, 1.0) / flops - 1.0;
            assert!(error.abs() < 1e-4, "{name} {flavor}");
        }
    }

    #[test]
    fn expert_parallel_ranks_are_data_parallel_ranks() {
        let config = load(
            "model.name=deepseek_v3 model.flavor=16B parallelism.expert_parallel_degree=4 \
             parallelism.data_parallel_shard_degree=8 training.global_batch_size=64",
        )
        .unwrap();
        assert_eq!((config.parallel().shards, config.parallel().tensor), (2, 4));
        assert_eq!((config.micro_batch_size(), config.micro_batches()), (32, Some(2)));
        assert_eq!(config.model.attn_mask_type, MaskType::BlockCausal);
    }

    #[test]
    fn fsdp_shards_the_dense_state_over_all_ranks() {
        let state = |sharding| {
            let config = load(&format!(
                "model.name=deepseek_v3 model.flavor=671B parallelism.expert_parallel_degree=64 \
                 parallelism.sharding={sharding}"
            ))
            .unwrap();
            let mesh = config.parallel().fit(config.sharding(), 1024, None).unwrap();
            let run = config.cost(mesh).unwrap();
            [run.state_bytes(mesh), run.memory(mesh).optimizer].map(|bytes| (bytes / 1e8).round())
        };
        assert_eq!(state("FULL_SHARD"), [105.0, 52.0]);
        assert_eq!(state("zero1")[1], 137.0);
    }

    #[test]
    fn expert_parallelism_spans_tensor_parallel_groups() {
        let plan = |keys: &str| {
            let config = load(&format!("model.name=deepseek_v3 model.flavor=671B {keys}")).unwrap();
            let mesh = config.parallel().fit(config.sharding(), 64, None).unwrap();
            (config.cost(mesh).unwrap().state_bytes(mesh), mesh.tensor, config)
        };
        let keys = "parallelism.expert_parallel_degree=64 parallelism.tensor_parallel_degree=8";
        let (bytes, ranks, config) = plan(keys);
        assert_eq!((ranks, config.expert_batches()), (64, 8));
        let own = |param: &Declaration| match param.shape.iter().product::<usize>() {
            all if Moe::is_expert(&param.name) => all / 64,
            all if param.split == Split::Copied => all,
            all => all / 8,
        };
        let own: usize = config.outline().unwrap().parameters().iter().map(own).sum();
        assert!((bytes / (16.0 * own as f64) - 1.0).abs() < 1e-6, "{bytes} for {own} elements");
        let (sharded, ..) = plan(&format!("{keys} parallelism.sharding=FULL_SHARD"));
        assert_eq!((sharded / 1e9).round(), 168.0);
    }

    #[test]
    fn what_cannot_work_is_refused_with_the_reason() {
        for (keys, expected) in [
            ("llama4 EP=3", "model.num_experts = 8 must be a multiple of 3"),
            ("llama4 EP=2 parallelism.tensor_parallel_degree=4", "a multiple of the TP degree, 4"),
            (
                "llama4 EP=8 parallelism.tensor_parallel_degree=4 model.n_kv_heads=2",
                "does not divide the model's 2 key and value heads",
            ),
            ("llama4 EP=2 training.global_batch_size=8", "= 8 must be a multiple of 16"),
            ("llama4 EP=4 parallelism.data_parallel_shard_degree=2", "= 2 must be a multiple of 4"),
            ("llama4 model.top_k=9", "model.top_k = 9: must be from 1 to 8"),
            ("llama4 model.moe_layers=7", "must list indexes below 4"),
            ("llama4 model.yarn_factor=2", "combined with model.rope_scaling_factor"),
            ("llama3 model.top_k=2", "no effect without model.num_experts"),
            ("deepseek_v3 model.flavor=16B checkpoint.last_save_in_hf", "score_func = \"softmax\""),
            ("flux", "Python"),
        ] {
            let keys =
                format!("model.name={keys}").replace("EP", "parallelism.expert_parallel_degree");
            let why = load(&keys).unwrap_err().to_string();
            assert!(why.contains(expected), "{keys}: {why}");
        }
    }
}
