//! Functions that are one pass over memory where everything is f32 in host memory, and
//! libtorch's operations elsewhere. SwiGLU also has a kernel for 16-bit dtypes on GPUs.

use tch::{Device, Kind, Reduction, Tensor};

use super::{Error, IGNORED, Pairs};
use crate::{
    device::{cuda, fused, unfused},
    ffi::{
        kernels::{self, Heads},
        link, values, values_mut,
    },
};

/// Causal attention of queries `[batch, time, heads, head_dim]` to keys and values, of
/// which several heads may share one. What [`suits`] may have `angles`, by which queries and
/// keys are turned before ([`super::rope::Rotations::angles`]).
pub(super) fn attention(
    query: &Tensor,
    key: &Tensor,
    value: &Tensor,
    angles: Option<(Pairs, Tensor)>,
) -> Result<Tensor, Error> {
    let (size, groups) = (query.size(), key.size()[2]);
    if !suits(query) {
        // On a GPU only the 16-bit kernels since Ampere take grouped heads. Others would fall back
        // to unfused attention, which keeps time² scores for each head.
        let (kind, is_old) = (query.kind(), cuda::predates_ampere(query)?);
        let repeats = is_old || query.device().is_cuda() && kind == Kind::Float;
        let (heads, wide) = (if repeats { size[2] } else { groups }, cuda::attention_kind(query)?);
        let [key, value] =
            [key, value].map(|x| repeat_heads(&x.f_to_kind(wide)?.f_transpose(1, 2)?, heads));
        let query = query.f_to_kind(wide)?.f_transpose(1, 2)?;
        let (mask, dropout, causal) = (None::<&Tensor>, 0.0, true);
        let (scale, grouped) = (None, heads != size[2]);
        let mixed = Tensor::f_scaled_dot_product_attention(
            &query, &key?, &value?, mask, dropout, causal, scale, grouped,
        )?;
        return Ok(mixed.f_to_kind(kind)?.f_transpose(1, 2)?);
    }
    let halves = matches!(angles, Some((Pairs::Halves, _))).into();
    let heads =
        Heads { batch: size[0], time: size[1], heads: size[2], groups, dim: size[3], halves };
    let kept = keep([query, key, value])?;
    let mut out = like(&kept[0])?;
    let mut logs = room(&[size[0], size[2], size[1]])?;
    let turns = angles.as_ref().map(|(_, angles)| values(angles));
    heads.attend(kept.each_ref().map(values), turns, values_mut(&mut out), values_mut(&mut logs));
    let result = out.f_detach()?;
    link(&out, &[query, key, value], move |gradient| {
        let gradient = gradient.f_contiguous()?;
        let [mut a, mut b, mut c] = [like(&kept[0])?, like(&kept[1])?, like(&kept[2])?];
        let to = [values_mut(&mut a), values_mut(&mut b), values_mut(&mut c)];
        let (from, turns) =
            (kept.each_ref().map(values), angles.as_ref().map(|(_, angles)| values(angles)));
        heads.attend_back(from, turns, values(&result), values(&logs), values(&gradient), to);
        Ok(vec![a, b, c])
    })?;
    Ok(out)
}

/// Repeats each head of `[batch, groups, time, head_dim]` until there are `heads`.
pub(crate) fn repeat_heads(x: &Tensor, heads: i64) -> Result<Tensor, Error> {
    match heads / x.size()[1] {
        1 => Ok(x.shallow_clone()),
        each => Ok(x.f_repeat_interleave_self_int(each, 1, None)?),
    }
}

/// `silu(gate) · value` (SwiGLU, arXiv 2002.05202).
pub(super) fn gated(
    gate: &Tensor,
    value: &Tensor,
    peaks: Option<&Tensor>,
) -> Result<Tensor, Error> {
    if let Some(kernels) = cuda::fused(gate, fused::suits)? {
        let (out, [a, b]) = (kernels.swiglu(gate, value, peaks)?, keep([gate, value])?);
        let peaks = peaks.map(Tensor::shallow_clone);
        link(&out, &[gate, value], move |gradient| {
            Ok(kernels.swiglu_backward(&a, &b, gradient, peaks.as_ref())?.into())
        })?;
        return Ok(out);
    }
    if fused::suits(gate) {
        let [a, b] = keep([gate, value])?;
        let out = unfused::swiglu(&a, &b)?;
        link(&out, &[gate, value], move |gradient| {
            Ok(unfused::swiglu_backward(&a, &b, gradient)?.into())
        })?;
        return Ok(out);
    }
    if !suits(gate) {
        return Ok(gate.f_silu()?.f_mul(value)?);
    }
    let kept = keep([gate, value])?;
    let mut out = like(&kept[0])?;
    kernels::gate(values(&kept[0]), values(&kept[1]), values_mut(&mut out));
    link(&out, &[gate, value], move |gradient| {
        let gradient = gradient.f_contiguous()?;
        let [mut a, mut b] = [like(&kept[0])?, like(&kept[1])?];
        let to = [values_mut(&mut a), values_mut(&mut b)];
        kernels::gate_back(values(&kept[0]), values(&kept[1]), values(&gradient), to);
        Ok(vec![a, b])
    })?;
    Ok(out)
}

/// Root mean square normalisation of the last dimension (arXiv 1910.07467).
pub(super) fn rms_norm(x: &Tensor, weight: &Tensor, eps: f64) -> Result<Tensor, Error> {
    if !suits(x) {
        return Ok(x.f_rms_norm(weight.size(), Some(&weight.f_to_kind(x.kind())?), eps)?);
    }
    let weight = &weight.f_to_kind(x.kind())?;
    let kept = keep([x, weight])?;
    let mut out = like(&kept[0])?;
    let mut roots = room(&x.size()[..x.dim() - 1])?;
    let (to, rest) = (values_mut(&mut out), values_mut(&mut roots));
    kernels::norm(values(&kept[0]), values(&kept[1]), eps, to, rest);
    link(&out, &[x, weight], move |gradient| {
        let gradient = gradient.f_contiguous()?;
        let [mut a, mut b] = [like(&kept[0])?, like(&kept[1])?];
        let to = [values_mut(&mut a), values_mut(&mut b)];
        let (x, weight) = (values(&kept[0]), values(&kept[1]));
        kernels::norm_back(x, weight, values(&roots), values(&gradient), to);
        Ok(vec![a, b])
    })?;
    Ok(out)
}

/// Sum of the cross entropies of `logits` `[tokens, vocab]` over all `targets`
/// `[tokens]` that count, divided by `divisor`.
pub(super) fn cross_entropy(
    logits: &Tensor,
    targets: &Tensor,
    divisor: f64,
) -> Result<Tensor, Error> {
    if !suits(logits) {
        let (weight, smoothing) = (None::<&Tensor>, 0.0);
        let sum = logits.f_cross_entropy_loss(targets, weight, Reduction::Sum, IGNORED, smoothing);
        return Ok(sum?.f_div_scalar(divisor)?);
    }
    let ([kept], targets) = (keep([logits])?, targets.f_contiguous()?);
    // The gradient is made while a row is at hand, where anybody will ask for it.
    let mut slopes = logits.requires_grad().then(|| like(&kept)).transpose()?;
    let (factor, to) = ((1.0 / divisor) as f32, slopes.as_mut().map(values_mut));
    let sum = kernels::cross_entropy(values(&kept), values(&targets), factor, to);
    let out = Tensor::from((sum / divisor) as f32);
    if let Some(slopes) = slopes {
        link(&out, &[logits], move |gradient| match gradient.f_double_value(&[])? {
            1.0 => Ok(vec![slopes.shallow_clone()]),
            factor => Ok(vec![slopes.f_mul_scalar(factor)?]),
        })?;
    }
    Ok(out)
}

/// Whether there is a kernel for it.
pub(super) fn suits(x: &Tensor) -> bool {
    x.kind() == Kind::Float && x.device() == Device::Cpu
}

/// The values alone, in C order.
fn keep<const N: usize>(tensors: [&Tensor; N]) -> Result<[Tensor; N], Error> {
    let kept = tensors.map(|tensor| tensor.f_detach()?.f_contiguous());
    let kept = kept.into_iter().collect::<Result<Vec<_>, _>>()?;
    // PANIC: as many as came.
    Ok(kept.try_into().expect("as many as came"))
}

fn like(tensor: &Tensor) -> Result<Tensor, Error> {
    room(&tensor.size())
}

fn room(size: &[i64]) -> Result<Tensor, Error> {
    Ok(Tensor::f_empty(size, (Kind::Float, Device::Cpu))?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::ffi::backward;

    /// Values that no two places share.
    fn some(size: &[i64], seed: f64) -> Tensor {
        let count: i64 = size.iter().product();
        let wave = Tensor::arange(count, (Kind::Double, Device::Cpu)) * (0.7 + seed);
        wave.sin().view(size) * 2.0
    }

    /// The function and its gradients on f32 are those on f64, which libtorch computes.
    #[track_caller]
    fn check(inputs: &[Tensor], function: impl Fn(&[Tensor]) -> Tensor) {
        let run = |kind| {
            let leaf = |x: &Tensor| x.to_kind(kind).detach().set_requires_grad(true);
            let inputs: Vec<_> = inputs.iter().map(leaf).collect();
            let out = function(&inputs);
            let upstream = some(&out.size(), 0.123).to_kind(kind);
            let inputs: Vec<_> = inputs.iter().collect();
            let mut all = backward(&out, Some(&upstream), &inputs, false).unwrap();
            all.push(out.detach());
            all
        };
        for (at, (own, exact)) in run(Kind::Float).iter().zip(run(Kind::Double)).enumerate() {
            assert_eq!(own.size(), exact.size());
            let difference = (own.to_kind(Kind::Double) - &exact).abs().max().double_value(&[]);
            let scale = exact.abs().max().double_value(&[]).max(1.0);
            // Scores of attention reach 32 here, where f32 has steps of 4e-6: so far off may
            // a weight be.
            assert!(difference <= 1e-5 * scale, "{at}: {difference:e} of {scale:e}");
        }
    }

    #[test]
    fn attention_is_that_of_libtorch() {
        // Blocks that are full and not, shared keys, heads that fill no register.
        for [batch, time, heads, groups, dim] in [
            [2, 7, 2, 2, 16],
            [1, 32, 4, 1, 8],
            [2, 65, 4, 2, 24],
            [1, 200, 2, 1, 64],
            [1, 1, 1, 1, 3],
        ] {
            let query = some(&[batch, time, heads, dim], 0.0);
            let [key, value] = [0.1, 0.2].map(|seed| some(&[batch, time, groups, dim], seed));
            check(&[query, key, value], |x| attention(&x[0], &x[1], &x[2], None).unwrap());
        }
    }

    #[test]
    fn queries_and_keys_are_turned_on_their_way() {
        use crate::model::{Group, Rotary, rope::Rotations};
        for (pairs, dim) in [(Pairs::Neighbours, 16), (Pairs::Halves, 16), (Pairs::Halves, 40)] {
            let rotary = Rotary { head_dim: dim as usize, theta: 1e4, scaling: None, pairs };
            let query = some(&[2, 70, 4, dim], 0.0) * 0.3;
            let [key, value] = [0.1, 0.2].map(|seed| some(&[2, 70, 2, dim], seed) * 0.3);
            check(&[query, key, value], |x| {
                let rotations = Rotations::new(70, x[0].kind(), Device::Cpu);
                if suits(&x[0]) {
                    let angles = rotations.angles(&rotary).unwrap();
                    return attention(&x[0], &x[1], &x[2], Some(angles)).unwrap();
                }
                let turn = |x| rotations.turn(x, &rotary, None, &Group::default()).unwrap();
                attention(&turn(&x[0]), &turn(&x[1]), &x[2], None).unwrap()
            });
        }
    }

    #[test]
    fn gates_norms_and_losses_are_those_of_libtorch() {
        for width in [1, 5, 16, 37, 256] {
            let (x, y) = (some(&[3, 4, width], 0.0) * 20.0, some(&[3, 4, width], 0.3));
            check(&[x.shallow_clone(), y], |x| gated(&x[0], &x[1], None).unwrap());
            let weight = some(&[width], 0.4);
            check(&[x.shallow_clone(), weight], |x| rms_norm(&x[0], &x[1], 1e-5).unwrap());
            let targets = (Tensor::arange(12, (Kind::Int64, Device::Cpu)) * 5).remainder(width);
            let targets = targets.index_fill(0, &Tensor::from_slice(&[4_i64]), IGNORED);
            check(&[x.view([12, width])], |x| cross_entropy(&x[0], &targets, 3.0).unwrap());
        }
    }

    #[test]
    fn what_is_not_a_number_stays_so() {
        let x = some(&[1, 40, 2, 16], 0.0).to_kind(Kind::Float);
        _ = x.get(0).get(3).fill_(f64::NAN);
        let bad = |x: &Tensor| x.isnan().any().int64_value(&[]) == 1;
        assert!(bad(&attention(&x, &x, &x, None).unwrap()));
        assert!(bad(&gated(&x, &x, None).unwrap()));
        let targets = Tensor::zeros([80], (Kind::Int64, Device::Cpu));
        assert!(bad(&cross_entropy(&x.view([80, 16]), &targets, 1.0).unwrap()));
        assert!(bad(&rms_norm(&x, &Tensor::ones([16], (Kind::Float, Device::Cpu)), 0.0).unwrap()));
    }
}
