//! The MoE router: chooses each token's experts, in float32, and balances their load.

use layouts::model::{Moe, Scores};
use tch::{Kind, Tensor};

use super::dispatch::Sorted;
use crate::{
    ffi::link,
    model::{Error, Unit},
};

const GATE: &str = "moe.router.gate";
/// Keeps token counts exact, and within float16's range.
const COUNT_SCALE: f64 = 1.0 / 65_536.0;

/// Returns the weights of each token's experts, `[tokens, top_k]`, and the sorted choices.
pub(super) fn route(unit: &Unit, moe: &Moe, tokens: &Tensor) -> Result<(Tensor, Sorted), Error> {
    let gate = unit.weight(GATE)?;
    let logits = tokens.f_to_kind(gate.kind())?.f_linear(gate, unit.bias(GATE, gate.kind())?)?;
    let mut scores = match moe.score_func {
        Scores::Softmax => logits.f_softmax(1, None)?,
        Scores::Sigmoid => logits.f_sigmoid()?,
    };
    let bias =
        moe.load_balance_coeff.map(|_| unit.weights.exact("moe", "expert_bias")).transpose()?;
    let chosen = crate::autograd::no_grad(|| match bias {
        Some((_, unrounded_bias)) => choose(moe, scores.f_add(unrounded_bias)?),
        // Rank by logits, because the sigmoids of large logits round to the same value.
        None if moe.groups.is_none() => choose(moe, logits.shallow_clone()),
        None => choose(moe, scores.shallow_clone()),
    })?;
    let sorted = Sorted::new(&chosen.f_flatten(0, 1)?, moe.num_experts as i64)?;

    // Scaled so that under an even load, each entry equals the total number of choices.
    let load = sorted.counts()?.f_to_kind(Kind::Float)?.f_mul_scalar(moe.num_experts as f64)?;
    if let Some((bias_parameter, _)) = bias {
        // The excess travels as the bias's gradient, and so is added up over the global batch.
        let excess = load.f_sub_scalar(chosen.numel() as f64)?.f_mul_scalar(COUNT_SCALE)?;
        scores = with_gradient(&scores, bias_parameter, excess)?;
    }
    // Both losses are averaged over the MoE layers, and the ranks that share the micro-batch.
    let terms = moe.layers.len() * unit.experts.size() * unit.peers.context.size();
    if unit.router_z_loss > 0.0 {
        // The gradient of the mean squared logsumexp (arXiv 2202.08906).
        let logsumexp = logits.f_logsumexp([1], false)?;
        let weight = unit.router_z_loss * unit.sequences.loss_weight / terms as f64;
        let gradient =
            logsumexp.f_detach()?.f_mul_scalar(2.0 * weight / tokens.size()[0] as f64)?;
        scores = with_gradient(&scores, &logsumexp, gradient)?;
    }
    if moe.aux_loss_coeff > 0.0 {
        // The balancing loss is the sum over experts of mean probability · load / tokens.
        let probabilities = normalized(&scores)?.f_mean_dim([0].as_slice(), false, None)?;
        let weight = moe.aux_loss_coeff * unit.sequences.loss_weight / terms as f64;
        let gradient = load.f_mul_scalar(weight / tokens.size()[0] as f64)?;
        scores = with_gradient(&scores, &probabilities, gradient)?;
    }

    let mut weights = scores.f_gather(1, &chosen, false)?;
    if moe.route_norm {
        weights = normalized(&weights)?;
    }
    if let Some(scale) = moe.route_scale {
        weights = weights.f_mul_scalar(scale)?;
    }
    Ok((weights, sorted))
}

/// Each token's top-k experts. Groups are first ranked by their two best scores (arXiv 2412.19437).
fn choose(moe: &Moe, mut scores: Tensor) -> Result<Tensor, Error> {
    let top = |of: &Tensor, count: usize| of.f_topk(count as i64, -1, true, true); // (values, ids)
    if let Some((groups, top_groups)) = moe.groups {
        let grouped = scores.f_unflatten(1, [groups as i64, -1])?;
        let group_scores = top(&grouped, 2)?.0.f_sum_dim_intlist([2].as_slice(), false, None)?;
        let exclude_all = || group_scores.f_full_like(f64::NEG_INFINITY);
        let penalty = exclude_all()?.f_scatter_value(1, &top(&group_scores, top_groups)?.1, 0.0)?;
        scores = grouped.f_add(&penalty.f_unsqueeze(2)?)?.f_flatten(1, 2)?;
    }
    Ok(top(&scores, moe.top_k)?.1)
}

fn normalized(scores: &Tensor) -> Result<Tensor, Error> {
    Ok(scores.f_div(&scores.f_sum_dim_intlist([1].as_slice(), true, None)?.f_add_scalar(1e-20)?)?)
}

/// Returns `carrier` unchanged, but its backward pass also gives `target` a fixed `gradient`.
fn with_gradient(carrier: &Tensor, target: &Tensor, gradient: Tensor) -> Result<Tensor, Error> {
    let (out, gradient) = (carrier.f_detach()?, gradient.f_to_kind(target.kind())?);
    link(&out, &[carrier, target], move |upstream| {
        Ok(vec![upstream.shallow_clone(), gradient.shallow_clone()])
    })?;
    Ok(out)
}
