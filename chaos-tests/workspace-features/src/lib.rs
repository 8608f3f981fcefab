//! An empty crate that depends on the whole workspace.
//!
//! Cargo resolves features over the selected packages only, so `cargo test -p engine` would
//! rebuild dozens of dependencies. Selecting this package too gives them the features of a
//! `--workspace` build. It has no test or binary, so `--tests` and `--bins` compile nothing for it.
