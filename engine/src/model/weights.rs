//! The parameters of a unit, by the names that its architecture declared.

use layouts::model::Float8;
use tch::{Kind, Tensor};

use super::{Declaration, Error, Split};
use crate::quantize::{float8::E4M3, nf4::Nf4};

/// The weights of one unit: the trained ones in declared order, then the frozen ones.
#[derive(Debug)]
pub(crate) struct Weights {
    unit: usize,
    pub(crate) slots: Vec<Slot>,
    trained: usize,
}

#[derive(Debug)]
pub(crate) struct Slot {
    name: String,
    pub(crate) split: Split,
    /// The first dimension of the whole parameter.
    pub(crate) rows: usize,
    pub(crate) is_float8: bool,
    /// `None` until it is bound.
    weight: Option<Weight>,
    /// In float32: an expert bias, or the scale of a weight that was all-gathered in float8.
    pub(crate) exact: Option<Tensor>,
    /// The values of a weight that was all-gathered in float8. `weight` then has no memory, and
    /// only receives the gradient.
    pub(crate) gathered: Option<Tensor>,
}

#[derive(Debug)]
pub(crate) enum Weight {
    Plain(Tensor),
    Nf4(Nf4),
}

impl Weight {
    /// The same memory, outside any autograd graph.
    pub(super) fn detached(&self) -> Result<Self, Error> {
        Ok(match self {
            Self::Plain(weight) => Self::Plain(weight.f_detach()?),
            Self::Nf4(weight) => Self::Nf4(weight.clone()),
        })
    }

    pub(super) fn values(&self, kind: Kind) -> Result<Tensor, Error> {
        match self {
            Self::Plain(weight) => Ok(weight.f_to_kind(kind)?),
            Self::Nf4(weight) => weight.dequantize(kind),
        }
    }
}

impl Weights {
    pub(crate) fn unbound(
        unit: usize,
        trained: Vec<Declaration>,
        frozen: Vec<Declaration>,
        float8: Option<&Float8>,
    ) -> Self {
        let slot = |param: Declaration| Slot {
            is_float8: unit > 0 && float8.is_some_and(|float8| float8.converts(&param)),
            split: param.split,
            rows: param.shape.first().copied().unwrap_or(1),
            name: within_unit(param.name),
            weight: None,
            exact: None,
            gathered: None,
        };
        Self {
            unit,
            trained: trained.len(),
            slots: trained.into_iter().chain(frozen).map(slot).collect(),
        }
    }

    /// Takes one tensor for each trained parameter, as a leaf of autograd graphs.
    pub(crate) fn bind(&mut self, tensors: Vec<Tensor>) -> Result<(), Error> {
        self.bind_from(0, tensors, Kind::Float)
    }

    /// Tensors in float8 get gradients of `kind`.
    pub(crate) fn bind_from(
        &mut self,
        first: usize,
        tensors: Vec<Tensor>,
        kind: Kind,
    ) -> Result<(), Error> {
        for (slot, mut tensor) in self.slots[first..].iter_mut().zip(tensors) {
            slot.gathered = (tensor.kind() == E4M3).then(|| tensor.shallow_clone());
            if slot.gathered.is_some() {
                tensor = Tensor::f_empty_strided(tensor.size(), [0, 0], (kind, tensor.device()))?;
            }
            slot.weight = Some(Weight::Plain(tensor.f_set_requires_grad(true)?));
        }
        Ok(())
    }

    pub(crate) fn bind_frozen(&mut self, first: usize, weights: &mut impl Iterator<Item = Weight>) {
        for (slot, weight) in self.slots[self.trained + first..].iter_mut().zip(weights) {
            slot.weight = Some(weight);
        }
    }

    pub(crate) fn unbind(&mut self) {
        for slot in &mut self.slots {
            (slot.weight, slot.exact, slot.gathered) = (None, None, None);
        }
    }

    pub(crate) fn is_bound(&self) -> bool {
        self.slots.iter().all(|slot| slot.weight.is_some())
    }

    /// The number of trained parameters.
    pub(crate) fn count(&self) -> usize {
        self.trained
    }

    /// Which unit they are of.
    pub(crate) fn unit(&self) -> usize {
        self.unit
    }

    /// The trained parameters.
    pub(crate) fn all(&self) -> Vec<&Tensor> {
        self.slots[..self.trained]
            .iter()
            .filter_map(|slot| match &slot.weight {
                Some(Weight::Plain(tensor)) => Some(tensor),
                _ => None,
            })
            .collect()
    }

    pub(crate) fn has(&self, module: &str, what: &str) -> bool {
        self.place(module, what).is_some()
    }

    /// The parameter `MODULE.WHAT`, and its place in declared order.
    pub(crate) fn get(&self, module: &str, what: &str) -> Result<(usize, &Slot, &Weight), Error> {
        let bound =
            |place: usize| Some((place, &self.slots[place], self.slots[place].weight.as_ref()?));
        self.place(module, what)
            .and_then(bound)
            .ok_or_else(|| Error::Undeclared { unit: self.unit, name: format!("{module}.{what}") })
    }

    /// The same, for any use but a linear layer.
    pub(crate) fn plain(&self, module: &str, what: &str) -> Result<(usize, &Tensor), Error> {
        match self.get(module, what)? {
            (place, Slot { is_float8: false, .. }, Weight::Plain(tensor)) => Ok((place, tensor)),
            _ => Err(Error::Torch(format!(
                "{module}.{what} is quantized, but the model uses it outside a linear layer"
            ))),
        }
    }

    /// A parameter, and its values before they were rounded to the compute dtype.
    pub(crate) fn exact(&self, module: &str, what: &str) -> Result<(&Tensor, &Tensor), Error> {
        let (place, tensor) = self.plain(module, what)?;
        Ok((tensor, self.slots[place].exact.as_ref().unwrap_or(tensor)))
    }

    /// The parameter `MODULE.WHAT`, if there is one.
    pub(crate) fn find(&self, module: &str, what: &str) -> Option<(usize, &Tensor)> {
        self.place(module, what).and_then(|_| self.plain(module, what).ok())
    }

    fn place(&self, module: &str, what: &str) -> Option<usize> {
        self.slots.iter().position(|slot| {
            slot.name.strip_prefix(module).and_then(|rest| rest.strip_prefix('.')) == Some(what)
        })
    }
}

/// A parameter's name without the `layers.N.` of its block.
fn within_unit(name: String) -> String {
    let inner = name.strip_prefix("layers.").and_then(|rest| rest.split_once('.'));
    inner.map(|(_, inner)| inner.to_owned()).unwrap_or(name)
}
