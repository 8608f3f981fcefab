//! A **test double**, and no more: the part of NCCL's and of the CUDA driver's C
//! interface that `transport::collective` uses, on host memory, between threads and
//! processes of one machine. It makes the code for GPUs run where there is none.
//!
//! It behaves as the real libraries do where that is a trap:
//!
//! - streams run by themselves, and memory that is not written yet holds garbage, so
//!   that a missing order shows in the result;
//! - a call returns before its operation is in the stream, and another call before
//!   that is an error;
//! - the first operation with a peer waits for that peer ([`lazy`]);
//! - a rank that is gone makes the others' streams hang, until they abort;
//! - after a kernel's fault, every call in the context fails;
//! - kernels are interpreted from the PTX text that the driver would compile.
//!
//! `gpu/tests/gpu/real_nccl/conformance.py` makes the same checks of the double and of the real
//! NCCL. The double is stricter on purpose in two ways: a send never completes before its receive,
//! and a GPU runs one group at a time.
//!
//! `NCCL_DOUBLE_FAULT` breaks a process: see [`fault`]. `NCCL_DOUBLE_VERSION` is what
//! it says its version is.
//!
//! It also finds missing stream waits ([`races`]) and counts what a process does ([`counters`]).
//!
//! | Variable | Meaning |
//! |---|---|
//! | `NCCL_DOUBLE_COUNTERS` | a folder in which each process keeps `PID.counters` |
//! | `NCCL_DOUBLE_MEMORY` | bytes of a GPU; 80 GiB by default |
//! | `NCCL_DOUBLE_MEMORY_TAKEN` | bytes of that which other programs use |
//! | `NCCL_DOUBLE_MEMORY_LOST` | bytes that look free but cannot be allocated, as if fragmented |
//! | `NCCL_DOUBLE_REFUSALS` | a folder: a file `PID` with `N BYTES` fails the allocation after the next N, and from then on those beyond BYTES in all |
//! | | and while a file `nccl.PID` has `start N` or `connect N`, NCCL has no memory to create, or to connect peers of, a communicator of more than N ranks |
//! | `NCCL_DOUBLE_SOCKETS` | if set, a peer that is gone is also an error, as it is without NVLink |
//! | `NCCL_DOUBLE_DRY` | if set, nothing is stored or computed, and downloads give zeros |
//! | `NCCL_DOUBLE_TRACE` | a new file for the [`trace`] of a dry run |

#![allow(non_snake_case, reason = "names are those of the C interfaces")]
#![allow(clippy::missing_safety_doc, reason = "callers keep to NVIDIA's documentation")]
#![allow(clippy::not_unsafe_ptr_arg_deref, reason = "as above")]

pub mod calls;
pub mod comm;
pub mod counters;
pub mod driver;
pub mod fault;
pub mod helper_thread;
pub mod lazy;
pub mod links;
pub mod memory;
pub mod nccl;
pub mod ptx;
pub mod races;
pub mod reduce;
pub mod standin;
pub mod stream;
pub mod trace;
pub mod transfer;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}
