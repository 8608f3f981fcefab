//! What the forward pass of a unit is written with: its weights by name, and what depends
//! on other tokens or ranks.

pub(crate) mod flash;

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
};

use layouts::model::{Extensions, Local};
use shards::layout::lanes::part_of;
use tch::{Device, Kind, Tensor};

use super::{
    Error, Group, Peers, Rotary, batch::Sequences, fused, rope::Rotations, weights::Weights,
    windowed,
};
use crate::{
    autograd::{deferred_wgrad::Products, selective_ac::Cheap},
    ffi::flash::is_deterministic,
    parallel::{
        context::{DocumentMask, attend},
        tensor::TIME,
    },
    quantize::float8,
};

/// A unit at work on one micro-batch. Parameters are named by their module: `wq` has
/// `wq.weight` and, if it is declared, `wq.bias`.
#[derive(Debug)]
pub struct Unit<'a> {
    pub(crate) weights: &'a Weights,
    pub(crate) peers: Peers,
    /// The ranks that divide the experts: `peers.tensor`, except under expert parallelism.
    pub(crate) experts: &'a Group,
    pub(crate) extensions: &'a Extensions,
    pub(crate) sequences: &'a Sequences,
    pub(crate) rotations: &'a Rotations,
    pub(crate) kind: Kind,
    /// Matmuls and attention compute in float32, and round their results.
    pub(crate) upcasts: bool,
    /// Tensor-parallel collectives overlap with their matmuls.
    pub(crate) overlaps: bool,
    /// The token whose row gets no gradient from [`Self::embedding`].
    pub(crate) padding_idx: Option<i64>,
    pub(crate) router_z_loss: f64,
    pub(crate) notes: Notes<'a>,
    /// For each parameter, the float32 copy that [`Self::weight`] made of it.
    pub(crate) widened: Vec<OnceCell<Tensor>>,
    /// What [`Self::swiglu_peaks`] holds for the next product of each module.
    pub(crate) peaks: RefCell<BTreeMap<String, float8::Peaks>>,
}

/// What the forward pass of a unit notes for its backward pass.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Notes<'a> {
    /// Where cheap results are computed again.
    pub(crate) cheap: Option<&'a Cheap>,
    /// Where gradients of matrices come later than that of the input.
    pub(crate) products: Option<&'a Products>,
}

impl Unit<'_> {
    /// Which block it is, from 0.
    #[must_use]
    pub fn index(&self) -> usize {
        self.weights.unit().saturating_sub(1)
    }

    /// The parameter `MODULE.weight`, in at least float32. Under mixed precision its values are
    /// rounded to the compute dtype.
    ///
    /// # Errors
    /// [`Error::Undeclared`], here and below; and what libtorch refuses.
    pub fn weight(&self, module: &str) -> Result<&Tensor, Error> {
        let (place, weight) = self.parameter(module)?;
        if !matches!(weight.kind(), Kind::BFloat16 | Kind::Half) {
            return Ok(weight);
        }
        let widened = weight.f_to_kind(Kind::Float)?;
        Ok(self.widened[place].get_or_init(|| widened))
    }

    /// A parameter in its own dtype, for any use but a matmul.
    pub(super) fn parameter(&self, module: &str) -> Result<(usize, &Tensor), Error> {
        let (place, weight) = self.weights.plain(module, "weight")?;
        if let Some(products) = self.notes.products {
            products.note_other(place);
        }
        Ok((place, weight))
    }

    pub(super) fn bias(&self, module: &str, kind: Kind) -> Result<Option<Tensor>, Error> {
        let bias = self.weights.find(module, "bias");
        Ok(bias.map(|(_, bias)| bias.f_to_kind(kind)).transpose()?)
    }

    /// `x · weightᵀ + bias` in the type of `x`.
    ///
    /// # Errors
    /// As [`Self::weight`].
    pub fn linear(&self, module: &str, x: &Tensor) -> Result<Tensor, Error> {
        self.product(module, x, self.bias(module, x.kind())?, Default::default())
    }

    /// [`Self::linear`], whose outputs are heads: `[batch, time, heads, head_dim]`.
    ///
    /// # Errors
    /// As [`Self::weight`].
    pub fn heads(&self, module: &str, x: &Tensor, head_dim: usize) -> Result<Tensor, Error> {
        let (batch, time, _) = x.size3()?;
        Ok(self.linear(module, x)?.f_view([batch, time, -1, head_dim as i64])?)
    }

    /// A function that costs little beside a product of matrices, such as an activation
    /// function. With `activation_checkpoint.selective_ac_option = "op"` its result is not
    /// kept for the backward pass, but computed again.
    ///
    /// # Errors
    /// Those of the function.
    pub fn cheap(
        &self,
        inputs: &[&Tensor],
        function: impl Fn(&[Tensor]) -> Result<Tensor, Error> + 'static,
    ) -> Result<Tensor, Error> {
        let inputs: Vec<Tensor> = inputs.iter().map(|input| input.shallow_clone()).collect();
        let result = function(&inputs)?;
        // What is an input's own memory is not its to give up.
        let is_new = inputs.iter().all(|input| input.data_ptr() != result.data_ptr());
        if let Some(cheap) = self.notes.cheap.filter(|_| is_new) {
            cheap.remember(&result, move || function(&inputs));
        }
        Ok(result)
    }

    /// All tokens, for matrices of which ranks have parts.
    ///
    /// # Errors
    /// [`Error::Collective`].
    pub fn gather(&self, x: &Tensor) -> Result<Tensor, Error> {
        let group = self.peers.tensor.clone();
        self.cheap(&[x], move |of| group.gather(&of[0], TIME))
    }

    /// [`Self::linear`] of each module, on [`Self::gather`] of `x`.
    pub(super) fn gather_linear<const N: usize>(
        &self,
        modules: [&str; N],
        x: &Tensor,
    ) -> Result<[Tensor; N], Error> {
        let weights: Option<Vec<_>> =
            modules.iter().map(|module| self.overlapped_weight(module, x)).collect();
        let all: Result<Vec<_>, _> = if let Some(weights) = weights {
            let products = modules.iter().zip(self.peers.tensor.gather_matmul(x, &weights)?);
            products.map(|(module, product)| self.add_bias(module, product)).collect()
        } else {
            self.linears(&modules, &self.gather(x)?)
        };
        // PANIC: one for each module.
        Ok(all?.try_into().expect("one for each module"))
    }

    /// The way back: [`Self::linear`] of a matrix of whose inputs ranks have parts, as
    /// their sum, for this rank's tokens.
    ///
    /// # Errors
    /// As [`Self::weight`]; [`Error::Collective`].
    pub fn join(&self, module: &str, x: &Tensor) -> Result<Tensor, Error> {
        let sum = match self.overlapped_weight(module, x) {
            Some(weight) => self.peers.tensor.matmul_scatter(x, weight)?,
            None => self
                .peers
                .tensor
                .scatter(&self.product(module, x, None, Default::default())?, TIME)?,
        };
        self.add_bias(module, sum)
    }

    fn add_bias(&self, module: &str, x: Tensor) -> Result<Tensor, Error> {
        match self.bias(module, x.kind())? {
            Some(bias) => Ok(x.f_add(&bias)?),
            None => Ok(x),
        }
    }

    /// A module's matrix, if its matmul with `x` overlaps with a collective. Those of float8 and
    /// LoRA do not.
    fn overlapped_weight(&self, module: &str, x: &Tensor) -> Option<&Tensor> {
        let is_plain = self.extensions.lora.is_none() && x.dim() == 3;
        if !(self.overlaps && is_plain && self.peers.tensor.size() > 1) {
            return None;
        }
        let (_, weight) = self.weights.find(module, "weight")?;
        (weight.kind() == x.kind()).then_some(weight)
    }

    /// The rows of ids `[batch, time]` of a table whose rows are divided, for this rank's
    /// tokens. A rank adds nothing for ids of others' rows.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub fn embedding(&self, module: &str, ids: &Tensor) -> Result<Tensor, Error> {
        let group = &self.peers.tensor;
        if group.size() == 1 {
            return self.lookup(module, ids, self.padding_idx);
        }
        let own = part_of(self.weights.get(module, "weight")?.1.rows, group.rank(), group.size());
        let (first, count) = (own.start as i64, own.len() as i64);
        let row = ids.f_sub_scalar(first)?;
        let padding = self.padding_idx.map(|id| id - first).filter(|row| (0..count).contains(row));
        let elsewhere = row.f_lt(0)?.f_logical_or(&row.f_ge(count)?)?.f_unsqueeze(-1)?;
        let own = self.lookup(module, &row.f_clamp(0, count - 1)?, padding)?;
        group.scatter(&own.f_masked_fill(&elsewhere, 0.0)?, TIME)
    }

    /// The rows of a table that every rank has.
    ///
    /// # Errors
    /// As [`Self::weight`].
    pub fn rows(&self, module: &str, ids: &Tensor) -> Result<Tensor, Error> {
        self.lookup(module, ids, None)
    }

    fn lookup(&self, module: &str, ids: &Tensor, padding: Option<i64>) -> Result<Tensor, Error> {
        let (padding, by_frequency, sparse) = (padding.unwrap_or(-1), false, false);
        // The CPU kernel accumulates repeated ids in the table's dtype, CUDA's in float32.
        let weight = match ids.device() {
            Device::Cpu => self.weight(module)?,
            _ => self.parameter(module)?.1,
        };
        let rows = Tensor::f_embedding(weight, ids, padding, by_frequency, sparse)?;
        Ok(rows.f_to_kind(self.kind)?)
    }

    /// Root mean square normalisation (arXiv 1910.07467) of the last dimension.
    ///
    /// # Errors
    /// As [`Self::weight`].
    pub fn rms_norm(&self, module: &str, x: &Tensor, eps: f64) -> Result<Tensor, Error> {
        let weight = self.parameter(module)?.1;
        self.cheap(&[x, weight], move |of| fused::rms_norm(&of[0], &of[1], eps))
    }

    /// Layer normalisation (arXiv 1607.06450) of the last dimension.
    ///
    /// # Errors
    /// As [`Self::weight`].
    pub fn layer_norm(&self, module: &str, x: &Tensor, eps: f64) -> Result<Tensor, Error> {
        let weight = self.parameter(module)?.1;
        let bias = self.weights.find(module, "bias").map(|(_, bias)| bias);
        let of: Vec<_> = [x, weight].into_iter().chain(bias).collect();
        self.cheap(&of, move |of| {
            let (x, weight) = (&of[0], of[1].f_to_kind(of[0].kind())?);
            let bias = of.get(2).map(|bias| bias.f_to_kind(x.kind())).transpose()?;
            Ok(x.f_layer_norm(weight.size(), Some(&weight), bias.as_ref(), eps, false)?)
        })
    }

    /// Places in their document of the tokens that this rank has between units,
    /// `[batch or 1, time]`.
    ///
    /// # Errors
    /// What libtorch refuses.
    pub fn positions(&self) -> Result<Tensor, Error> {
        let (tensor, part) = (&self.peers.tensor, self.sequences.positions(&self.peers.context)?);
        let length = part.size()[1] / tensor.size() as i64;
        Ok(part.f_narrow(TIME, tensor.rank() as i64 * length, length)?)
    }

    /// Turns `[batch, time, heads, head_dim]` by the tokens' positions.
    pub(super) fn rotate(&self, x: &Tensor, rotary: &Rotary) -> Result<Tensor, Error> {
        let positions = self.sequences.own_positions(&self.peers.context)?;
        self.rotations.turn(x, rotary, positions.as_ref(), &self.peers.context)
    }

    /// Causal attention of `[batch, time, heads, head_dim]` over keys and values, of which
    /// there may be fewer heads, within documents: `[batch, time, heads · head_dim]`. Queries
    /// and keys are turned by their positions before, if `rotary` says how.
    ///
    /// # Errors
    /// What libtorch refuses; [`Error::Collective`].
    pub fn attend(
        &self,
        query: &Tensor,
        key: &Tensor,
        value: &Tensor,
        rotary: Option<&Rotary>,
    ) -> Result<Tensor, Error> {
        if self.upcasts && query.kind() != Kind::Float && key.size() == value.size() {
            let [a, b, c] = [query, key, value].map(|x| x.f_to_kind(Kind::Float));
            return Ok(self.attend(&a?, &b?, &c?, rotary)?.f_to_kind(query.kind())?);
        }
        check_heads(query, key, value, rotary)?;
        let local = self
            .extensions
            .attention
            .local
            .as_ref()
            .filter(|(_, layers)| layers.contains(&self.index()));
        let (window, chunk) = match local {
            Some((Local::Window(size), _)) => (Some(*size as i64), None),
            Some((Local::Chunks(size), _)) => (None, Some(*size as i64)),
            None => (None, None),
        };
        let sinks = self
            .weights
            .find("attention", "sinks")
            .filter(|_| self.extensions.attention.sinks)
            .map(|(_, sinks)| sinks);
        let cap = self.extensions.attention.logit_cap;
        let is_windowed = window.is_some() || sinks.is_some() || cap.is_some();
        let apart = is_windowed || self.peers.context.size() > 1 || !fused::suits(query);
        if let Some(rotary) = rotary.filter(|_| apart) {
            let (query, key) = (self.rotate(query, rotary)?, self.rotate(key, rotary)?);
            return self.attend(&query, &key, value, None);
        }
        let size = query.size();
        let documents = self.sequences.documents();
        let alone = |query: &_, key: &_, value: &_| {
            if is_windowed {
                return windowed::attend([query, key, value], (window, cap), sinks);
            }
            let angles = rotary.map(|rotary| self.rotations.angles(rotary)).transpose()?;
            fused::attention(query, key, value, angles)
        };
        let mut lengths = documents.map(|documents| documents.lengths.clone());
        let time = size[1] * self.peers.context.size() as i64;
        if let Some(chunk) = chunk.filter(|chunk| *chunk < time) {
            let chunks = |length: i64| {
                (0..length).step_by(chunk as usize).map(move |start| chunk.min(length - start))
            };
            let whole = lengths.unwrap_or_else(|| vec![time; size[0] as usize]);
            lengths = Some(whole.into_iter().flat_map(chunks).collect());
        }
        // Otherwise libtorch chooses the kernel, and prefers cuDNN's if it need not be deterministic.
        let needs_flash = lengths.is_some() || is_windowed || is_deterministic();
        let uses_flash =
            needs_flash && rotary.is_none() && cap.is_none() && flash::suits([query, key, value])?;
        let mixed = match (self.peers.context.size(), lengths) {
            (1, lengths) if uses_flash => {
                flash::attend([query, key, value], lengths, window, sinks)?
            }
            (1, None) => alone(query, key, value)?,
            (1, Some(lengths)) => {
                // Each by itself: all samples in a row, cut where a document ends.
                let apart = |x: &Tensor| -> Result<Vec<Tensor>, Error> {
                    let row = x.f_flatten(0, 1)?.f_unsqueeze(0)?;
                    Ok(row.f_split_with_sizes(&lengths[..], TIME)?)
                };
                let (queries, keys, values) = (apart(query)?, apart(key)?, apart(value)?);
                let all = queries.iter().zip(&keys).zip(&values);
                let mixed = all.map(|((query, key), value)| alone(query, key, value));
                Tensor::f_cat(&mixed.collect::<Result<Vec<_>, _>>()?, TIME)?
            }
            (_, lengths) => {
                let has_blocks = uses_flash && window.is_none();
                let documents =
                    lengths.and_then(|lengths| has_blocks.then_some(DocumentMask { lengths }));
                let [query, key, value] = [query, key, value].map(|x| x.f_transpose(1, 2));
                let local = local.map(|(local, _)| *local);
                let inputs = [&query?, &key?, &value?];
                attend(inputs, &self.peers, self.sequences, (local, cap), sinks, documents)?
                    .f_transpose(1, 2)?
            }
        };
        Ok(mixed.f_reshape([size[0], size[1], -1])?)
    }
}

/// Refuses shapes that the attention kernels cannot take, which a custom model may produce.
fn check_heads(
    query: &Tensor,
    key: &Tensor,
    value: &Tensor,
    rotary: Option<&Rotary>,
) -> Result<(), Error> {
    let ((batch, time, heads, width), groups) = (query.size4()?, key.size4()?.2);
    let is_grouped = groups > 0 && heads % groups == 0;
    let fits = |x: &Tensor| x.size() == [batch, time, groups, width];
    let rule = if time == 0 {
        // The CPU's flash attention would divide by zero, which kills the process.
        "there must be at least one token"
    } else if !is_grouped {
        "model.n_heads must be a multiple of model.n_kv_heads"
    } else if !fits(key) || (fused::suits(query) && !fits(value)) {
        "they may differ only in the number of heads"
    } else if rotary.is_some_and(|rotary| width % 2 == 1 || rotary.head_dim as i64 != width) {
        "RoPE needs an even head dimension equal to its own; check model.dim and model.n_heads"
    } else {
        return Ok(());
    };
    let [query, key, value] = [query, key, value].map(Tensor::size);
    Err(Error::Torch(format!(
        "attention of queries {query:?}, keys {key:?} and values {value:?}: {rule}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Pairs;

    #[test]
    fn heads_that_attention_cannot_take_are_an_error() {
        let check = |groups, width| {
            let [query, key] =
                [6, groups].map(|heads| Tensor::zeros([1, 3, heads, width], tch::kind::FLOAT_CPU));
            let rotary = Rotary {
                head_dim: width as usize,
                theta: 1e4,
                scaling: None,
                pairs: Pairs::Halves,
            };
            check_heads(&query, &key, &key, Some(&rotary)).map_err(|error| error.to_string())
        };
        assert_eq!(check(2, 4), Ok(()));
        assert!(check(2, 5).unwrap_err().contains("even head dimension"));
        assert!(check(4, 4).unwrap_err().contains("model.n_kv_heads"));

        let empty = Tensor::zeros([1, 0, 2, 4], tch::kind::FLOAT_CPU);
        let error = check_heads(&empty, &empty, &empty, None).unwrap_err();
        assert!(error.to_string().contains("at least one token"));
    }
}
