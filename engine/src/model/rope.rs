//! Rotary position embedding (RoFormer, arXiv 2104.09864): two elements of a head are one
//! complex number, turned by `position · theta^(-2i/head_dim)`.

use std::cell::RefCell;

use layouts::model::{Attention, LongRope, Yarn};
use tch::{Device, Kind, Tensor};

use super::{Error, Group, Shape, batch::upload, registry::RopeScaling};
use crate::{
    device::{cuda, fused},
    ffi::link,
};

/// How queries and keys are turned.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rotary {
    /// Width of a head.
    pub head_dim: usize,
    /// Base of the frequencies.
    pub theta: f64,
    /// Llama 3.1's stretching of long wavelengths.
    pub scaling: Option<RopeScaling>,
    /// Which elements belong together.
    pub pairs: Pairs,
}

/// Which two elements of a head are one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pairs {
    /// `2i` and `2i + 1`.
    Neighbours,
    /// `i` and `i + head_dim / 2`.
    Halves,
}

/// The rotations of every position of a context, made when they are first needed.
#[derive(Debug)]
pub(crate) struct Rotations {
    context: usize,
    /// Angles are computed in f32 as PyTorch does, in f64 for references.
    kind: Kind,
    device: Device,
    yarn: Option<Yarn>,
    long_rope: Option<LongRope>,
    /// Complex, `[context, head_dim / 2]` each, and its elements as those of a head lie.
    tables: RefCell<Vec<(Rotary, [Tensor; 2])>>,
}

impl Rotary {
    /// That of a shape.
    #[must_use]
    pub fn of(shape: &Shape, pairs: Pairs) -> Self {
        let theta = shape.rope_theta.unwrap_or(10_000.0);
        Self { head_dim: shape.head_dim(), theta, scaling: shape.rope_scaling, pairs }
    }

    fn table(
        &self,
        positions: usize,
        Rotations { yarn, long_rope, kind, device, .. }: &Rotations,
    ) -> Result<Tensor, Error> {
        let (kind, device) = (*kind, *device);
        let head_dim = self.head_dim as i64;
        let exponents =
            Tensor::f_arange_start_step(0, head_dim, 2, (kind, device))?.f_div_scalar(head_dim)?;
        let frequencies = Tensor::f_pow_scalar(self.theta, &exponents)?.f_reciprocal()?;
        let (frequencies, magnitude) = match (yarn, long_rope, &self.scaling) {
            (Some(yarn), ..) => (self.interpolate(&frequencies, yarn)?, yarn.attention_factor),
            (_, Some(long), _) => {
                let factors = Tensor::f_from_slice(&long.factors)?.f_to_kind(kind)?;
                (frequencies.f_div(&upload(&factors, device)?)?, long.attention_factor)
            }
            (.., Some(scaling)) => (stretch(&frequencies, scaling)?, 1.0),
            _ => (frequencies, 1.0),
        };
        let angles = Tensor::f_arange(positions as i64, (kind, device))?.f_outer(&frequencies)?;
        let magnitude = angles.f_full_like(magnitude)?;
        Ok(Tensor::f_polar(&magnitude, &angles)?)
    }

    /// YaRN's ramp from the frequencies that are kept to those that are stretched.
    fn interpolate(&self, frequencies: &Tensor, yarn: &Yarn) -> Result<Tensor, Error> {
        let size = self.head_dim as f64;
        let index = |rotations: f64| {
            size / 2.0
                * (yarn.original_context as f64 / (rotations * std::f64::consts::TAU))
                    .log(self.theta)
        };
        let (mut low, mut high) = (index(yarn.beta_fast), index(yarn.beta_slow));
        if yarn.truncate {
            (low, high) = (low.floor(), high.ceil());
        }
        let (low, high) = (low.max(0.0), high.min(size - 1.0));
        let width = if high == low { 1e-3 } else { high - low };
        let indexes =
            Tensor::f_arange(frequencies.size()[0], (frequencies.kind(), frequencies.device()))?;
        let ramp = indexes.f_sub_scalar(low)?.f_div_scalar(width)?.f_clamp(0.0, 1.0)?;
        Ok(frequencies.f_lerp_tensor(&frequencies.f_div_scalar(yarn.factor)?, &ramp)?)
    }
}

impl Rotations {
    pub(crate) fn new(context: usize, compute: Kind, device: Device) -> Self {
        let kind = if compute == Kind::Double { Kind::Double } else { Kind::Float };
        Self { context, kind, device, yarn: None, long_rope: None, tables: RefCell::default() }
    }

    /// The same positions, with the YaRN or LongRoPE of `attention`.
    pub(crate) fn stretched(&self, attention: &Attention) -> Self {
        let (yarn, long_rope) = (attention.yarn, attention.long_rope.clone());
        Self { yarn, long_rope, ..Self::new(self.context, self.kind, self.device) }
    }

    /// Number of positions.
    pub(crate) fn context(&self) -> usize {
        self.context
    }

    /// Turns `[batch, time, heads, head_dim]` by `positions` `[batch, time]`; without any,
    /// a sequence from its first position on, or this rank's part of one that a group shares.
    pub(crate) fn turn(
        &self,
        x: &Tensor,
        rotary: &Rotary,
        positions: Option<&Tensor>,
        group: &Group,
    ) -> Result<Tensor, Error> {
        let size = x.size();
        let (batch, time, heads, half) = (size[0], size[1], size[2], size[3] / 2);
        let rows = |table: &Tensor| match positions {
            None => group.own_chunks(&table.f_narrow(0, 0, time * group.size() as i64)?, 0),
            Some(positions) => Ok(table.f_index_select(0, &positions.f_flatten(0, 1)?)?),
        };
        let [table, angles] = self.table(rotary)?;
        if let Some(kernels) = cuda::fused(x, fused::suits)? {
            let (angles, halves) = (rows(&angles)?.f_flatten(1, 2)?, rotary.pairs == Pairs::Halves);
            let out = kernels.rope(x, &angles, halves, 1.0)?;
            link(&out, &[x], move |gradient| {
                Ok(vec![kernels.rope(gradient, &angles, halves, -1.0)?])
            })?;
            return Ok(out);
        }
        let rotations = rows(&table)?.f_view([-1, time, 1, half])?;
        let x_exact = x.f_to_kind(self.kind)?;
        let pairs = match rotary.pairs {
            Pairs::Neighbours => x_exact.f_reshape([batch, time, heads, half, 2])?,
            Pairs::Halves => {
                let halves = x_exact.f_reshape([batch, time, heads, 2, half])?;
                halves.f_transpose(3, 4)?.f_contiguous()?
            }
        };
        let turned = pairs.f_view_as_complex()?.f_mul(&rotations)?.f_view_as_real()?;
        let turned = match rotary.pairs {
            Pairs::Neighbours => turned,
            Pairs::Halves => turned.f_transpose(3, 4)?,
        };
        Ok(turned.f_reshape(&size)?.f_to_kind(x.kind())?)
    }

    /// What [`Self::turn`] multiplies a sequence of its own with, for kernels that do so:
    /// `[context, head_dim]`.
    pub(crate) fn angles(&self, rotary: &Rotary) -> Result<(Pairs, Tensor), Error> {
        let [_, angles] = self.table(rotary)?;
        Ok((rotary.pairs, angles))
    }

    fn table(&self, rotary: &Rotary) -> Result<[Tensor; 2], Error> {
        let mut tables = self.tables.borrow_mut();
        let shared = |tables: &[Tensor; 2]| tables.each_ref().map(Tensor::shallow_clone);
        if let Some((_, known)) = tables.iter().find(|(known, _)| known == rotary) {
            return Ok(shared(known));
        }
        let table = rotary.table(self.context, self)?;
        let angles = match rotary.pairs {
            Pairs::Neighbours => table.f_view_as_real()?,
            Pairs::Halves => table.f_view_as_real()?.f_transpose(1, 2)?.f_contiguous()?,
        };
        let both = [table, angles];
        tables.push((*rotary, shared(&both)));
        Ok(both)
    }
}

/// Stretches the long wavelengths, as torchtitan does.
fn stretch(frequencies: &Tensor, scaling: &RopeScaling) -> Result<Tensor, Error> {
    let (low, high) = (scaling.low_freq_factor, scaling.high_freq_factor);
    let context = scaling.original_context as f64;
    let turns = frequencies.f_reciprocal()?.f_mul_scalar(std::f64::consts::TAU)?;
    let turns = turns.f_reciprocal()?.f_mul_scalar(context)?;
    let stretched = frequencies.f_div_scalar(scaling.factor)?;
    let smooth = turns.f_sub_scalar(low)?.f_div_scalar(high - low)?;
    let smooth = smooth.f_clamp(0.0, 1.0)?;
    let kept = smooth.f_mul(frequencies)?;
    let rest = smooth.f_neg()?.f_add_scalar(1.0)?.f_mul(&stretched)?;
    Ok(kept.f_add(&rest)?)
}

/// The base of a layer's RoPE, if it has one of its own.
pub(crate) fn local_theta(attention: &Attention, layer: usize) -> Option<f64> {
    let (theta, layers) = attention.local_rope.as_ref()?;
    layers.contains(&layer).then_some(*theta)
}
