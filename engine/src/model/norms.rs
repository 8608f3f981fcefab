//! The RMSNorms of Gemma and OLMo. Both compute in at least float32.

use tch::{Kind, Tensor};

use super::{Error, Unit, fused};

impl Unit<'_> {
    /// [`Self::rms_norm`] with `1 + weight`, which 16 bits would round too coarsely.
    pub(super) fn zero_centered_norm(
        &self,
        module: &str,
        x: &Tensor,
        eps: f64,
    ) -> Result<Tensor, Error> {
        self.cheap(&[x, self.parameter(module)?.1], move |of| {
            let normed =
                fused::rms_norm(&widened(&of[0])?, &widened(&of[1])?.f_add_scalar(1.0)?, eps)?;
            Ok(normed.f_to_kind(of[0].kind())?)
        })
    }

    /// One norm over all heads of `[batch, time, heads, head_dim]`, of which each tensor-parallel
    /// rank has as many.
    pub(super) fn joint_norm(&self, module: &str, x: &Tensor, eps: f64) -> Result<Tensor, Error> {
        let (group, flat) = (&self.peers.tensor, x.f_flatten(2, 3)?);
        if group.size() == 1 {
            return Ok(self.rms_norm(module, &flat, eps)?.f_view(&*x.size())?);
        }
        let mean = |x: Tensor| x.f_mean_dim([2].as_slice(), true, None::<Kind>);
        let wide = widened(&flat)?;
        let square = mean(group.gather(&mean(wide.f_square()?)?, 2)?)?;
        let normed = wide.f_mul(&square.f_add_scalar(eps)?.f_rsqrt()?)?;
        Ok(normed.f_mul(self.weight(module)?)?.f_to_kind(x.kind())?.f_view(&*x.size())?)
    }
}

fn widened(x: &Tensor) -> Result<Tensor, Error> {
    Ok(x.f_to_kind(if x.kind() == Kind::Double { Kind::Double } else { Kind::Float })?)
}
