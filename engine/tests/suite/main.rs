//! The engine as its callers use it: one binary, because linking is slow.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod checkpoint;
mod degrees;
mod device;
mod extensions;
mod loopback;
mod matrix;
mod models;
mod padding;
mod parity;
mod recipe;
mod resilience;
mod rounds;
mod step;
mod sums;
mod support;
mod sync;
mod trajectory;
