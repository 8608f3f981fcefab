//! Linear layers in float8 (arXiv 2209.05433), scaled dynamically as torchao does.
//!
//! A scale covers all tensor-parallel shards of its operand, and nothing of other micro-batches.

use job::model::{Float8Recipe, Split};
use tch::{Kind, Tensor};
use transport::collective::Reduce;

use crate::{
    ffi::link,
    model::{Error, Group},
};

pub(crate) const E4M3: Kind = Kind::Float8e4m3fn;
const E5M2: Kind = Kind::Float8e5m2;

/// One layer's settings.
#[derive(Debug)]
pub(crate) struct Linear {
    pub(crate) recipe: Float8Recipe,
    pub(crate) emulate: bool,
    pub(crate) split: Split,
    pub(crate) group: Group,
    /// If the weight was all-gathered in float8, it holds its values times this scale.
    pub(crate) weight_scale: Option<Tensor>,
}

/// A matrix whose rows are contracted, and the factor that it was multiplied by.
struct Operand {
    values: Tensor,
    scale: Tensor,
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
    /// `x · weightᵀ`.
    pub(crate) fn apply(self, x: &Tensor, weight: &Tensor) -> Result<Tensor, Error> {
        let (input, matrix) = (x.f_detach()?, weight.f_detach()?);
        let extent = self.extent(self.split == Split::Columns);
        let operands = [
            self.cast(&input.f_flatten(0, -2)?, E4M3, extent)?,
            self.cast_weight(&matrix, extent)?,
        ];
        let out = self
            .matmul(&operands, x.kind(), true)?
            .f_unflatten(0, &x.size()[..x.dim() - 1])?
            .f_detach()?;
        link(&out, &[x, weight], move |gradient| self.backward(gradient, &input, &matrix))?;
        Ok(out)
    }

    fn backward(
        &self,
        gradient: &Tensor,
        x: &Tensor,
        weight: &Tensor,
    ) -> Result<Vec<Tensor>, Error> {
        let (gradient, input) = (gradient.f_flatten(0, -2)?, x.f_flatten(0, -2)?);
        let kind = if self.recipe == Float8Recipe::Tensorwise { E5M2 } else { E4M3 };
        let is_precise = self.recipe == Float8Recipe::RowwiseWithGwHp;
        let extent = self.extent(self.split == Split::Rows);
        let weight =
            self.cast_weight(&weight.f_tr()?, if is_precise { Extent::Tensor } else { extent })?;
        let of_input =
            self.matmul(&[self.cast(&gradient, kind, extent)?, weight], x.kind(), false)?;
        let (gradient, extent) = (gradient.f_tr()?, self.extent(false));
        let of_weight = if is_precise {
            gradient.f_mm(&input)?
        } else {
            let operands =
                [self.cast(&gradient, kind, extent)?, self.cast(&input.f_tr()?, E4M3, extent)?];
            self.matmul(&operands, x.kind(), false)?
        };
        Ok(vec![of_input.f_reshape(x.size())?, of_weight])
    }

    fn extent(&self, is_sharded: bool) -> Extent {
        match (self.recipe, is_sharded) {
            (Float8Recipe::Tensorwise, _) => Extent::Tensor,
            (_, true) => Extent::ShardedRow,
            (_, false) => Extent::Row,
        }
    }

    fn cast_weight(&self, weight: &Tensor, extent: Extent) -> Result<Operand, Error> {
        let Some(scale) = &self.weight_scale else { return self.cast(weight, E4M3, extent) };
        Ok(Operand { values: weight.f_to_kind(E4M3)?, scale: scale.f_reshape([1, 1])? })
    }

    fn cast(&self, matrix: &Tensor, kind: Kind, extent: Extent) -> Result<Operand, Error> {
        let dims: &[i64] = if extent == Extent::Tensor { &[0, 1] } else { &[1] };
        let mut amax = matrix.f_abs()?.f_amax(dims, true)?.f_to_kind(Kind::Float)?;
        if extent != Extent::Row && self.group.size() > 1 {
            amax = self.group.reduce(Reduce::Max, &amax)?;
        }
        let mut scale = scale(&amax, kind)?;
        if self.recipe != Float8Recipe::Tensorwise {
            scale = scale.f_log2()?.f_floor()?.f_exp2()?;
        }
        Ok(Operand { values: quantize(matrix, &scale, kind)?, scale })
    }

    /// `a · bᵀ`.
    fn matmul(&self, [a, b]: &[Operand; 2], kind: Kind, fast: bool) -> Result<Tensor, Error> {
        if self.emulate {
            let [a, b] = [a, b].map(|of| of.values.f_to_kind(Kind::Float)?.f_div(&of.scale));
            return Ok(a?.f_mm(&b?.f_tr()?)?.f_to_kind(kind)?);
        }
        let (left, right) = (a.values.f_contiguous()?, b.values.f_contiguous()?.f_tr()?);
        let (rows, columns) =
            (a.scale.f_reciprocal()?, b.scale.f_reciprocal()?.f_reshape([1, -1])?);
        let scaled = |a, b, kind: Kind| {
            left.f_internal_scaled_mm(&right, a, b, None::<&Tensor>, None, kind, fast)
        };
        // Only GPUs have a rowwise kernel. It writes bfloat16, and is slow without fast accumulation.
        let has_kernel = fast && kind == Kind::BFloat16 && left.device().is_cuda();
        if self.recipe == Float8Recipe::Tensorwise || has_kernel {
            return Ok(scaled(&rows, &columns, kind)?);
        }
        let one = Tensor::f_ones([1, 1], (Kind::Float, left.device()))?;
        Ok(scaled(&one, &one, Kind::Float)?.f_mul_(&rows)?.f_mul_(&columns)?.f_to_kind(kind)?)
    }
}

/// The factor that takes `amax` to the largest value of `kind`.
pub(crate) fn scale(amax: &Tensor, kind: Kind) -> Result<Tensor, Error> {
    let amax = amax.f_to_kind(Kind::Double)?.f_clamp_min(1e-12)?;
    Ok(amax.f_reciprocal()?.f_mul_scalar(largest(kind))?.f_to_kind(Kind::Float)?)
}

/// Scales and saturates: a plain cast turns what is too large into NaN.
pub(crate) fn quantize(values: &Tensor, scale: &Tensor, kind: Kind) -> Result<Tensor, Error> {
    let mut scaled = values.f_to_kind(Kind::Float)?.f_mul(scale)?;
    Ok(scaled.f_clamp_(-largest(kind), largest(kind))?.f_to_kind(kind)?)
}

fn largest(kind: Kind) -> f64 {
    if kind == E5M2 { 57_344.0 } else { 448.0 }
}
