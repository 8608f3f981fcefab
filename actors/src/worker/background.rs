//! The thread that creates a generation's communicators while the previous one trains (GN-6).

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use job::plan::Plan;
use job_types::{JobId, Token};
use transport::collective::{
    AbortHandle, Communicator, Error, Listener, MeshSpec, Recorder, Topology,
};

use super::Connector;

/// Communicators that are ready, and the flight recorder of their collectives.
pub(super) struct Connected {
    pub(super) mesh: Box<dyn Communicator>,
    pub(super) recorder: Recorder,
}

/// Starts attempts to connect. It has its own handles, because the device thread is busy training.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) job: JobId,
    pub(super) listener: Arc<Listener>,
    pub(super) topology: Topology,
    pub(super) connector: Connector,
}

/// The latest attempt. Each waits for its predecessor, so at most one attempt holds GPU memory.
pub(super) struct Connecting {
    pub(super) abort: AbortHandle,
    thread: JoinHandle<Option<Connected>>,
}

impl Dialer {
    /// Connects the ranks' hosts, and has the trainer's `connector` build the communicators for
    /// tensors on top of that. `report` is told whether the attempt has succeeded.
    pub(super) fn start(
        self,
        (plan, rank, timeout): (Arc<Plan>, u32, Duration),
        previous: Option<Connecting>,
        report: impl FnOnce(bool) + Send + 'static,
    ) -> Result<Connecting, Error> {
        let abort = AbortHandle::new()?;
        let handle = abort.clone();
        let run = move || {
            let connect = || {
                let spec = mesh_spec(self.job, &plan, rank);
                let host =
                    self.listener.connect_in_background(spec, self.topology, timeout, &handle);
                // Wait only after connecting: aborting `previous` may outlast the peers' timeout.
                drop(previous.map(Connecting::join));
                let host = host?;
                let recorder = host.recorder().clone();
                Ok(Connected { mesh: (self.connector)(host, &plan)?, recorder })
            };
            let result = catch_unwind(AssertUnwindSafe(connect))
                .unwrap_or_else(|_| Err(Error::Refused { what: "its thread panicked".into() }));
            if let (Err(error), None) = (&result, handle.reason()) {
                tracing::warn!(%error, "no communicators in the background: they follow the step");
            }
            report(result.is_ok());
            result.ok()
        };
        let thread = std::thread::Builder::new().name("connect".into()).spawn(run);
        let failed =
            |error: std::io::Error| Error::System { call: "spawn", why: error.to_string() };
        Ok(Connecting { abort, thread: thread.map_err(failed)? })
    }
}

impl Connecting {
    /// Waits for the thread. A cancelled attempt yields nothing.
    pub(super) fn join(self) -> Option<Connected> {
        self.thread.join().ok().flatten().filter(|_| self.abort.reason().is_none())
    }
}

pub(super) fn mesh_spec(job: JobId, plan: &Plan, rank: u32) -> MeshSpec {
    MeshSpec {
        token: Token { job, era: plan.era, generation: plan.generation },
        key: plan.key,
        rank: rank as usize,
        addresses: plan.members.iter().map(|member| member.address).collect(),
    }
}
