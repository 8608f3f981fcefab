//! Which linear layers compute in float8, and how. The recipes are torchao's.

use serde::{Deserialize, Serialize};

use crate::model::{Declaration, Outline, Split};

/// In [`Float8::filter_fqns`], leaves out matrices with too few inputs (k) or outputs (n) to gain.
const AUTO_FILTER: &str = "auto_filter_small_kn";

/// torchtitan's `[quantize.linear.float8]`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Float8 {
    /// How operands are scaled.
    pub recipe: Float8Recipe,
    /// Layers whose name contains one of these keep the compute dtype.
    pub filter_fqns: Vec<String>,
    /// With tensorwise scaling, sharded weights are all-gathered in float8. Results do not change.
    pub all_gather: bool,
    /// Multiplies the float8 values in float32, on any device.
    pub emulate: bool,
}

/// How the operands of the three matmuls of a linear layer are scaled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Float8Recipe {
    /// One scale for each tensor. Gradients are e5m2, all else is e4m3.
    #[default]
    Tensorwise,
    /// A power of two for each row or column, and e4m3 throughout.
    Rowwise,
    /// The same, with the weight gradient in the compute dtype.
    RowwiseWithGwHp,
}

impl Float8 {
    /// Whether a parameter of a block or the head computes in float8. It must have its full name.
    #[must_use]
    pub fn converts(&self, param: &Declaration) -> bool {
        let (Some(module), &[n, k]) = (param.linear_module(), &param.shape[..]) else {
            return false;
        };
        let is_small = match self.recipe {
            Float8Recipe::Tensorwise => n <= 1024 && k <= 4096,
            _ => n <= 2048 || k <= 1024 || (n <= 4096 && k <= 2048),
        };
        let filters =
            |filter: &String| module.contains(filter) || (filter == AUTO_FILTER && is_small);
        n.is_multiple_of(16) && k.is_multiple_of(16) && !self.filter_fqns.iter().any(filters)
    }
}

/// Checks that the converted matrices stay multiples of 16 when `tensor` ranks divide them.
/// Skipping the misaligned matrices would make the model depend on the tensor-parallel degree.
pub fn check_float8_shards(float8: &Float8, model: &Outline, tensor: usize) -> Result<(), String> {
    // The first unit is the embedding.
    for param in model.units().skip(1).flatten().filter(|param| float8.converts(param)) {
        let (size, what) = match param.split {
            Split::Copied => continue,
            Split::Rows => (param.shape[0], "rows"),
            Split::Columns => (param.shape[1], "columns"),
        };
        if !size.is_multiple_of(16 * tensor) {
            return Err(format!(
                "float8 needs multiples of 16, but the {size} {what} of {} are split {tensor} \
                 ways: add the layer to quantize.linear.float8.filter_fqns",
                param.name
            ));
        }
    }
    Ok(())
}
