//! What goes into the worker protocol and what comes out.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use job::{
    failure::FailureKind,
    plan::Plan,
    vocabulary::{FromWorker, ToWorker},
};
use job_types::{Era, Generation};
use layouts::cost::Retreat;

use super::{Failure, Operation, Output, Sample, SaveId};
use crate::worker::Settings;

#[derive(Debug)]
pub enum Input {
    /// The driver supports [`Effect::Connect`]. Comes before [`Self::Built`].
    ConnectsInBackground,
    /// The trainer is built, and accepts tensor connections at this address.
    Built(Settings, SocketAddr),
    Agent(ToWorker),
    /// The trainer asks for a save after the running [`Operation::Validate`], on every rank.
    WantsSave,
    /// The running operation ended.
    Done(Result<Output, Failure>),
    /// The running operation, or building the trainer, ended with a fatal error.
    Failed(FailureKind, String),
    /// The running operation ran out of memory. Unless that can be helped, it is [`Self::Failed`].
    OutOfMemory(Retreat, FailureKind, String),
    /// The background write ended, with this report.
    Written(FromWorker),
    Sample(Sample),
    /// The percentage of the running write that is left, and a count that changes while it
    /// advances. They come with each sample.
    Unwritten(u32, u64),
    /// How long the running reads have moved no bytes. It comes with each sample.
    ReadStall(Duration),
    /// A peer has closed its connection in the current mesh. It is repeated with each sample.
    PeerLeft,
    /// The [`Effect::Connect`] of this generation has ended, and whether it succeeded.
    Connected(Era, Generation, bool),
}

#[derive(Debug)]
pub enum Effect {
    Report(FromWorker),
    /// Answered by [`Input::Done`] or [`Input::Failed`].
    Run(Operation),
    /// Aborts the compute and the collectives of the current generation.
    Abort(String),
    Exit(i32),
    /// Ends the running write early. [`Input::Written`] still follows.
    CancelWrite(SaveId),
    /// The leaving ranks of the generation that is entered next.
    Leavers(Vec<u32>),
    /// This generation is to probe its links before it starts its backend.
    ProbeLinks(job_types::Era, job_types::Generation),
    /// Creates a generation's communicators beside the running operations (GN-6). Answered by
    /// [`Input::Connected`]. Unless it is cancelled, [`Operation::StartBackend`] takes them.
    Connect {
        plan: Arc<Plan>,
        rank: u32,
        timeout: Duration,
    },
    /// Aborts the latest [`Self::Connect`], and discards its communicators.
    CancelConnect,
}
