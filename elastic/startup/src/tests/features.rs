use anyhow::Result;
use settings::{Config, ConfigError};

fn load(keys: &str) -> Result<Config, ConfigError> {
    let flags: Vec<_> = keys.split_whitespace().map(|key| format!("--{key}")).collect();
    crate::load(None, &flags)
}

#[test]
fn impossible_combinations_are_refused_with_the_reason() {
    for (keys, reason) in [
        ("quantize.base=nf4", "needs LoRA"),
        ("lora.alpha=4", "no effect without lora.r"),
        ("lora.alpha=16", "[lora] has no effect without lora.r"),
        ("sft.no_packing", "no effect without sft.enable"),
        ("lora.r=4 lora.target_modules=qkv", "linear layers are lm_head, mlp.down_proj"),
        ("lora.r=4 checkpoint.last_save_in_hf", "frozen weights are random"),
        ("lora.r=4 model.converters=float8", "float8 needs trained weights"),
        ("model.converters=quantize.linear.mx", "only \"quantize.linear.float8\""),
        ("model.converters=float8 training.seq_len=3", "a micro-batch has 24"),
        ("model.converters=float8 F.filter_fqns=layers,output", "no linear layer"),
        (
            "model.converters=float8 F.recipe_name=rowwise F.enable_fsdp_float8_all_gather",
            "needs tensorwise",
        ),
        ("training.epochs=2", "needs training.global_batch_size"),
    ] {
        let error = load(&keys.replace("F.", "quantize.linear.float8.")).unwrap_err().to_string();
        assert!(error.contains(reason), "{keys}: {error}");
    }
}

#[test]
fn unused_float8_keys_do_not_change_a_jobs_identity() {
    let digest = |keys: &str| load(keys).unwrap().digest();
    let (filter, on) = ("quantize.linear.float8.filter_fqns=output", "model.converters=float8");
    assert_eq!(digest(filter), digest(""));
    assert_ne!(digest(&format!("{on} {filter}")), digest(on));
}
