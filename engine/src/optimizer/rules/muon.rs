//! Muon, as `torch.optim.Muon` defines it (torch 2.11): the momentum of a matrix is orthogonalized
//! by a Newton-Schulz iteration in bfloat16.
//!
//! It updates the layers' matrices, each expert's separately. Embeddings, the output head, norms
//! and biases get AdamW. `buffers[0]` is the weights, and `buffers[1]` the momentum.
//!
//! The element-wise parts are single libtorch operations, each rounded on its own. So they have
//! the same bits at every offset, and on CPUs and GPUs (TRAJ-1).

use dcp::Value;
use settings::{schema::AdjustLr, value::Field};
use tch::{Kind, Tensor};

use super::{Buffers, ElementWise, MatrixRule, Optimizer, Settings, Update};
use crate::{device::Flat, model::Error};

/// The coefficients of the quintic Newton-Schulz iteration.
const COEFFICIENTS: [f64; 3] = [3.4445, -4.7750, 2.0315];
/// The least norm that a matrix is divided by.
const EPS: f64 = 1e-7;

#[derive(Debug)]
struct Muon {
    momentum: f64,
    nesterov: bool,
    ns_steps: u32,
    adjust_lr: AdjustLr,
    weight_decay: f64,
    /// The factor on the learning rate for this shape.
    adjustment: f64,
}

pub(super) fn choose(settings: &mut Settings) -> Box<dyn Optimizer> {
    let Settings { param, group, hyperparameters, .. } = *settings;
    let options = settings.config;
    // The biases of stacked experts have two dimensions too.
    let is_layer_weight = param.key().starts_with("layers.") && !param.key().ends_with("bias");
    match param.declared_shape()[..] {
        [.., rows, columns]
            if is_layer_weight && param.whole.len() == 2 && group.is_none_or(|of| of.muon) =>
        {
            settings.lr = options.muon_lr.unwrap_or(settings.lr);
            let adjustment = match options.muon_adjust_lr_fn {
                // With this factor, AdamW's learning rate suits Muon (arXiv 2502.16982).
                AdjustLr::MatchRmsAdamW => 0.2 * (rows.max(columns) as f64).sqrt(),
                AdjustLr::Original => (rows as f64 / columns as f64).max(1.0).sqrt(),
            };
            Box::new(Muon {
                momentum: options.muon_momentum,
                nesterov: options.muon_nesterov,
                ns_steps: options.muon_ns_steps,
                adjust_lr: options.muon_adjust_lr_fn,
                weight_decay: hyperparameters.weight_decay,
                adjustment,
            })
        }
        _ => Box::new(ElementWise::adam(&hyperparameters, /* decoupled */ true)),
    }
}

impl Muon {
    /// Scales, clips and dampens `gradient` in place, then decays `momentum` and adds it.
    fn update_momentum(
        &self,
        update: Update,
        momentum: &mut Tensor,
        gradient: &mut Tensor,
    ) -> Result<(), Error> {
        for factor in [update.scale.into(), update.clip.into(), 1.0 - self.momentum] {
            _ = gradient.f_mul_scalar_(factor)?;
        }
        _ = momentum.f_mul_scalar_(self.momentum)?.f_add_(gradient)?;
        Ok(())
    }
}

impl Optimizer for Muon {
    fn options(&self) -> Vec<(&'static str, Value)> {
        let Self { momentum, nesterov, ns_steps, adjust_lr, .. } = *self;
        vec![
            ("weight_decay", Value::Float(self.weight_decay)),
            ("momentum", Value::Float(momentum)),
            ("nesterov", Value::Bool(nesterov)),
            ("ns_coefficients", Value::Tuple(COEFFICIENTS.map(Value::Float).into())),
            ("eps", Value::Float(EPS)),
            ("ns_steps", Value::Int(ns_steps.into())),
            ("adjust_lr_fn", Value::Str(adjust_lr.text())),
        ]
    }

    fn apply(
        &self,
        update: Update,
        buffers: &mut Buffers,
        mut gradient: Flat,
        direction: Option<Flat>,
    ) -> Result<(), Error> {
        let direction = direction.ok_or_else(|| Error::torch("Muon's direction is missing"))?;
        let [mut weights, mut momentum, mut step] =
            [&buffers[0], &buffers[1], &gradient].map(|flat| flat.tensor().shallow_clone());
        self.update_momentum(update, &mut momentum, &mut step)?;
        // `step` shares the gradient's memory, which is reused for the direction.
        gradient.copy_from(&direction)?;
        _ = step.f_mul_scalar_(-update.lr * self.adjustment)?;
        _ = weights.f_mul_scalar_(1.0 - update.lr * self.weight_decay)?.f_add_(&step)?;
        Ok(())
    }

    fn matrix_rule(&self) -> Option<&dyn MatrixRule> {
        Some(self)
    }
}

impl MatrixRule for Muon {
    fn input(&self, update: Update, buffers: &Buffers, gradient: &Flat) -> Result<Flat, Error> {
        let copy = |flat: &Flat| {
            let mut copy = Flat::empty(flat.len(), Kind::Float, gradient.device())?;
            copy.copy_from(flat).map(|()| copy.tensor().shallow_clone())
        };
        let (mut momentum, mut dampened) = (copy(&buffers[1])?, copy(gradient)?);
        self.update_momentum(update, &mut momentum, &mut dampened)?;
        if self.nesterov {
            _ = momentum.f_mul_scalar_(self.momentum)?.f_add_(&dampened)?;
        }
        Flat::of(&momentum)
    }

    fn direction(&self, matrix: &Tensor) -> Result<Tensor, Error> {
        // The bfloat16 matmuls of CPUs differ by model, and most are slow.
        let kind = if matrix.device().is_cuda() { Kind::BFloat16 } else { Kind::Float };
        let round = |exact: Tensor| exact.f_to_kind(Kind::BFloat16)?.f_to_kind(kind);
        let is_tall = matrix.size()[0] > matrix.size()[1];
        let wide = |x: Tensor| if is_tall { x.f_transpose(1, 2) } else { Ok(x) };
        // A batch of one, because only `baddbmm` takes its two factors through tch.
        let mut x = wide(matrix.f_unsqueeze(0)?.f_to_kind(kind)?)?;
        x = round(x.f_div(&round(x.f_norm()?)?.f_clamp_min(EPS)?)?)?;
        let [a, b, c] = COEFFICIENTS;
        for _ in 0..self.ns_steps {
            let gram = round(x.f_bmm(&x.f_transpose(1, 2)?)?)?;
            let polynomial = round(gram.f_baddbmm(&gram, &gram, b, c)?)?; // b · G + c · G²
            x = round(x.f_baddbmm(&polynomial, &x, a, 1.0)?)?; // a · X + polynomial · X
        }
        Ok(wide(x)?.f_squeeze_dim(0)?)
    }
}
