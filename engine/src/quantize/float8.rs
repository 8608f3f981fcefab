//! Linear layers in float8 (arXiv 2209.05433), scaled dynamically as torchao does.
//!
//! A scale covers all tensor-parallel shards of its operand, and nothing of other micro-batches.
//! `cuda::fused(x, suits)` returns our fused kernels if `x` is on a GPU that uses them, and
//! `suits(x)` holds.

use std::{mem::take, sync::Arc};

use layouts::model::{Float8Recipe, Split};
use parking_lot::Mutex;
use tch::{Kind, Tensor};
use transport::collective::Reduce;

use crate::{
    device::{cuda, fused::Kernels},
    ffi::link,
    model::{Error, Group},
};

pub(crate) const E4M3: Kind = Kind::Float8e4m3fn;
const E5M2: Kind = Kind::Float8e5m2;
/// Whether a matmul uses the kernel's less precise fast accumulation.
const FAST: bool = true;
const PRECISE: bool = false;

#[derive(Debug)]
pub(crate) struct Linear {
    pub(crate) recipe: Float8Recipe,
    pub(crate) emulate: bool,
    /// How ranks divide the weight: by `Rows` (outputs) or by `Columns` (inputs).
    pub(crate) split: Split,
    pub(crate) group: Group,
    /// The weight's values and their scale, if it was all-gathered in float8.
    pub(crate) gathered: Option<[Tensor; 2]>,
    pub(crate) peaks: Option<Peaks>,
}

/// A small matrix in which a fused kernel records the largest magnitude, for tensorwise scales.
#[derive(Debug)]
pub(crate) enum Peaks {
    Input(Tensor),
    Gradient(Tensor),
}

/// Caches the float8 casts of an input and of its transpose, for layers that share the input.
pub(crate) type Casts = [Cast; 2];

#[derive(Clone, Default)]
pub(crate) struct Cast(Arc<Mutex<Option<Operand>>>);

impl Cast {
    fn get_or(&self, cast: impl FnOnce() -> Result<Operand, Error>) -> Result<Operand, Error> {
        let mut cached = self.0.lock();
        let Operand { values, scale } = cached.take().map_or_else(cast, Ok)?;
        let another_layer_needs_it = Arc::strong_count(&self.0) > 1;
        if another_layer_needs_it {
            *cached = Some(Operand { values: values.shallow_clone(), scale: scale.clone() });
        }
        Ok(Operand { values, scale })
    }
}

/// A float8 matrix whose last dimension the matmul contracts, and the scale applied to it.
struct Operand {
    values: Tensor,
    scale: Scale,
}

/// One factor, `[1, 1]`, or one for each row, `[rows, 1]`.
struct Scale {
    factor: Tensor,
    inverse: Tensor,
}

impl Clone for Scale {
    fn clone(&self) -> Self {
        Self { factor: self.factor.shallow_clone(), inverse: self.inverse.shallow_clone() }
    }
}

/// What one scale covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Tensor,
    /// A row that continues on the other tensor-parallel ranks.
    ShardedRow,
    Row,
}

impl Linear {
    /// `x · weightᵀ`. It is computed outside autograd, and [`link`] attaches the backward pass.
    pub(crate) fn apply(
        self,
        x: &Tensor,
        weight: &Tensor,
        [straight, transposed]: Casts,
    ) -> Result<Tensor, Error> {
        let (input, matrix) = (x.f_detach()?, weight.f_detach()?);
        let extent = self.extent(self.split == Split::Columns);
        let rows = input.f_flatten(0, -2)?;
        let peaks = if let Some(Peaks::Input(peaks)) = &self.peaks { peaks } else { &rows };
        let operands = [
            straight.get_or(|| cast(&rows, E4M3, self.scale(peaks, E4M3, extent)?))?,
            match &self.gathered {
                Some([values, scale]) => {
                    let factor = scale.f_reshape([1, 1])?;
                    let scale = Scale { inverse: factor.f_reciprocal()?, factor };
                    Operand { values: values.shallow_clone(), scale }
                }
                None => cast(&matrix, E4M3, self.scale(&matrix, E4M3, extent)?)?,
            },
        ];
        let out = self.matmul(&operands, x.kind(), FAST)?;
        let out = out.f_unflatten(0, &x.size()[..x.dim() - 1])?.f_detach()?;
        // A whole tensor's scale is that of its transpose too.
        let scales = (extent == Extent::Tensor).then(|| operands.map(|operand| operand.scale));
        let transposed = Mutex::new(transposed);
        link(&out, &[x, weight], move |gradient| {
            // This closure outlives its call, and the last layer to use the cast must free it.
            let transposed = take(&mut *transposed.lock());
            self.backward(gradient, &input, &matrix, scales.clone(), &transposed)
        })?;
        Ok(out)
    }

    /// Returns the gradients of `x` and `weight`. `scales` are theirs from forward, if tensorwise.
    fn backward(
        &self,
        gradient: &Tensor,
        x: &Tensor,
        weight: &Tensor,
        scales: Option<[Scale; 2]>,
        transposed_input: &Cast,
    ) -> Result<Vec<Tensor>, Error> {
        let (gradient, input) = (gradient.f_flatten(0, -2)?, x.f_flatten(0, -2)?);
        let weight = weight.f_tr()?;
        let extent = self.extent(self.split == Split::Rows);
        let kind = if self.recipe == Float8Recipe::Tensorwise { E5M2 } else { E4M3 };
        let peaks = if let Some(Peaks::Gradient(peaks)) = &self.peaks { peaks } else { &gradient };
        let scale = self.scale(peaks, kind, extent)?;
        let input_gradient = |gradient, weight_scale| -> Result<Tensor, Error> {
            let operands = [gradient, self.cast_transposed_weight(&weight, weight_scale)?];
            Ok(self.matmul(&operands, x.kind(), PRECISE)?.f_reshape(x.size())?)
        };
        if self.recipe == Float8Recipe::RowwiseWithGwHp {
            // This recipe computes the weight's gradient in high precision.
            let weight_scale = self.scale(&weight, E4M3, Extent::Tensor)?;
            let d_input = input_gradient(cast(&gradient, kind, scale)?, weight_scale)?;
            return Ok(vec![d_input, gradient.f_tr()?.f_mm(&input)?]);
        }
        // Tensorwise scales also hold for the transposes. Rowwise ones must be computed anew.
        let (input_scale, weight_scale, transposed_scale) = match scales {
            Some([input_scale, weight_scale]) => (Some(input_scale), weight_scale, scale.clone()),
            None => (
                None,
                self.scale(&weight, E4M3, extent)?,
                self.scale(&gradient.f_tr()?, kind, Extent::Row)?,
            ),
        };
        let [straight, transposed] = cast_both(&gradient, kind, [scale, transposed_scale])?;
        let d_input = input_gradient(straight, weight_scale)?;
        let cast_input = transposed_input.get_or(|| {
            let input = input.f_tr()?;
            let scale = input_scale.map_or_else(|| self.scale(&input, E4M3, Extent::Row), Ok)?;
            cast(&input, E4M3, scale)
        })?;
        Ok(vec![d_input, self.matmul(&[transposed, cast_input], x.kind(), PRECISE)?])
    }

    fn extent(&self, contracts_sharded_dim: bool) -> Extent {
        match (self.recipe, contracts_sharded_dim) {
            (Float8Recipe::Tensorwise, _) => Extent::Tensor,
            (_, true) => Extent::ShardedRow,
            (_, false) => Extent::Row,
        }
    }

    fn cast_transposed_weight(&self, weight: &Tensor, scale: Scale) -> Result<Operand, Error> {
        let Some([values, _]) = &self.gathered else { return cast(weight, E4M3, scale) };
        // The strides match those of `cast`, so gathering in float8 changes no result (TRAJ-1).
        let values = match cuda::fused(weight, Kernels::casts)? {
            Some(kernels) => kernels.transpose(values)?,
            None => values.f_tr()?,
        };
        Ok(Operand { values, scale })
    }

    fn scale(&self, matrix: &Tensor, kind: Kind, extent: Extent) -> Result<Scale, Error> {
        let kernels = cuda::fused(matrix, Kernels::casts)?;
        let dims: &[i64] = if extent == Extent::Tensor { &[0, 1] } else { &[1] };
        let mut amax = match &kernels {
            Some(kernels) => kernels.amax(matrix, extent != Extent::Tensor)?,
            None => matrix.f_abs()?.f_amax(dims, true)?.f_to_kind(Kind::Float)?,
        };
        if extent != Extent::Row && self.group.size() > 1 {
            amax = self.group.reduce(Reduce::Max, &amax)?;
        }
        let power_of_two = self.recipe != Float8Recipe::Tensorwise;
        if let Some(kernels) = kernels {
            let [factor, inverse] = kernels.scales(&amax, largest(kind) as f32, power_of_two)?;
            return Ok(Scale { factor, inverse });
        }
        let mut factor = scale(&amax, kind)?;
        if power_of_two {
            factor = self::power_of_two(&factor)?;
        }
        Ok(Scale { inverse: factor.f_reciprocal()?, factor })
    }

    /// `a · bᵀ` in dtype `kind`.
    fn matmul(&self, [a, b]: &[Operand; 2], kind: Kind, fast: bool) -> Result<Tensor, Error> {
        if self.emulate {
            let [a, b] = [a, b].map(|of| of.values.f_to_kind(Kind::Float)?.f_div(&of.scale.factor));
            return Ok(a?.f_mm(&b?.f_tr()?)?.f_to_kind(kind)?);
        }
        let (left, right) = (a.values.f_contiguous()?, b.values.f_contiguous()?.f_tr()?);
        let (rows, columns) = (&a.scale.inverse, &b.scale.inverse.f_reshape([1, -1])?);
        let scaled = |a, b, kind: Kind| {
            left.f_internal_scaled_mm(&right, a, b, None::<&Tensor>, None, kind, fast)
        };
        // Only GPUs have a rowwise kernel, and it writes bfloat16. Without `fast`, the one of CUTLASS
        // is slow. That of cuBLASLt 12.9 may not be, but would round a job's sums differently.
        let has_kernel = fast && kind == Kind::BFloat16 && left.device().is_cuda();
        if self.recipe == Float8Recipe::Tensorwise || has_kernel {
            return Ok(scaled(rows, columns, kind)?);
        }
        let one = Tensor::f_ones([1, 1], (Kind::Float, left.device()))?;
        let mut product = scaled(&one, &one, Kind::Float)?;
        // The fused kernel handles 8 elements of a row at a time.
        let suits = |x: &Tensor| kind == Kind::BFloat16 && x.numel() > 0 && x.size()[1] % 8 == 0;
        Ok(match cuda::fused(&product, suits)? {
            Some(kernels) => kernels.rescale(&product, rows, columns)?,
            None => product.f_mul_(rows)?.f_mul_(columns)?.f_to_kind(kind)?,
        })
    }
}

fn cast(matrix: &Tensor, kind: Kind, scale: Scale) -> Result<Operand, Error> {
    let values = match cuda::fused(matrix, Kernels::casts)? {
        Some(kernels) => kernels.cast(matrix, kind, &scale.factor)?,
        None => quantize(matrix, &scale.factor, kind)?,
    };
    Ok(Operand { values, scale })
}

/// [`cast`] of a matrix and of its transpose.
fn cast_both(
    matrix: &Tensor,
    kind: Kind,
    [first, second]: [Scale; 2],
) -> Result<[Operand; 2], Error> {
    let Some(kernels) = cuda::fused(matrix, Kernels::casts)? else {
        return Ok([cast(matrix, kind, first)?, cast(&matrix.f_tr()?, kind, second)?]);
    };
    let [straight, transposed] =
        kernels.cast_both(matrix, kind, [&first.factor, &second.factor])?;
    Ok([Operand { values: straight, scale: first }, Operand { values: transposed, scale: second }])
}

/// The factor that takes `amax` to the largest value of `kind`.
pub(crate) fn scale(amax: &Tensor, kind: Kind) -> Result<Tensor, Error> {
    let amax = amax.f_to_kind(Kind::Double)?.f_clamp_min(1e-12)?;
    Ok(amax.f_reciprocal()?.f_mul_scalar(largest(kind))?.f_to_kind(Kind::Float)?)
}

/// Rounds a scale down to a power of two.
pub(crate) fn power_of_two(scale: &Tensor) -> Result<Tensor, Error> {
    Ok(scale.f_log2()?.f_floor()?.f_exp2()?)
}

/// Scales and saturates: a plain cast turns what is too large into NaN.
pub(crate) fn quantize(values: &Tensor, scale: &Tensor, kind: Kind) -> Result<Tensor, Error> {
    let mut scaled = values.f_to_kind(Kind::Float)?.f_mul(scale)?;
    Ok(scaled.f_clamp_(-largest(kind), largest(kind))?.f_to_kind(kind)?)
}

pub(crate) fn largest(kind: Kind) -> f64 {
    if kind == E5M2 { 57_344.0 } else { 448.0 }
}
