//! Constant factors on a model's activations.

use serde::{Deserialize, Serialize};

/// `None` stands for a factor of 1, or for no cap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Scales {
    /// On the embeddings.
    pub embedding: Option<f64>,
    /// On the queries, besides `1 / √head_dim`.
    pub query: Option<f64>,
    /// On what a sublayer adds to the residual stream.
    pub residual: Option<f64>,
    /// On the output logits.
    pub logits: Option<f64>,
    /// Output logits become `cap · tanh(logit / cap)`.
    pub logit_cap: Option<f64>,
}
