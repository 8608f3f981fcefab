//! Builds a [`Layout`]: checks the parameters, splits them over lanes (TP ranks), assigns offsets.

use std::collections::HashSet;

use layouts::model::{Declaration, Moe, Split};

use super::{Layout, Param, lanes::part_of};
use crate::aligned::LINE;

/// Why a model's parameters cannot be laid out.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Two parameters of one name.
    #[error("two parameters are named {0:?}: names are identities and must differ")]
    Duplicate(String),
    /// A parameter is tied to one that is missing or does not match it.
    #[error("parameter {name:?} is tied to {to:?}, of which there is none of its shape and split")]
    Tied {
        /// Name of the parameter.
        name: String,
        /// What it is tied to.
        to: String,
    },
    /// A dimension that lanes do not divide.
    #[error("parameter {name:?} of shape {shape:?} does not split into {lanes} equal parts")]
    Uneven {
        /// Name of the parameter.
        name: String,
        /// Its shape.
        shape: Vec<usize>,
        /// The number of parts that it must split into.
        lanes: usize,
    },
    /// More elements or blocks than can be counted.
    #[error("parameter {name:?} of shape {shape:?} makes the model too large to lay out")]
    TooLarge {
        /// Name of the parameter.
        name: String,
        /// Its shape.
        shape: Vec<usize>,
    },
}

impl Layout {
    /// Lays parameters out in the order given, without tensor parallelism.
    /// Fails if a name is used twice, a tie does not match, or a size exceeds the address space.
    pub fn new(declarations: impl IntoIterator<Item = Declaration>) -> Result<Self, Error> {
        Self::in_lanes(declarations, 1)
    }

    /// Lays parameters out for tensor-parallel groups of `lanes` ranks.
    /// Fails as [`Self::new`] does, or if the lanes cannot split a parameter.
    pub fn in_lanes(
        declarations: impl IntoIterator<Item = Declaration>,
        lanes: usize,
    ) -> Result<Self, Error> {
        expert_parallel_layout(declarations, lanes, /* batches */ 1)
    }

    /// Like [`Self::new`], but flattens 3-D parameters, so that shards may split at any matrix row.
    pub fn stacked(declarations: impl IntoIterator<Item = Declaration>) -> Result<Self, Error> {
        Self::build(declarations, /* lanes */ 1, 1, |param| !param.shape.contains(&0))
    }

    /// Sets [`Param::balance_step`] on the load-balancing biases of MoE layers.
    pub fn with_balance_step(mut self, step: Option<f64>) -> Self {
        for param in self.params.iter_mut().filter(|param| Moe::is_balance_bias(&param.name)) {
            param.balance_step = step.map(|step| step as f32);
        }
        self
    }

    /// See [`expert_parallel_layout`]. A 3-D parameter that `is_stack` is flattened into a matrix.
    fn build(
        declarations: impl IntoIterator<Item = Declaration>,
        lanes: usize,
        batches: usize,
        is_stack: fn(&Declaration) -> bool,
    ) -> Result<Self, Error> {
        let declarations: Vec<_> = declarations.into_iter().collect();
        check_names(&declarations)?;
        check_ties(&declarations)?;
        let mut layout = Self { params: Vec::new(), elements: 0, blocks: 0, lanes, batches };
        for lane in 0..lanes {
            for (index, declaration) in declarations.iter().enumerate() {
                let Declaration { name, shape, .. } = declaration;
                let lanes = if Moe::is_expert(name) { lanes } else { lanes / batches };
                let Some(part) = divide(declaration, is_stack(declaration), lane, lanes) else {
                    return Err(Error::Uneven { name: name.clone(), shape: shape.clone(), lanes });
                };
                if layout.append(index, part).is_none() {
                    return Err(Error::TooLarge { name: name.clone(), shape: shape.clone() });
                }
            }
        }
        Ok(layout)
    }

    /// Appends a part of the `index`-th parameter. `None` if a size overflows.
    fn append(&mut self, index: usize, part: Param) -> Option<()> {
        let product = |product: usize, size: &usize| product.checked_mul(*size);
        // The first lane has the largest part, and every lane has room for that.
        let largest = if part.lane == 0 { &part } else { &self.params[index] };
        let elements = largest.shape.iter().try_fold(1usize, product)?;
        let end = self.elements.checked_add(elements)?.checked_next_multiple_of(LINE)?;
        end.checked_mul(size_of::<f32>())?; // The size in bytes must fit too.
        let param = Param { offset: self.elements, first_block: self.blocks, ..part };
        self.blocks = self.blocks.checked_add(u32::try_from(param.blocks()).ok()?)?;
        self.elements = end;
        self.params.push(param);
        Some(())
    }
}

/// Lays parameters out for expert parallelism: all `lanes` divide the experts, and they form
/// `batches` tensor-parallel groups, each of which divides the other parameters.
pub fn expert_parallel_layout(
    declarations: impl IntoIterator<Item = Declaration>,
    lanes: usize,
    batches: usize,
) -> Result<Layout, Error> {
    let is_stack = |param: &Declaration| Moe::is_expert(&param.name) && param.split == Split::Rows;
    Layout::build(declarations, lanes, batches, is_stack)
}

fn check_names(declarations: &[Declaration]) -> Result<(), Error> {
    let mut names = HashSet::new();
    match declarations.iter().find(|param| !names.insert(&param.name)) {
        Some(duplicate) => Err(Error::Duplicate(duplicate.name.clone())),
        None => Ok(()),
    }
}

/// Each tie must name an untied parameter of the same shape and split.
fn check_ties(declarations: &[Declaration]) -> Result<(), Error> {
    for param in declarations {
        let Some(target) = &param.tied else { continue };
        let is_target = |other: &Declaration| {
            other.name == *target
                && other.shape == param.shape
                && other.split == param.split
                && other.tied.is_none()
        };
        if !declarations.iter().any(is_target) {
            return Err(Error::Tied { name: param.name.clone(), to: target.clone() });
        }
    }
    Ok(())
}

/// A lane's part of a parameter, without an offset yet. `None` if `lanes` cannot split it.
fn divide(declaration: &Declaration, is_stack: bool, lane: usize, lanes: usize) -> Option<Param> {
    let Declaration { name, shape, split, initial, decay, tied } = declaration.clone();
    let (experts, shape) = match shape[..] {
        [experts, rows, columns] if is_stack => {
            (Some(experts), vec![experts.checked_mul(rows)?, columns])
        }
        _ => (None, shape),
    };
    let mut part = shape.clone();
    let mut origin = vec![0; shape.len()];
    let dimension = match split {
        Split::Copied => None,
        Split::Rows => Some(0),
        Split::Columns => Some(1),
    };
    if let Some(dimension) = dimension
        && lanes > 1
    {
        let size = *part.get(dimension)?;
        let may_be_uneven = split == Split::Rows && !Moe::is_expert(&name) && size > lanes;
        if !(may_be_uneven || size.is_multiple_of(lanes)) {
            return None;
        }
        let own = part_of(size, lane % lanes, lanes);
        origin[dimension] = own.start;
        part[dimension] = own.len();
    }
    Some(Param {
        name,
        shape: part,
        whole: shape,
        origin,
        split,
        lane,
        offset: 0,
        initial,
        decay,
        tied,
        parts: if split == Split::Copied { 1 } else { lanes },
        first_block: 0,
        experts,
        balance_step: None,
    })
}
