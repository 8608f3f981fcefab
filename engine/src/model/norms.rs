//! The RMSNorms of Gemma and OLMo. Both compute in at least float32.

use tch::{Kind, Tensor};

use super::{Error, Unit, fused};

impl Unit<'_> {
    /// Gemma's [`Self::rms_norm`], with `1 + weight`, which 16 bits would round too coarsely.
    pub(super) fn zero_centered_norm(
        &self,
        module: &str,
        x: &Tensor,
        eps: f64,
    ) -> Result<Tensor, Error> {
        let (_, weight) = self.parameter(module)?;
        // Selective activation checkpointing recomputes what `cheap` wraps.
        self.cheap(&[x, weight], move |inputs| {
            let normed = {
                let x = widened(&inputs[0])?;
                let scale = widened(&inputs[1])?.f_add_scalar(1.0)?;
                fused::rms_norm(&x, &scale, eps)?
            };
            Ok(normed.f_to_kind(inputs[0].kind())?)
        })
    }

    /// OLMo's norm over all heads of `[batch, time, heads, head_dim]`. Tensor-parallel ranks have
    /// equally many heads, so the mean square is the mean of the ranks' own.
    pub(super) fn joint_norm(&self, module: &str, x: &Tensor, eps: f64) -> Result<Tensor, Error> {
        let (group, flat) = (&self.peers.tensor, x.f_flatten(2, 3)?);
        if group.size() == 1 {
            return Ok(self.rms_norm(module, &flat, eps)?.f_view(&*x.size())?);
        }
        let mean = |x: Tensor| x.f_mean_dim([2].as_slice(), true, None::<Kind>);
        let wide = widened(&flat)?;
        let mean_square = mean(group.gather(&mean(wide.f_square()?)?, 2)?)?;
        let normed = wide.f_mul(&mean_square.f_add_scalar(eps)?.f_rsqrt()?)?;
        Ok(normed.f_mul(self.weight(module)?)?.f_to_kind(x.kind())?.f_view(&*x.size())?)
    }
}

fn widened(x: &Tensor) -> Result<Tensor, Error> {
    Ok(x.f_to_kind(if x.kind() == Kind::Double { Kind::Double } else { Kind::Float })?)
}
