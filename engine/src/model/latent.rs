//! Multi-head latent attention (arXiv 2405.04434), with keys and values expanded for each head.

use layouts::model::Latent;
use tch::Tensor;

use super::{Error, Rotary, Unit};

/// Attention over normalized `x`, up to the output projection. `rotary` has a query head's size.
pub(super) fn attend(
    unit: &Unit,
    latent: &Latent,
    x: &Tensor,
    rotary: &Rotary,
) -> Result<Tensor, Error> {
    let Latent {
        q_lora_rank,
        kv_lora_rank,
        qk_rope_head_dim: rope,
        v_head_dim,
        norm_eps,
        logit_scale,
    } = *latent;
    let head_dim = rotary.head_dim;
    let plain = head_dim - rope; // The dimensions of a head that RoPE does not rotate.
    let rotate =
        |x: &Tensor| unit.rotate(&x.f_contiguous()?, &Rotary { head_dim: rope, ..*rotary });
    let split =
        |x: Tensor, sizes: [usize; 2]| x.f_split_with_sizes(sizes.map(|size| size as i64), -1);

    let query = if q_lora_rank == 0 {
        unit.heads("attention.wq", x, head_dim)?
    } else {
        let compressed =
            unit.rms_norm("attention.q_norm", &unit.linear("attention.wq_a", x)?, norm_eps)?;
        unit.heads("attention.wq_b", &compressed, head_dim)?
    };
    let query = split(query, [plain, rope])?;
    let query = Tensor::f_cat(&[&query[0], &rotate(&query[1])?], 3)?.f_mul_scalar(logit_scale)?;

    let compressed = split(unit.linear("attention.wkv_a", x)?, [kv_lora_rank, rope])?;
    let normed = unit.rms_norm("attention.kv_norm", &compressed[0], norm_eps)?;
    let expanded =
        split(unit.heads("attention.wkv_b", &normed, plain + v_head_dim)?, [plain, v_head_dim])?;
    let shared_rope_key = rotate(&compressed[1].f_unsqueeze(2)?)?;
    let shared_rope_key = shared_rope_key.f_expand([-1, -1, query.size()[2], -1], false)?;
    let key = Tensor::f_cat(&[&expanded[0], &shared_rope_key], 3)?;
    // The fused kernels need heads of one size.
    let value = expanded[1].f_constant_pad_nd([0, (head_dim - v_head_dim) as i64])?;
    let out = unit.attend(&query, &key, &value, None)?.f_unflatten(2, [-1, head_dim as i64])?;
    Ok(out.f_narrow(3, 0, v_head_dim as i64)?.f_flatten(2, 3)?)
}
