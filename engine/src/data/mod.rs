//! Which tokens a step trains on, and the proof of it (DATA-1).
//!
//! The order of samples is a function, not a position: [`trajectory::permutation`] gives
//! sample *i* of epoch *e* at random access, [`batch`] turns (step, micro-batch)
//! into token ids, [`datasets::tokens`] reads them from a token file, and
//! [`trajectory::ledger`] writes down what was read where it was read. There is no shuffle buffer:
//! the only state is the number of samples consumed of each dataset.

pub mod batch;
mod open;
mod reader;
pub(crate) mod schedule;

pub use batch::{Batch, Batches, Validation};

#[cfg(test)]
mod tests;
