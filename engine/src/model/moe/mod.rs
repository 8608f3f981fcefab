//! A mixture-of-experts layer. Each rank routes its own tokens, and holds a part of the experts.
//!
//! A micro-batch's result depends on no other one, and nothing is added atomically (TRAJ-1).

mod dispatch;
mod router;

use layouts::model::{ClampedSwiglu, Moe};
use tch::{Kind, Tensor};

use self::dispatch::{Exchange, Sorted};
use super::{Error, Unit, fused::gated, matmul::Matmul};

const EXPERTS: &str = "moe.experts";

/// The weighted sum of the routed experts' outputs for `x`, which is `[batch, time, dim]`.
pub(super) fn routed(unit: &Unit, moe: &Moe, x: &Tensor) -> Result<Tensor, Error> {
    let tokens = x.f_flatten(0, 1)?;
    let (scores, sorted) = router::route(unit, moe, &tokens)?;
    let scores = sorted.sort(&scores.f_reshape([-1, 1])?)?.f_to_kind(x.kind())?;
    let mut rows = sorted.sort(&tokens)?;
    if moe.score_before_experts {
        rows = rows.f_mul(&scores)?;
    }
    rows = if unit.experts.size() == 1 {
        experts(unit, moe, &rows, &sorted)?
    } else {
        let exchange = Exchange::new(unit.experts, &sorted)?;
        exchange.combine(&experts(unit, moe, &exchange.dispatch(&rows)?, &exchange.local)?)?
    };
    if !moe.score_before_experts {
        rows = rows.f_mul(&scores)?;
    }
    Ok(sorted.unsort(&rows, tokens.size()[0])?.f_view(&*x.size())?)
}

/// Passes sorted rows through this rank's experts.
fn experts(unit: &Unit, moe: &Moe, rows: &Tensor, sorted: &Sorted) -> Result<Tensor, Error> {
    let linear = |name: &str, x: &Tensor| {
        let (_, _, weight) = unit.weights.get(EXPERTS, name)?;
        Matmul::Grouped(sorted.ends.shallow_clone()).apply(x, weight, unit.upcasts)
    };
    let Some(ClampedSwiglu { alpha, limit }) = moe.clamped else {
        let (gate, up) = (linear("w1", rows)?, linear("w3", rows)?);
        // Selective activation checkpointing recomputes what `cheap` wraps.
        return linear("w2", &unit.cheap(&[&gate, &up], |of| gated(&of[0], &of[1], None))?);
    };
    let affine = |name: &str, x: &Tensor| -> Result<Tensor, Error> {
        // The cast makes the bias's gradient accumulate in float32.
        let (_, bias) = unit.weights.plain(EXPERTS, &format!("{name}_bias"))?;
        let bias = bias.f_to_kind(Kind::Float)?;
        let bias = bias.f_index_select(0, &sorted.experts)?.f_to_kind(x.kind())?;
        Ok(linear(&format!("{name}_weight"), x)?.f_add(&bias)?)
    };
    let gate_and_up = affine("mlp1", rows)?; // Even columns are the gate, and odd ones are `up`.
    let gate = gate_and_up.f_slice(1, 0, None, 2)?.f_clamp_max(limit)?;
    let up = gate_and_up.f_slice(1, 1, None, 2)?.f_clamp(-limit, limit)?.f_add_scalar(1.0)?;
    affine("mlp2", &gate.f_mul(&gate.f_mul_scalar(alpha)?.f_sigmoid()?)?.f_mul(&up)?)
}
