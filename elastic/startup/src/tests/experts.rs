use anyhow::Result;
use layouts::model::{Declaration, Features, Moe, Split};
use settings::{Config, ConfigError, Key, schema::MaskType};

fn load(keys: &str) -> Result<Config, ConfigError> {
    let arguments: Vec<_> = keys.split_whitespace().map(|key| format!("--{key}")).collect();
    crate::load(None, &arguments)
}

#[test]
fn every_feature_is_a_key() {
    for name in Features::default().keys().keys() {
        assert!(Key::find(&format!("model.{name}")).is_some_and(|key| key.came_later), "{name}");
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
        assert_eq!(config.footprint().unwrap().parameters - biases, parameters, "{name} {flavor}");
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
        let keys = format!("model.name={keys}").replace("EP", "parallelism.expert_parallel_degree");
        let why = load(&keys).unwrap_err().to_string();
        assert!(why.contains(expected), "{keys}: {why}");
    }
}
