//! A unit's linear layers: plain, float8 or quantized, with or without a LoRA adapter.

use std::sync::Arc;

use layouts::model::{Float8Recipe, Split};
use parking_lot::Mutex;
use tch::{Kind, Tensor};

use super::{Error, Unit, batch::upload, lora, matmul::Matmul, weights::Weight};
use crate::{
    device::{
        cuda,
        fused::{self, Kernels},
    },
    ffi::link,
    quantize::float8::{self, Peaks},
};

impl Unit<'_> {
    /// Applies several linear layers to one input. Float8 layers cast `x` only once. In 16 bits on
    /// a GPU, the backward matmuls accumulate the gradient of `x`, which saves separate additions.
    pub(super) fn linears(&self, modules: &[&str], x: &Tensor) -> Result<Vec<Tensor>, Error> {
        let biases = modules.iter().map(|module| self.bias(module, x.kind()));
        if let Some(outputs) = self.adapted(modules, x, biases)? {
            return Ok(outputs);
        }
        let weights: Option<Vec<_>> =
            modules.iter().map(|module| self.weights.find(module, "weight")).collect();
        let Some(weights) = weights.filter(|_| self.extensions.lora.is_none() && fused::suits(x))
        else {
            let casts = float8::Casts::default();
            let product =
                |module| self.product(module, x, self.bias(module, x.kind())?, casts.clone());
            return modules.iter().copied().map(product).collect();
        };
        let sum = Arc::new(Mutex::new(None::<Tensor>));
        let size = x.size();
        // `link` sets a custom backward. This one runs once all layers have added to `sum`.
        let joint = x.f_detach()?;
        let total = Arc::clone(&sum);
        link(&joint, &[x], move |_| {
            let total = total.lock().take();
            total.iter().map(|total| Ok(total.f_view(&*size)?)).collect()
        })?;
        let product = |(module, (_, weight)): (&&str, (usize, &Tensor))| {
            // Autograd gives the weight its gradient. That of `x` goes through `sum` instead.
            let product = self.linear(module, &x.f_detach()?)?;
            let sum = Arc::clone(&sum);
            let out = product.f_detach()?;
            let weight = weight.f_detach()?.f_to_kind(x.kind())?;
            link(&out, &[&product, &joint], move |gradient| {
                let rows = gradient.f_flatten(0, -2)?;
                match &mut *sum.lock() {
                    Some(sum) => _ = sum.f_addmm_(&rows, &weight)?,
                    first => *first = Some(rows.f_mm(&weight)?),
                }
                Ok(vec![gradient.shallow_clone()])
            })?;
            Ok(out)
        };
        modules.iter().zip(weights).map(product).collect()
    }

    /// [`lora::apply`] for frozen layers in 16 bits on a GPU. `None` for others, and with dropout,
    /// which gives each adapter another input.
    fn adapted(
        &self,
        modules: &[&str],
        x: &Tensor,
        biases: impl IntoIterator<Item = Result<Option<Tensor>, Error>>,
    ) -> Result<Option<Vec<Tensor>>, Error> {
        let Some(settings) = &self.extensions.lora else { return Ok(None) };
        let drops = settings.dropout > 0.0 && self.sequences.random.is_some();
        if drops || self.extensions.float8.is_some() || !fused::suits(x) {
            return Ok(None);
        }
        let mut layers = Vec::new();
        for (module, bias) in modules.iter().zip(biases) {
            let (place, _, weight) = self.weights.get(module, "weight")?;
            // The rows that LoRA trains for new tokens.
            if place < self.weights.count() {
                return Ok(None);
            }
            let matrix = |name| self.weights.find(&format!("{module}.{name}"), "weight");
            let adapter = match matrix("lora_A").zip(matrix("lora_B")) {
                Some(((_, down), (_, up))) => {
                    Some([down.f_to_kind(x.kind())?, up.f_to_kind(x.kind())?])
                }
                None => None,
            };
            layers.push(lora::Layer { weight: weight.detached()?, bias: bias?, adapter });
        }
        lora::apply(x, layers, settings.alpha / settings.r as f64).map(Some)
    }

    /// Allocates the tensor in which SwiGLU's kernels record largest magnitudes, and registers it
    /// for the gate, value and output `modules`. `None` unless they use tensorwise float8, and
    /// those kernels run.
    pub(super) fn swiglu_peaks(
        &self,
        modules: [&str; 3],
        x: &Tensor,
    ) -> Result<Option<Tensor>, Error> {
        let recipe = self.extensions.float8.as_ref().map(|float8| float8.recipe);
        if recipe != Some(Float8Recipe::Tensorwise)
            || x.kind() != Kind::BFloat16
            || cuda::fused(x, fused::suits)?.is_none()
        {
            return Ok(None);
        }
        let peaks = Tensor::f_zeros(Kernels::PEAKS, (x.kind(), x.device()))?;
        let uses = [Peaks::Gradient, Peaks::Gradient, Peaks::Input];
        for ((module, peaks_of), matrix) in modules.into_iter().zip(uses).zip(peaks.f_unbind(0)?) {
            self.peaks.borrow_mut().insert(module.into(), peaks_of(matrix));
        }
        Ok(Some(peaks))
    }

    /// `x · weightᵀ + bias`, plus the output of the module's LoRA adapter, if any.
    pub(super) fn product(
        &self,
        module: &str,
        x: &Tensor,
        bias: Option<Tensor>,
        casts: float8::Casts,
    ) -> Result<Tensor, Error> {
        let biases = [Ok(bias.as_ref().map(Tensor::shallow_clone))];
        if let Some(out) = self.adapted(&[module], x, biases)?.and_then(|mut all| all.pop()) {
            return Ok(out);
        }
        let adapter = self.extensions.lora.as_ref().map(|lora| (lora, format!("{module}.lora_A")));
        let out = self.matmul(module, x, bias, casts)?;
        let Some((lora, down)) = adapter.filter(|(_, down)| self.weights.has(down, "weight"))
        else {
            return Ok(out);
        };
        let (x, keep_rate) = self.dropout(module, x, lora.dropout)?;
        // LoRA's and dropout's scales are applied to the low-rank tensor, which is the smallest.
        let plain = |module: &str, x: &Tensor| self.matmul(module, x, None, Default::default());
        let low = plain(&down, &x)?.f_mul_scalar(lora.alpha / lora.r as f64 / keep_rate)?;
        Ok(out.f_add(&plain(&format!("{module}.lora_B"), &low)?)?)
    }

    fn matmul(
        &self,
        module: &str,
        x: &Tensor,
        bias: Option<Tensor>,
        casts: float8::Casts,
    ) -> Result<Tensor, Error> {
        let (index, slot, weight) = self.weights.get(module, "weight")?;
        let product = match (weight, self.extensions.float8.as_ref().filter(|_| slot.is_float8)) {
            (Weight::Plain(weight), None) if !self.upcasts => {
                // Casting inside the graph gives gradients in the type of the weight.
                let product = x.f_linear(&weight.f_to_kind(x.kind())?, bias)?;
                if let Some(products) = self.notes.products.filter(|_| weight.requires_grad()) {
                    products.note(index, &product); // The weight's gradient is computed later.
                }
                return Ok(product);
            }
            (Weight::Plain(weight), Some(settings)) => {
                let gathered = slot.gathered.as_ref().zip(slot.exact.as_ref());
                let linear = float8::Linear {
                    recipe: settings.recipe,
                    emulate: settings.emulate,
                    split: slot.split,
                    group: self.peers.tensor.clone(),
                    gathered: gathered
                        .map(|(values, scale)| [values, scale].map(Tensor::shallow_clone)),
                    peaks: self.peaks.borrow_mut().remove(module),
                };
                linear.apply(x, &weight.f_to_kind(x.kind())?, casts)?
            }
            _ => Matmul::Dense.apply(x, weight, self.upcasts)?,
        };
        match bias {
            Some(bias) => Ok(product.f_add(&bias)?),
            None => Ok(product),
        }
    }

    /// Dropout without rescaling. Also returns the probability that an element is kept.
    ///
    /// The mask is a function of the micro-batch and the module (TRAJ-1). It is a multiply-shift
    /// hash of one random number for each row and one for each column, so a device needs no
    /// generator.
    fn dropout(&self, module: &str, x: &Tensor, probability: f64) -> Result<(Tensor, f64), Error> {
        let Some(stream) = self.sequences.random.filter(|_| probability > 0.0) else {
            return Ok((x.shallow_clone(), 1.0));
        };
        // Ranks that see the same input drop the same elements.
        let shares_input = self.peers.tensor.size() > 1
            && self.weights.get(module, "weight")?.1.split != Split::Columns;
        let lane = self.experts.rank() / if shares_input { self.peers.tensor.size() } else { 1 };
        let name = format!("{} {module} {lane} {}", self.weights.unit(), self.peers.context.rank());
        let stream = stream.child(&name);
        let columns = x.size()[x.dim() - 1];
        let rows = x.numel() as i64 / columns;
        let odd: Vec<i32> =
            (0..rows + columns).map(|at| stream.bits(at as u64) as i32 | 1).collect();
        let odd = upload(&Tensor::f_from_slice(&odd)?, x.device())?.f_to_kind(Kind::Int)?;
        let hashes = odd.f_narrow(0, 0, rows)?.f_outer(&odd.f_narrow(0, rows, columns)?)?;
        let threshold = (probability - 0.5) * f64::from(u32::MAX); // The hashes are signed.
        let dropped = hashes.f_lt(threshold as i64)?.f_view(&*x.size())?;
        Ok((x.f_masked_fill(&dropped, 0.0)?, 1.0 - probability))
    }
}
