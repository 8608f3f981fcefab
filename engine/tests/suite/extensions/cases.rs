//! Extensions of a Llama with two layers and heads of 8. The GPU tests use them too.

use layouts::model::{
    BaseFormat, ClampedSwiglu, Extensions, Float8, Float8Recipe, Latent, Local, Lora, Moe, Scores,
    Temperature,
};

pub(crate) fn lora(mut model: Extensions, base: BaseFormat) -> Extensions {
    let mut lora = Lora::default();
    (lora.r, lora.alpha, lora.dropout, lora.base) = (4, 8.0, 0.1, base);
    lora.target_modules = ["wq", "wo", "w2"].map(String::from).into();
    model.lora = Some(lora);
    model
}

pub(crate) fn float8(recipe: Float8Recipe, emulate: bool) -> Extensions {
    let (mut model, mut float8) = (Extensions::default(), Float8::default());
    (float8.recipe, float8.emulate, float8.all_gather) = (recipe, emulate, true);
    model.float8 = Some(float8);
    model
}

fn experts(change: impl FnOnce(&mut Moe)) -> Extensions {
    let (mut model, mut moe) = (Extensions::default(), Moe::default());
    (moe.layers, moe.num_experts, moe.top_k, moe.hidden_dim) = ([0, 1].into(), 8, 2, 48);
    change(&mut moe);
    model.moe = Some(moe);
    model
}

/// It needs as many key heads as query heads.
pub(crate) fn deepseek(expert_parallel: bool) -> Extensions {
    let mut model = experts(|moe| {
        (moe.layers, moe.num_shared_experts, moe.groups) = ([1].into(), 1, Some((4, 2)));
        (moe.score_func, moe.route_norm, moe.load_balance_coeff) =
            (Scores::Sigmoid, true, Some(1e-3));
        moe.expert_parallel = expert_parallel;
    });
    model.attention.latent = Some(Latent {
        q_lora_rank: 0,
        kv_lora_rank: 16,
        qk_rope_head_dim: 4,
        v_head_dim: 4,
        norm_eps: 1e-6,
        logit_scale: 1.1,
    });
    model
}

pub(crate) fn gpt_oss() -> Extensions {
    let mut model = experts(|moe| {
        (moe.gate_bias, moe.route_norm, moe.aux_loss_coeff) = (true, true, 0.01);
        moe.clamped = Some(ClampedSwiglu { alpha: 1.702, limit: 7.0 });
    });
    (model.attention.bias, model.attention.sinks) = (true, true);
    model.attention.local = Some((Local::Window(3), [0].into()));
    model
}

pub(crate) fn llama4() -> Extensions {
    let mut model = experts(|moe| {
        (moe.top_k, moe.score_func, moe.score_before_experts) = (1, Scores::Sigmoid, true);
        moe.expert_parallel = true;
    });
    (model.attention.nope_layers, model.attention.qk_l2_norm) = ([1].into(), true);
    model.attention.temperature = Some(Temperature { floor: 2.0, scale: 0.1 });
    model.attention.local = Some((Local::Chunks(5), [0].into()));
    model
}
