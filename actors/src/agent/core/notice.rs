//! What an agent tells the program that runs it.

use std::{net::SocketAddr, sync::Arc};

use job::{report::Progress, state::JobState, vocabulary::Event};
use job_types::Step;

/// Something for the console, the trackers or the webhook.
#[derive(Clone, Debug)]
pub enum Notice {
    /// This node has created the job. Other nodes join at `address` with `token`.
    Founded {
        address: SocketAddr,
        token: String,
        state: Arc<JobState>,
    },
    Joined {
        state: Arc<JobState>,
    },
    /// The job has committed the admission of this process.
    Admitted,
    /// The job has committed a drain of this node.
    Drained,
    /// A step of rank 0 on this node.
    Stepped {
        progress: Progress,
        state: Arc<JobState>,
        forecast: job::validations::Forecast,
    },
    /// A validation of rank 0 on this node.
    Validated {
        step: Step,
        loss: f64,
    },
    /// A committed event and the newest state. `leads` is true on a leader that is not replaying.
    Event {
        event: Event,
        state: Arc<JobState>,
        leads: bool,
    },
    /// A sample of the job's status, sent about twice a second while the node is in an era.
    Vitals(Box<super::status::Vitals>),
    /// The job has stalled or resumed, and this node is to say so.
    Stall(super::stall::Alert),
    /// An alert that no committed event shows. `event` is the alert's name in the webhook.
    Alert {
        event: &'static str,
        message: String,
    },
    /// What the leader waits for, when that changes.
    Waiting(String),
    /// The leader no longer waits for anything.
    WaitEnded,
    /// Something went wrong on this node without ending anything.
    Warning(String),
    /// A warning that steps are lost, or start over, because no checkpoint holds them.
    Unsaved(String),
    /// How many bytes of a long task a worker on this node has done.
    TaskProgress {
        task: String,
        done: u64,
        total: u64,
    },
}
