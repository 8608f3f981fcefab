//! Code that uses the whole public API of each release. It is compiled and never run.
//!
//! An error here means that a change breaks programs written against a release: undo the change,
//! and leave these files alone. The comment at the end of each line names the item. `record.py`
//! adds a release, and `exceptions` lists what was broken before this check existed.

#![allow(warnings, clippy::all, reason = "generated code, which also uses deprecated items")]

use std::{
    fmt::Debug,
    panic::{RefUnwindSafe, UnwindSafe},
};

include!("27db1be.rs");
include!("9c79ed2.rs");
include!("2e5bf5e.rs");
include!("987d6b15.rs");
include!("f358a09f.rs");
include!("f820014b.rs");
include!("19da8548.rs");
include!("7d581d30.rs");
include!("0844922c.rs");
