//! The parameters of a unit, by the names that its architecture declared.

use tch::Tensor;

use super::{Declaration, Error};

/// The weights of one unit, in declared order.
#[derive(Debug)]
pub(crate) struct Weights {
    unit: usize,
    names: Vec<String>,
    /// Empty until [`Self::bind`].
    tensors: Vec<Tensor>,
}

impl Weights {
    pub(crate) fn unbound(unit: usize, declared: Vec<Declaration>) -> Self {
        let names = declared.into_iter().map(|param| within_unit(param.name)).collect();
        Self { unit, names, tensors: Vec::new() }
    }

    /// Takes one tensor for each parameter, as a leaf of autograd graphs.
    pub(crate) fn bind(&mut self, tensors: Vec<Tensor>) -> Result<(), Error> {
        let leaves = tensors.iter().map(|tensor| tensor.f_set_requires_grad(true));
        self.tensors = leaves.collect::<Result<_, _>>()?;
        Ok(())
    }

    pub(crate) fn unbind(&mut self) {
        self.tensors.clear();
    }

    pub(crate) fn is_bound(&self) -> bool {
        self.tensors.len() == self.names.len()
    }

    /// The number of parameters.
    pub(crate) fn count(&self) -> usize {
        self.names.len()
    }

    /// Which unit they are of.
    pub(crate) fn unit(&self) -> usize {
        self.unit
    }

    pub(crate) fn all(&self) -> Vec<&Tensor> {
        self.tensors.iter().collect()
    }

    /// The parameter `MODULE.WHAT`, if there is one, and its place in declared order.
    pub(crate) fn find(&self, module: &str, what: &str) -> Option<(usize, &Tensor)> {
        let is = |name: &String| {
            name.strip_prefix(module).and_then(|rest| rest.strip_prefix('.')) == Some(what)
        };
        self.names.iter().position(is).map(|place| (place, &self.tensors[place]))
    }

    /// The parameter `MODULE.weight`, likewise.
    pub(crate) fn weight(&self, module: &str) -> Result<(usize, &Tensor), Error> {
        let name = || format!("{module}.weight");
        self.find(module, "weight")
            .ok_or_else(|| Error::Undeclared { unit: self.unit, name: name() })
    }
}

/// A parameter's name without the `layers.N.` of its block.
fn within_unit(name: String) -> String {
    let inner = name.strip_prefix("layers.").and_then(|rest| rest.split_once('.'));
    inner.map(|(_, inner)| inner.to_owned()).unwrap_or(name)
}
