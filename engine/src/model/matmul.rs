//! Matmuls whose operands are converted first: NF4 weights, and 16-bit dtypes on CPUs without
//! instructions for them. The backward pass converts again, so that only the narrow form is kept.

use tch::{Device, Kind, Tensor};

use super::{Error, weights::Weight};
use crate::ffi::link;

/// Whether 16-bit matmuls and attention are faster in float32. Both accumulate in float32, but in
/// another order, so a job keeps the choice that it started with.
pub(crate) fn prefers_upcast(kind: Kind, device: Device) -> bool {
    #[cfg(target_arch = "x86_64")]
    let [bf16, f16] =
        [is_x86_feature_detected!("avx512bf16"), is_x86_feature_detected!("avx512fp16")];
    #[cfg(not(target_arch = "x86_64"))]
    let [bf16, f16] = [false; 2];
    device == Device::Cpu && (kind == Kind::BFloat16 && !bf16 || kind == Kind::Half && !f16)
}

/// Whether all input rows share one weight matrix, or each expert has its own.
pub(super) enum Matmul {
    /// The weight is `[outputs, inputs]`.
    Dense,
    /// The weight is `[experts · outputs, inputs]`. The tensor has the end of each expert's rows.
    Grouped(Tensor),
}

impl Matmul {
    /// `x · weightᵀ`, in the dtype of `x`. If it `upcasts`, the matmul runs in float32.
    pub(super) fn apply(self, x: &Tensor, weight: &Weight, upcasts: bool) -> Result<Tensor, Error> {
        let (kind, wide) = (x.kind(), if upcasts { Kind::Float } else { x.kind() });
        let trained = match weight {
            Weight::Plain(weight) if !upcasts => {
                return self.multiply(x, &weight.f_to_kind(kind)?, /* transposed */ true);
            }
            Weight::Plain(weight) => Some(weight).filter(|of| of.requires_grad()),
            Weight::Nf4(_) => None,
        };
        let saved = weight.detached()?;
        let widen = move |x: &Tensor| x.f_to_kind(kind)?.f_to_kind(wide)?.f_contiguous();
        let matrix = move || -> Result<Tensor, Error> { Ok(widen(&saved.values(kind)?)?) };
        let input = x.f_detach()?;
        let out = self.multiply(&widen(&input)?, &matrix()?, true)?.f_to_kind(kind)?.f_detach()?;
        let input = trained.is_some().then_some(input); // Only the weight's gradient needs it.
        // `link` sets a custom backward, which returns the gradients of `x` and a trained weight.
        link(&out, &Vec::from_iter([x].into_iter().chain(trained)), move |gradient| {
            let gradient = widen(gradient)?;
            let mut grads = vec![self.multiply(&gradient, &matrix()?, false)?.f_to_kind(kind)?];
            if let Some(input) = &input {
                grads.push(self.weight_gradient(&gradient, &widen(input)?)?.f_to_kind(kind)?);
            }
            Ok(grads)
        })?;
        Ok(out)
    }

    fn multiply(&self, rows: &Tensor, weight: &Tensor, transposed: bool) -> Result<Tensor, Error> {
        let orient = |weight: &Tensor| weight.f_transpose(-1, if transposed { -2 } else { -1 });
        let Self::Grouped(ends) = self else { return Ok(rows.f_matmul(&orient(weight)?)?) };
        let weight = orient(&weight.f_unflatten(0, [ends.size()[0], -1])?)?;
        if rows.numel() == 0 {
            // The grouped kernel needs rows. This still gives the weight a gradient, of zeros.
            return Ok(rows.f_mm(&weight.f_get(0)?)?);
        }
        Ok(rows.f_internal_grouped_mm(&weight, Some(ends), None, None)?)
    }

    fn weight_gradient(&self, gradient: &Tensor, x: &Tensor) -> Result<Tensor, Error> {
        let (gradient, x) = (gradient.f_flatten(0, -2)?.f_tr()?, x.f_flatten(0, -2)?);
        Ok(match self {
            Self::Dense => gradient.f_mm(&x)?,
            Self::Grouped(ends) if x.numel() == 0 => {
                gradient.f_mm(&x)?.f_repeat([ends.size()[0], 1])?
            }
            Self::Grouped(ends) => {
                gradient.f_internal_grouped_mm(&x, Some(ends), None, None)?.f_flatten(0, 1)?
            }
        })
    }
}
