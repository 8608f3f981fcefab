//! Models as chains of units: an embedding, blocks and a head.
//!
//! An architecture is a [`Model`]: it declares the parameters of its units, and computes the
//! forward pass of one with what a [`Unit`] gives it. Everything else follows from that: a
//! [`Chain`] gives each unit an autograd graph of its own, so that collectives, pipeline
//! stages and recomputation can stand between them, and abort is polled there. With
//! [`Peers`] several ranks compute a unit together. The built-in blocks are here;
//! [`registry::register`] takes others.
//!
//! There is one backward implementation for every placement (TRAJ-1): libtorch never
//! accumulates into `.grad`; the caller receives each gradient once.

pub(crate) mod batch;
pub(crate) mod fused;
mod gpt2;
mod latent;
mod linear;
mod llama3;
mod lora;
pub(crate) mod loss;
pub(crate) mod matmul;
mod moe;
mod norms;
pub mod registry;
pub(crate) mod rope;
mod tokens;
pub(crate) mod unit;
pub(crate) mod weights;
pub(crate) mod windowed;

use std::fmt::Debug;

use tch::Tensor;

pub use self::{
    batch::{Boundary, MicroBatch},
    loss::IGNORED,
    registry::{Family, Shape},
    rope::{Pairs, Rotary},
    unit::Unit,
};
pub use crate::{
    autograd::{
        chain::Chain,
        pass::{Part, Pass},
    },
    parallel::tensor::{Group, Peers},
};
pub use layouts::{
    model::{Declaration, Facts, Initial, Outline, Split},
    recompute::Recompute,
};

/// An architecture.
///
/// What flows between units is `[batch, time, dim]` in the type that is computed in. With
/// tensor parallelism a rank has its part of the tokens there, and within a unit its part of
/// the matrices: [`Unit::gather`] and [`Unit::join`] are the way from one to the other, and
/// do nothing on one rank.
pub trait Model: Debug + Send {
    /// What it declares. Every parameter takes part in the forward pass of its unit.
    fn outline(&self) -> Outline;

    /// Token ids `[batch, time]` to what the first block takes.
    ///
    /// # Errors
    /// What libtorch or a collective refuses; so for the others.
    fn embed(&self, unit: &Unit, ids: &Tensor) -> Result<Tensor, Error>;

    /// What one block makes of the output of the one before.
    ///
    /// # Errors
    /// As [`Self::embed`].
    fn block(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error>;

    /// The output of the last block to logits `[batch, time, vocab_size]`; with tensor
    /// parallelism those of this rank's part of the vocabulary, for all tokens.
    ///
    /// # Errors
    /// As [`Self::embed`].
    fn head(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error>;
}

/// What stops a forward or backward pass.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The caller's abort poll said so; nothing of this pass counts.
    #[error("aborted at a block boundary")]
    Aborted,
    /// The shape is none.
    #[error(transparent)]
    Shape(#[from] registry::Error),
    /// Not as many tensors as parameters.
    #[error("the model declares {declared} parameters, {given} tensors were given")]
    Count {
        /// Number of parameters of the model.
        declared: usize,
        /// Number of tensors.
        given: usize,
    },
    /// A tensor of another shape than its parameter.
    #[error("parameter {name} has shape {declared:?}, the tensor given for it {given:?}")]
    ShapeMismatch {
        /// The parameter.
        name: String,
        /// Its dimensions.
        declared: Vec<usize>,
        /// The tensor's dimensions.
        given: Vec<usize>,
    },
    /// A unit asks for what its outline does not have.
    #[error("unit {unit} of the model declares no parameter {name}")]
    Undeclared {
        /// Which unit.
        unit: usize,
        /// The name that it asked for.
        name: String,
    },
    /// Longer than what the model was made for.
    #[error("a sequence of {given} tokens exceeds the context of {context}")]
    Context {
        /// Positions that the model was made for.
        context: usize,
        /// Tokens in the sequence.
        given: usize,
    },
    /// A token that the vocabulary does not have.
    #[error("token id {id} is outside the vocabulary of {vocab_size}")]
    Token {
        /// The offending id.
        id: i64,
        /// `model.vocab_size`.
        vocab_size: usize,
    },
    /// A unit ran out of turn.
    #[error("unit {unit} of the model runs {what}")]
    Order {
        /// Which unit.
        unit: usize,
        /// What is wrong.
        what: &'static str,
    },
    /// A collective between ranks that compute a unit together.
    #[error(transparent)]
    Collective(#[from] transport::collective::Error),
    /// libtorch refused; the first line of what it said.
    #[error("libtorch: {0}")]
    Torch(String),
}

/// What tch puts before the text of an exception.
const TCH_PREFIX: &str = "Internal torch error: ";

impl Error {
    pub(crate) fn order(unit: usize, what: &'static str) -> Self {
        Self::Order { unit, what }
    }

    pub(crate) fn torch(message: &str) -> Self {
        // A C++ stack trace follows the cause. If NVRTC fails, the kernel's source precedes it.
        let text = message.strip_prefix(TCH_PREFIX).unwrap_or(message);
        let mut lines = text.lines().filter(|line| !line.trim().is_empty());
        let compiler = lines.clone().find(|line| line.starts_with("nvrtc: error"));
        let cause = compiler.or(lines.next()).unwrap_or_default();
        Self::Torch(format!("{}{cause}", &message[..message.len() - text.len()]))
    }
}

impl From<tch::TchError> for Error {
    fn from(error: tch::TchError) -> Self {
        Self::torch(&error.to_string())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests;
