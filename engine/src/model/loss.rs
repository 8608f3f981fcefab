//! Cross entropy, also over a vocabulary that is divided over ranks.

use tch::{Kind, Tensor};
use transport::collective::Reduce;

use super::{Error, Group, Peers, fused::cross_entropy};
use crate::{
    device::{
        cuda,
        fused::{self, Kernels},
        unfused,
    },
    ffi::link,
    parallel::context::UNSEEN,
};

/// A target with this id counts neither in the loss nor in the gradient.
pub const IGNORED: i64 = -100;

/// Sum of the cross entropies of logits `[batch, time, vocab]` over all targets
/// `[batch, time]` that count, divided by `divisor`: a scalar of at least f32.
///
/// Its gradient also has that of each target's z-loss, `z_loss` · logsumexp² (arXiv 2204.02311).
pub(crate) fn sum(
    logits: &Tensor,
    targets: &Tensor,
    (divisor, z_loss): (f64, f64),
    peers: &Peers,
) -> Result<Tensor, Error> {
    let (logits, targets) = (logits.f_flatten(0, 1)?, targets.f_flatten(0, 1)?);
    if fused::suits(&logits) {
        let kernels = cuda::fused(&logits, fused::suits)?;
        if peers.whole_logits && peers.tensor.size() > 1 {
            let whole = peers.tensor.collect(&logits, 1)?;
            return fused_cross_entropy(
                kernels,
                &whole,
                targets,
                (divisor, z_loss),
                &Group::default(),
            );
        }
        return fused_cross_entropy(kernels, &logits, targets, (divisor, z_loss), &peers.tensor);
    }
    let exact = match logits.kind() {
        Kind::Double => Kind::Double,
        _ => Kind::Float,
    };
    let (mut logits, mut group) = (logits.f_to_kind(exact)?, peers.tensor.clone());
    if peers.whole_logits && group.size() > 1 {
        logits = std::mem::take(&mut group).collect(&logits, 1)?;
    }
    if group.size() == 1 && z_loss == 0.0 {
        return cross_entropy(&logits, &targets, divisor);
    }
    Ok(divided_cross_entropy(&logits, &targets, z_loss, &group)?.f_div_scalar(divisor)?)
}

/// Widens a rank's logits of a vocabulary that `ranks` do not divide, with columns of probability 0,
/// and renumbers the targets to match. All ranks get one width, which the fused kernels take.
pub(crate) fn pad(
    logits: &Tensor,
    targets: &Tensor,
    vocab_size: usize,
    ranks: usize,
) -> Result<(Tensor, Tensor), Error> {
    let width = vocab_size.div_ceil(ranks).next_multiple_of(fused::VECTOR) as i64;
    let padded = logits.f_pad([0, width - logits.size()[2]], "constant", UNSEEN)?;
    // As in `shards::layout::lanes::part_of`, the first `longer` ranks have one more token.
    let (fewest, longer) = ((vocab_size / ranks) as i64, (vocab_size % ranks) as i64);
    let owner = targets
        .f_floor_divide_scalar(fewest + 1)?
        .f_maximum(&targets.f_sub_scalar(longer)?.f_floor_divide_scalar(fewest)?)?
        .f_clamp_min(0)?;
    let shift = owner.f_mul_scalar(width - fewest)?.f_sub(&owner.f_clamp_max(longer)?)?;
    Ok((padded, targets.f_add(&shift)?))
}

/// What the z-loss multiplies the probabilities by, in the gradient of the logits.
fn z_factor(logsumexp: &Tensor, z_loss: f64) -> Result<Tensor, Error> {
    Ok(logsumexp.f_mul_scalar(2.0 * z_loss)?.f_add_scalar(1.0)?)
}

/// The loss of a GPU's 16-bit logits, which are never widened as a whole. Each rank of `group` has
/// its part of the vocabulary.
fn fused_cross_entropy(
    kernels: Option<Kernels>,
    logits: &Tensor,
    targets: Tensor,
    (divisor, z_loss): (f64, f64),
    group: &Group,
) -> Result<Tensor, Error> {
    let (kept, first) = (logits.f_detach()?, group.rank() * logits.size()[1] as usize);
    let [mut logsumexp, mut picked] = match &kernels {
        Some(kernels) => kernels.logsumexp(&kept, &targets, first)?,
        None => unfused::logsumexp(&kept, &targets, first)?,
    };
    if group.size() > 1 {
        let largest = group.reduce(Reduce::Max, &logsumexp)?;
        let own = Tensor::f_stack(&[logsumexp.f_sub(&largest)?.f_exp()?, picked], 0)?;
        let sums = group.reduce(Reduce::Sum, &own)?;
        (logsumexp, picked) = (sums.f_get(0)?.f_log()?.f_add(&largest)?, sums.f_get(1)?);
    }
    let losses = logsumexp.f_sub(&picked)?.f_masked_fill(&targets.f_eq(IGNORED)?, 0.0)?;
    let loss = losses.f_sum(None::<Kind>)?.f_div_scalar(divisor)?;
    if z_loss > 0.0 {
        // The kernel's probabilities are exp(logit − logsumexp), so a shift scales them. The factor
        // is positive unless the logsumexp is below −1 / (2 z_loss), which the z-loss prevents.
        logsumexp = logsumexp.f_sub(&z_factor(&logsumexp, z_loss)?.f_clamp_min(1e-30)?.f_log()?)?;
    }
    link(&loss, &[logits], move |upstream| {
        let factor = upstream.f_div_scalar(divisor)?;
        Ok(vec![match &kernels {
            Some(kernels) => {
                kernels.cross_entropy_backward(&kept, &targets, first, &logsumexp, &factor)?
            }
            None => unfused::cross_entropy_backward(&kept, &targets, first, &logsumexp, &factor)?,
        }])
    })?;
    Ok(loss)
}

/// [`cross_entropy`] of logits of which each rank of a group has its part of the vocabulary:
/// three numbers for each token travel instead of the logits. All get the same loss.
fn divided_cross_entropy(
    logits: &Tensor,
    targets: &Tensor,
    z_loss: f64,
    group: &Group,
) -> Result<Tensor, Error> {
    let (loss, gradient) = crate::autograd::no_grad(|| parts(logits, targets, z_loss, group))?;
    link(&loss, &[logits], move |upstream| Ok(vec![gradient.f_mul(upstream)?]))?;
    Ok(loss)
}

/// The loss, and its gradient with respect to this rank's logits: the probabilities,
/// less one at the target.
fn parts(
    logits: &Tensor,
    targets: &Tensor,
    z_loss: f64,
    group: &Group,
) -> Result<(Tensor, Tensor), Error> {
    let width = logits.size()[1];
    let column = targets.f_sub_scalar(group.rank() as i64 * width)?.f_unsqueeze(1)?;
    let elsewhere = column.f_lt(0)?.f_logical_or(&column.f_ge(width)?)?;
    let column = column.f_clamp(0, width - 1)?;
    let ignored = targets.f_eq(IGNORED)?.f_unsqueeze(1)?;

    let largest = group.reduce(Reduce::Max, &logits.f_amax([1], true)?)?;
    let mut shifted = logits.f_sub(&largest)?;
    let target = shifted.f_gather(1, &column, false)?.f_masked_fill(&elsewhere, 0.0)?;
    // In place from here on: each copy of the logits takes gigabytes.
    let mut exponentials = shifted.f_exp_()?;
    let total = exponentials.f_sum_dim_intlist([1].as_slice(), true, None::<Kind>)?;
    let sums = group.reduce(Reduce::Sum, &Tensor::f_cat(&[total, target], 1)?)?;
    let (total, target) = (sums.f_narrow(1, 0, 1)?, sums.f_narrow(1, 1, 1)?);

    let losses = total.f_log()?.f_sub(&target)?.f_masked_fill(&ignored, 0.0)?;
    let one = elsewhere.f_logical_not()?.f_to_kind(logits.kind())?.f_neg()?;
    let mut probabilities = exponentials.f_div_(&total)?;
    if z_loss > 0.0 {
        _ = probabilities.f_mul_(&z_factor(&total.f_log()?.f_add(&largest)?, z_loss)?)?;
    }
    let mut gradient = probabilities.f_scatter_add_(1, &column, &one)?;
    Ok((losses.f_sum(None::<Kind>)?, gradient.f_masked_fill_(&ignored, 0.0)?))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use shards::layout::lanes::part_of;

    use super::*;

    #[test]
    fn a_renumbered_target_picks_its_own_logit() {
        for (vocab_size, ranks) in [(50_257, 2), (50_257, 8), (11, 3), (257, 32)] {
            let ids = Tensor::arange(vocab_size as i64, tch::kind::INT64_CPU);
            let targets = Tensor::cat(&[&ids, &Tensor::from_slice(&[IGNORED])], 0);
            let padded = |rank| {
                let own = part_of(vocab_size, rank, ranks);
                let logits = ids.narrow(0, own.start as i64, own.len() as i64).view([1, 1, -1]);
                pad(&logits, &targets, vocab_size, ranks).unwrap()
            };
            let (logits, targets): (Vec<_>, Vec<_>) = (0..ranks).map(padded).unzip();
            assert!(logits.iter().all(|own| own.size() == logits[0].size()));
            let counted = targets[0].narrow(0, 0, vocab_size as i64);
            assert!(Tensor::cat(&logits, 2).take(&counted).equal(&ids));
            assert_eq!(targets[0].int64_value(&[vocab_size as i64]), IGNORED);
        }
    }
}
