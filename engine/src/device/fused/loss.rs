//! Cross-entropy kernels for 16-bit logits `[tokens, width]`. Under tensor parallelism a rank has
//! only the vocabulary's columns `first..first + width`.

use tch::{Kind, Tensor};

use super::{Argument, Kernels, Result, VECTOR, dense, like, size2, suits, typed};

impl Kernels {
    /// Each token's float32 logsumexp and target logit. The latter is 0 if another rank has it.
    pub(crate) fn logsumexp(
        &self,
        logits: &Tensor,
        targets: &Tensor,
        first: usize,
    ) -> Result<[Tensor; 2]> {
        let (rows, width) = size2(logits)?;
        assert!(suits(logits) && (targets.kind(), targets.numel()) == (Kind::Int64, rows));
        let (logits, targets) = (dense(logits)?, targets.f_contiguous()?);
        let out = Tensor::f_empty([2, rows as i64], (Kind::Float, logits.device()))?;
        let arguments: [&dyn Argument; _] = [&out, &logits, &targets, &rows, &width, &first];
        // SAFETY: checked above, and each row gets its warp of 32 threads.
        unsafe { self.launch(&typed("logsumexp", &logits), 32 * rows, &arguments) }?;
        Ok([out.f_get(0)?, out.f_get(1)?])
    }

    /// The gradient of the summed loss times the scalar `factor`, given the logsumexp over the
    /// whole vocabulary. Negative targets are ignored.
    pub(crate) fn cross_entropy_backward(
        &self,
        logits: &Tensor,
        targets: &Tensor,
        first: usize,
        logsumexp: &Tensor,
        factor: &Tensor,
    ) -> Result<Tensor> {
        let (rows, width) = size2(logits)?;
        assert!(suits(logits));
        assert_eq!(
            [targets, logsumexp, factor].map(|x| (x.kind(), x.numel())),
            [(Kind::Int64, rows), (Kind::Float, rows), (Kind::Float, 1)]
        );
        let (logits, targets) = (dense(logits)?, targets.f_contiguous()?);
        let (out, name) = (like(&logits, logits.kind())?, typed("cross_entropy_backward", &logits));
        let arguments: [&dyn Argument; _] =
            [&out, &logits, &targets, &rows, &width, &first, logsumexp, factor];
        // SAFETY: checked above.
        unsafe { self.launch(&name, rows * width / VECTOR, &arguments) }?;
        Ok(out)
    }
}
