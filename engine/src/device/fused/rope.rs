//! The GPU kernel for rotary position embedding (RoPE).

use tch::{Kind, Tensor};

use super::{Argument, Kernels, Result, VECTOR, dense, like, suits, typed};

impl Kernels {
    /// Rotates `[batch, time, heads, dim]` forward if `sign` is 1, and back if it is -1.
    ///
    /// `angles` is float32 `[time or batch · time, dim]`, with cosines and sines paired like a
    /// head's elements: `i` with `i + dim / 2` if `halves`, and otherwise `2i` with `2i + 1`.
    pub(crate) fn rope(
        &self,
        x: &Tensor,
        angles: &Tensor,
        halves: bool,
        sign: f32,
    ) -> Result<Tensor> {
        let ((.., heads, dim), (positions, width)) = (x.size4()?, angles.size2()?);
        assert!(suits(x) && angles.kind() == Kind::Float && width == dim && positions > 0);
        let (x, angles, out) = (dense(x)?, dense(angles)?, like(x, x.kind())?);
        let [positions, heads, dim] = [positions, heads, dim].map(|size| size as usize);
        let (length, halves) = (x.numel(), usize::from(halves));
        let arguments: [&dyn Argument; _] =
            [&out, &x, &length, &angles, &positions, &heads, &dim, &halves, &sign];
        // SAFETY: checked above.
        unsafe { self.launch(&typed("rope", &x), length / VECTOR, &arguments) }?;
        Ok(out)
    }
}
