//! The element-wise optimizers of the engine and of `fit(shard=True)`.
//!
//! A new one is a variant of [`ElementWise`] and a row of [`TABLE`], with a kernel that gives the
//! same bits on CPUs and GPUs (TRAJ-1).

use dcp::Value;

use crate::{
    Buffer, Error, Result,
    optimizer::{
        adamw::{AdamW, Update},
        sgd::Sgd,
    },
};

/// Adam's state tensors.
pub const MOMENTS: &[&str] = &["exp_avg", "exp_avg_sq"];

/// All optimizers. AdamW is Adam with `decoupled` weight decay.
pub const TABLE: &[Row] = &[
    Row { name: "AdamW", state: MOMENTS, build: Some(|of| ElementWise::adam(of, true)) },
    Row { name: "Adam", state: MOMENTS, build: Some(|of| ElementWise::adam(of, false)) },
    Row { name: "Muon", state: &["momentum_buffer"], build: None },
    Row {
        name: "SGD",
        state: &["momentum_buffer"],
        build: Some(|of| {
            ElementWise::Sgd(Sgd { momentum: of.momentum, weight_decay: of.weight_decay })
        }),
    },
];

/// One kind of optimizer.
#[derive(Debug)]
pub struct Row {
    /// Its class in `torch.optim`.
    pub name: &'static str,
    /// PyTorch's names for its state tensors. They have their parameter's shape and start at zero.
    pub state: &'static [&'static str],
    /// The constructor. `None` for an optimizer that needs whole matrices.
    pub build: Option<fn(&Hyperparameters) -> ElementWise>,
}

/// The settings of a parameter group, except the learning rate. Each optimizer uses some of them.
#[derive(Clone, Copy, Debug)]
pub struct Hyperparameters {
    /// Decay rates of the moments.
    pub betas: (f64, f64),
    /// Added to the denominator.
    pub eps: f64,
    /// Weight decay.
    pub weight_decay: f64,
    /// SGD's momentum factor.
    pub momentum: f64,
}

/// An optimizer with its settings.
#[derive(Clone, Copy, Debug)]
pub enum ElementWise {
    /// AdamW or Adam.
    Adam(AdamW),
    /// Stochastic gradient descent.
    Sgd(Sgd),
}

/// Finds an optimizer by name, ignoring case.
pub fn find(name: &str) -> Option<&'static Row> {
    TABLE.iter().find(|row| row.name.eq_ignore_ascii_case(name))
}

impl ElementWise {
    /// AdamW if the weight decay is `decoupled`, and otherwise Adam.
    pub fn adam(of: &Hyperparameters, decoupled: bool) -> Self {
        let Hyperparameters { betas: (beta1, beta2), eps, weight_decay, .. } = *of;
        Self::Adam(AdamW { beta1, beta2, eps, weight_decay, decoupled })
    }

    /// Its entries in PyTorch's `param_groups`, without learning rates.
    pub fn options(&self) -> Vec<(&'static str, Value)> {
        match self {
            Self::Adam(adam) => vec![
                ("betas", Value::Tuple([adam.beta1, adam.beta2].map(Value::Float).into())),
                ("eps", Value::Float(adam.eps)),
                ("weight_decay", Value::Float(adam.weight_decay)),
                ("amsgrad", Value::Bool(false)),
                ("maximize", Value::Bool(false)),
                ("foreach", Value::Bool(false)),
                ("capturable", Value::Bool(false)),
                ("differentiable", Value::Bool(false)),
                ("fused", Value::Bool(true)),
                ("decoupled_weight_decay", Value::Bool(adam.decoupled)),
            ],
            Self::Sgd(sgd) => vec![
                ("momentum", Value::Float(sgd.momentum)),
                ("dampening", Value::Float(0.0)),
                ("weight_decay", Value::Float(sgd.weight_decay)),
                ("nesterov", Value::Bool(false)),
            ],
        }
    }

    /// Updates `buffers` in place: the weights, then the state tensors, all with the gradient's
    /// length and device. On the host, each thread takes `part_len` elements.
    pub fn apply<B: Buffer>(
        &self,
        update: Update,
        buffers: &mut [B],
        gradient: &B,
        part_len: usize,
    ) -> Result<()> {
        match (self, B::kernels(gradient.device())?, buffers) {
            (Self::Adam(adam), Some(gpu), [w, m, v, ..]) => {
                gpu.adam(adam, update, [w, m, v, gradient])
            }
            (Self::Adam(adam), None, [w, m, v, ..]) => {
                on_host([w, m, v], gradient, part_len, |[w, m, v], g| {
                    adam.apply(update, w, m, v, g)
                })
            }
            (Self::Sgd(sgd), Some(gpu), [w, m, ..]) => gpu.sgd(sgd, update, [w, m, gradient]),
            (Self::Sgd(sgd), None, [w, m, ..]) => {
                on_host([w, m], gradient, part_len, |[w, m], g| sgd.apply(update, w, m, g))
            }
            (Self::Adam(_) | Self::Sgd(_), ..) => {
                Err(Error::device("internal error: an optimizer state tensor is missing"))
            }
        }
    }
}

fn on_host<B: Buffer, const N: usize>(
    buffers: [&mut B; N],
    gradient: &B,
    part_len: usize,
    apply: impl Fn([&mut [f32]; N], &[f32]) + Sync,
) -> Result<()> {
    let mut chunks = Vec::with_capacity(N);
    for buffer in buffers {
        chunks.push(buffer.view_mut()?.typed::<f32>()?.chunks_mut(part_len));
    }
    let parts = gradient.view()?.typed::<f32>()?.chunks(part_len).map(|gradient| {
        (std::array::from_fn(|at| chunks[at].next().unwrap_or_default()), gradient)
    });
    crate::threads::for_each(parts, |(buffers, gradient)| apply(buffers, gradient));
    Ok(())
}
