//! libtorch's operators in place of those fused kernels that also save memory.
//!
//! The memory estimates assume the kernels. Autograd would keep SwiGLU's activation and three
//! float32 copies of the logits, so these functions keep what the kernels keep. In float64 they are
//! also the reference of the kernels' check.

use tch::{Kind, TchError, Tensor};

type Result<T> = std::result::Result<T, TchError>;

/// The logits that are widened at a time.
const CHUNK_ELEMENTS: i64 = 16 << 20;

/// See [`Kernels::swiglu`](super::fused::Kernels::swiglu).
pub(crate) fn swiglu(gate: &Tensor, value: &Tensor) -> Result<Tensor> {
    gate.f_silu()?.f_mul(value)
}

/// See [`Kernels::swiglu_backward`](super::fused::Kernels::swiglu_backward).
pub(crate) fn swiglu_backward(
    gate: &Tensor,
    value: &Tensor,
    gradient: &Tensor,
) -> Result<[Tensor; 2]> {
    Ok([Tensor::f_silu_backward(gate, &gradient.f_mul(value)?)?, swiglu(gate, gradient)?])
}

/// See [`Kernels::logsumexp`](super::fused::Kernels::logsumexp).
pub(crate) fn logsumexp(logits: &Tensor, targets: &Tensor, first: usize) -> Result<[Tensor; 2]> {
    let chunks = logits.f_split(rows_per_chunk(logits), 0)?;
    let sums = chunks.iter().map(|chunk| widened(chunk)?.f_logsumexp([1], false));
    let [columns, is_own] = target_columns(logits, targets, first)?;
    let picked = widened(&logits.f_gather(1, &columns, false)?)?;
    let picked = picked.f_masked_fill(&is_own.f_logical_not()?, 0.0)?.f_squeeze_dim(1)?;
    Ok([Tensor::f_cat(&sums.collect::<Result<Vec<_>>>()?, 0)?, picked])
}

/// See [`Kernels::cross_entropy_backward`](super::fused::Kernels::cross_entropy_backward).
pub(crate) fn cross_entropy_backward(
    logits: &Tensor,
    targets: &Tensor,
    first: usize,
    logsumexp: &Tensor,
    factor: &Tensor,
) -> Result<Tensor> {
    let [columns, is_own] = target_columns(logits, targets, first)?;
    let minus_one = is_own.f_to_kind(logsumexp.kind())?.f_neg()?;
    let scales = targets.f_ge(0)?.f_mul(factor)?.f_unsqueeze(1)?;
    let out = logits.f_empty_like()?;
    let logsumexp = logsumexp.f_unsqueeze(1)?;
    let rows = logits.size()[0];
    let step = rows_per_chunk(logits);
    for start in (0..rows).step_by(step as usize) {
        let chunk = |x: &Tensor| x.f_narrow(0, start, step.min(rows - start));
        let mut gradient = chunk(logits)?.f_sub(&chunk(&logsumexp)?)?.f_exp_()?;
        _ = gradient.f_scatter_add_(1, &chunk(&columns)?, &chunk(&minus_one)?)?;
        chunk(&out)?.f_copy_(&gradient.f_mul_(&chunk(&scales)?)?)?;
    }
    Ok(out)
}

/// Each target's column, `[tokens, 1]`, and whether this rank has it. Others are clamped.
fn target_columns(logits: &Tensor, targets: &Tensor, first: usize) -> Result<[Tensor; 2]> {
    let columns = targets.f_sub_scalar(first as i64)?.f_unsqueeze(1)?;
    let clamped = columns.f_clamp(0, logits.size()[1] - 1)?;
    let is_own = clamped.f_eq_tensor(&columns)?;
    Ok([clamped, is_own])
}

fn rows_per_chunk(logits: &Tensor) -> i64 {
    (CHUNK_ELEMENTS / logits.size()[1]).max(1)
}

fn widened(x: &Tensor) -> Result<Tensor> {
    x.f_to_kind(if x.kind() == Kind::Double { Kind::Double } else { Kind::Float })
}
