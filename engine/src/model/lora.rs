//! Frozen linear layers that share an input, with their LoRA adapters, as one step of autograd.
//!
//! An adapter's matmuls are so thin that their time is that of reading the input or the output. So
//! all adapters read the input together, and every sum is made inside a frozen matmul.

use std::sync::Arc;

use parking_lot::Mutex;
use tch::Tensor;

use super::{Error, weights::Weight};
use crate::ffi::link;

pub(super) struct Layer {
    pub(super) weight: Weight,
    pub(super) bias: Option<Tensor>,
    /// `lora_A`, which is `[r, inputs]`, and `lora_B`, which is `[outputs, r]`.
    pub(super) adapter: Option<[Tensor; 2]>,
}

/// What the backward pass needs.
struct Saved {
    layers: Vec<Layer>,
    scale: f64,
    size: Vec<i64>,
    /// `None` if no layer has an adapter.
    low: Option<LowRank>,
}

struct LowRank {
    input: Tensor,
    /// All `lora_A`, one below the other.
    down: Tensor,
    /// For each adapter, `scale · input · lora_Aᵀ`.
    products: Vec<Tensor>,
}

/// `x · weightᵀ + bias + scale · x · lora_Aᵀ · lora_Bᵀ` for each layer. Its tensors have the dtype
/// of `x`, and its adapters one rank.
pub(super) fn apply(x: &Tensor, layers: Vec<Layer>, scale: f64) -> Result<Vec<Tensor>, Error> {
    let adapters = Vec::from_iter(layers.iter().filter_map(|layer| layer.adapter.as_ref()));
    let inputs = [x].into_iter().chain(adapters.iter().copied().flatten());
    let inputs = Vec::from_iter(inputs.map(Tensor::shallow_clone));
    let (saved, outputs) = crate::autograd::no_grad(|| forward(x, layers, scale))?;

    // `link` takes one output. So each one only stores its gradient, and `joint` runs after all.
    let gradients = Arc::new(Mutex::new(Vec::from_iter(outputs.iter().map(|_| None))));
    let (joint, stored) = (x.f_detach()?, Arc::clone(&gradients));
    link(&joint, &Vec::from_iter(&inputs), move |_| {
        let gradients: Option<Vec<_>> = stored.lock().iter_mut().map(Option::take).collect();
        saved.backward(&gradients.ok_or_else(|| Error::torch("a linear layer's output is unused"))?)
    })?;
    for (at, out) in outputs.iter().enumerate() {
        let gradients = Arc::clone(&gradients);
        link(out, &[&joint], move |gradient| {
            gradients.lock()[at] = Some(gradient.f_flatten(0, -2)?);
            Ok(Vec::new())
        })?;
    }
    Ok(outputs)
}

fn forward(x: &Tensor, layers: Vec<Layer>, scale: f64) -> Result<(Saved, Vec<Tensor>), Error> {
    let (size, input) = (x.size(), x.f_detach()?.f_flatten(0, -2)?);
    let downs = Vec::from_iter(layers.iter().filter_map(|layer| Some(&layer.adapter.as_ref()?[0])));
    let mut low = None;
    if !downs.is_empty() {
        let down = joined(&downs, 0)?;
        let products = input.f_mm(&down.f_tr()?)?.f_mul_scalar_(scale)?;
        let products = products.f_chunk(downs.len() as i64, 1)?;
        low = Some(LowRank { input: input.shallow_clone(), down, products });
    }
    let mut products = low.iter().flat_map(|low| &low.products);
    let mut outputs = Vec::new();
    for Layer { weight, bias, adapter } in &layers {
        let frozen = weight.values(x.kind())?;
        let out = match adapter.as_ref().and_then(|[_, up]| Some((up, products.next()?))) {
            Some((up, low)) => {
                low.f_linear(up, bias.as_ref())?.f_addmm_(&input, &frozen.f_tr()?)?
            }
            None => input.f_linear(&frozen, bias.as_ref())?,
        };
        let size = [&size[..size.len() - 1], &out.size()[1..]].concat();
        outputs.push(out.f_view(&*size)?.f_detach()?);
    }
    Ok((Saved { layers, scale, size, low }, outputs))
}

impl Saved {
    /// From the gradients of the outputs to those of `x`, and of each `lora_A` and `lora_B`.
    fn backward(&self, gradients: &[Tensor]) -> Result<Vec<Tensor>, Error> {
        let (mut of_input, mut of_adapters) = (None, Vec::new());
        if let Some(LowRank { input, down, products }) = &self.low {
            let adapted = self.layers.iter().zip(gradients);
            let adapted = adapted.filter_map(|(layer, of)| Some((&layer.adapter.as_ref()?[1], of)));
            let (mut of_products, mut of_ups) = (Vec::new(), Vec::new());
            for ((up, gradient), product) in adapted.zip(products) {
                of_products.push(gradient.f_mm(up)?);
                of_ups.push(gradient.f_tr()?.f_mm(product)?);
            }
            let of_low = joined(&Vec::from_iter(&of_products), 1)?.f_mul_scalar_(self.scale)?;
            let of_downs = of_low.f_tr()?.f_mm(input)?.f_chunk(products.len() as i64, 0)?;
            of_adapters.extend(of_downs.into_iter().zip(of_ups).flat_map(<[_; 2]>::from));
            of_input = Some(of_low.f_mm(down)?);
        }
        for (layer, gradient) in self.layers.iter().zip(gradients) {
            let frozen = layer.weight.values(gradient.kind())?;
            of_input = Some(match of_input {
                Some(mut sum) => sum.f_addmm_(gradient, &frozen)?,
                None => gradient.f_mm(&frozen)?,
            });
        }
        let of_input = of_input.map(|rows| rows.f_view(&*self.size)).transpose()?;
        Ok(of_input.into_iter().chain(of_adapters).collect())
    }
}

/// `cat` that does not copy a single part.
fn joined(parts: &[&Tensor], dim: i64) -> Result<Tensor, Error> {
    Ok(if let [only] = parts { only.f_detach()? } else { Tensor::f_cat(parts, dim)? })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::ffi::backward;

    fn some(size: &[i64], seed: f64) -> Tensor {
        let wave = Tensor::arange(size.iter().product::<i64>(), tch::kind::DOUBLE_CPU);
        (wave * (0.7 + seed)).sin().view(size).detach()
    }

    /// Layers of these widths, each with or without a bias and an adapter.
    #[track_caller]
    fn check(layers: &[(i64, bool, bool)]) {
        let leaf = |size: &[i64], seed| some(size, seed).set_requires_grad(true);
        let (x, scale) = (leaf(&[2, 3, 5], 0.0), 1.5);
        let (mut leaves, mut given, mut plain) = (vec![x.shallow_clone()], Vec::new(), Vec::new());
        for (&(width, has_bias, has_adapter), seed) in layers.iter().zip([0.1, 0.2, 0.4]) {
            let (weight, bias) = (some(&[width, 5], seed), has_bias.then(|| some(&[width], seed)));
            let adapter =
                has_adapter.then(|| [leaf(&[2, 5], -seed), leaf(&[width, 2], 1.0 + seed)]);
            let mut out = x.linear(&weight, bias.as_ref());
            if let Some([down, up]) = &adapter {
                out += x.matmul(&down.tr()).matmul(&up.tr()) * scale;
                leaves.extend([down.shallow_clone(), up.shallow_clone()]);
            }
            plain.push(out);
            given.push(Layer { weight: Weight::Plain(weight), bias, adapter });
        }
        let [found, expected] = [apply(&x, given, scale).unwrap(), plain].map(|outputs| {
            let all = Tensor::cat(&outputs, 2);
            let upstream = some(&all.size(), 0.9);
            let leaves = Vec::from_iter(&leaves);
            (backward(&all, Some(&upstream), &leaves, false).unwrap(), all)
        });
        for (found, expected) in found.0.iter().zip(&expected.0).chain([(&found.1, &expected.1)]) {
            assert_eq!(found.size(), expected.size());
            assert!(found.allclose(expected, 0.0, 1e-12, false));
        }
    }

    #[test]
    fn outputs_and_gradients_are_those_of_separate_layers() {
        check(&[(4, false, true)]);
        check(&[(4, true, true), (3, true, false), (7, false, true)]);
        check(&[(4, false, false), (4, true, false)]);
    }
}
