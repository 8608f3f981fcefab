//! Replaces a worker whose CUDA context is dead.
//!
//! After an illegal address or an uncorrectable ECC error, every CUDA call of a process fails.
//! Whichever call saw that first, the worker crashes. Its agent then checks the GPU and starts a
//! new process, and the crash counts against `elastic.max_node_failures`.

use std::fmt::Display;

use job::vocabulary::FromWorker;
use transport::collective::GpuFault;

use super::{driver::Driver, rank};

const EXIT_CODE: i32 = 1;

/// Ends the process. The protocol never learns of `error`, so no peer or link is accused of it.
pub(super) fn crash(driver: &Driver, fault: &GpuFault, error: &dyn Display) -> ! {
    tracing::error!(%fault, %error, "the worker failed");
    driver.report(FromWorker::Crashed(fault.to_string()));
    driver.tell_rank(rank::Message::Exit(EXIT_CODE));
    loop {
        std::thread::park();
    }
}
