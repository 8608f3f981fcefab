//! What a node prints, from its first lines to its last, and writes for TensorBoard.

pub(super) mod closing;
pub(super) mod explosion;
pub(crate) mod join_line;
pub(super) mod opening;
pub(super) mod pace;
pub(super) mod progress;
pub(in crate::command) mod recovery;
pub(super) mod silence;
pub(super) mod tensorboard;
