//! How the actors of worker processes reach the actor that supervises them.

use std::sync::Arc;

use job_types::WorkerId;
use ractor::{ActorCell, ActorId, ActorRef, SupervisionEvent};

use super::worker_process::Handle;
use crate::{agent::core::io::WorkerEvent, observer::stacks::Stacks};

/// What a supervisor learns about its workers.
pub(crate) enum Report {
    /// Comes before the worker's events.
    Spawned(WorkerId, Handle),
    Worker(WorkerId, WorkerEvent),
    Stacks(Box<Stacks>),
    /// A child actor stopped, or failed with this error.
    ActorEnded(ActorId, Option<String>),
}

/// The mailbox of an actor that takes [`Report`]s.
#[derive(Clone)]
pub(crate) struct Supervisor {
    cell: ActorCell,
    send: Arc<dyn Fn(Report) + Send + Sync>,
}

impl Supervisor {
    pub(crate) fn new<M: ractor::Message + From<Report>>(actor: &ActorRef<M>) -> Self {
        let cell = actor.get_cell();
        let actor = actor.clone();
        Self { cell, send: Arc::new(move |report| _ = actor.send_message(report.into())) }
    }

    /// Supervision events overtake messages, so a child's end is queued behind what it has sent.
    pub(crate) fn queue(&self, event: SupervisionEvent) {
        let (child, failure) = match event {
            SupervisionEvent::ActorFailed(child, error) => (child, Some(error.to_string())),
            SupervisionEvent::ActorTerminated(child, ..) => (child, None),
            _ => return,
        };
        self.send(Report::ActorEnded(child.get_id(), failure));
    }

    /// Drops the report if the supervisor has stopped.
    pub(crate) fn send(&self, report: Report) {
        (self.send)(report);
    }

    pub(super) fn cell(&self) -> ActorCell {
        self.cell.clone()
    }
}
