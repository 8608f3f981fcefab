//! LoRA in 16 bits on a GPU. An adapter's matmuls add to the frozen layer's output, and to the
//! gradient of its input, in place. Separate additions would move twice as many bytes.

use std::sync::{Arc, Mutex, PoisonError};

use layouts::model::Lora;
use tch::Tensor;

use super::{Error, Unit};
use crate::ffi::link;

impl Unit<'_> {
    /// [`Self::product`] of a module that has an adapter.
    pub(super) fn adapted(
        &self,
        module: &str,
        x: &Tensor,
        bias: Option<Tensor>,
        lora: &Lora,
    ) -> Result<Tensor, Error> {
        let down = format!("{module}.lora_A");
        let (dropped, kept) = self.dropout(module, x, lora.dropout)?;
        let (input, low) = if kept < 1.0 {
            // The adapter's gradient passes through the mask before it is added.
            (x.shallow_clone(), self.matmul(&down, &dropped, None, Default::default())?)
        } else {
            let product = self.matmul(&down, &x.f_detach()?, None, Default::default())?;
            let (_, weight) = self.weights.plain(&down, "weight")?;
            share_input(x, &product, weight)?
        };
        let frozen = self.matmul(module, &input, bias, Default::default())?;
        let low = low.f_mul_scalar(lora.alpha / lora.r as f64 / kept)?;
        let (_, up) = self.parameter(&format!("{module}.lora_B"))?;
        add_product(&frozen, &low, &up.f_to_kind(x.kind())?)
    }
}

/// Returns `x` for the frozen matmul, and `product`, which is `x · downᵀ` of a detached `x`. The
/// backward pass of that product adds to the gradient which the frozen matmul gives `x`.
fn share_input(x: &Tensor, product: &Tensor, down: &Tensor) -> Result<(Tensor, Tensor), Error> {
    let weight = down.f_detach()?.f_to_kind(x.kind())?;
    let sender = Arc::new(Mutex::new(None::<Tensor>));
    let receiver = Arc::clone(&sender);
    // Autograd comes here after both matmuls. Nothing else holds the frozen one's gradient.
    let input = x.f_detach()?;
    link(&input, &[x], move |gradient| {
        let sum = gradient.f_contiguous()?;
        if let Some(of_low) = receiver.lock().unwrap_or_else(PoisonError::into_inner).take() {
            _ = sum.f_flatten(0, -2)?.f_addmm_(&of_low, &weight)?;
        }
        Ok(vec![sum])
    })?;
    let low = product.f_detach()?;
    link(&low, &[product, &input], move |gradient| {
        let rows = gradient.f_flatten(0, -2)?;
        *sender.lock().unwrap_or_else(PoisonError::into_inner) = Some(rows);
        Ok(vec![gradient.shallow_clone()])
    })?;
    Ok((input, low))
}

/// `frozen + low · upᵀ`, in the memory of `frozen`.
fn add_product(frozen: &Tensor, low: &Tensor, up: &Tensor) -> Result<Tensor, Error> {
    let out = frozen.f_detach()?.f_contiguous()?;
    let rows = low.f_detach()?.f_flatten(0, -2)?;
    let weight = up.f_detach()?;
    _ = out.f_flatten(0, -2)?.f_addmm_(&rows, &weight.f_tr()?)?;
    link(&out, &[frozen, low, up], move |gradient| {
        let of_up = gradient.f_flatten(0, -2)?.f_tr()?.f_mm(&rows)?;
        Ok(vec![gradient.shallow_clone(), gradient.f_matmul(&weight)?, of_up])
    })?;
    Ok(out)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use tch::kind::DOUBLE_CPU;

    use super::*;
    use crate::ffi::backward;

    #[test]
    fn adding_in_place_gives_the_output_and_the_gradients_of_separate_additions() {
        for rows in [&[2, 5][..], &[7]] {
            let random = |size: &[i64]| Tensor::randn(size, DOUBLE_CPU);
            let (weight, upstream) = (random(&[6, 8]), random(&[rows, &[6]].concat()));
            let leaves = [&[rows, &[8]].concat()[..], &[3, 8], &[6, 3]]
                .map(|size| random(size).set_requires_grad(true));
            let [x, down, up] = leaves.each_ref();
            let plain = x.matmul(&weight.tr()) + x.matmul(&down.tr()).matmul(&up.tr());
            let (input, low) = share_input(x, &x.detach().matmul(&down.tr()), down).unwrap();
            let fused = add_product(&input.matmul(&weight.tr()), &low, up).unwrap();
            let [plain, fused] = [plain, fused].map(|out| {
                let mut all = backward(&out, Some(&upstream), &[x, down, up], false).unwrap();
                all.push(out);
                all
            });
            for (plain, fused) in plain.iter().zip(&fused) {
                assert!(fused.allclose(plain, 0.0, 1e-12, false));
            }
        }
    }
}
