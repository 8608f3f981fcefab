//! The inputs, effects and notices of a running job. Like [`job::unstable`], nothing here is a
//! stable interface, and the enums are exhaustive.

pub use crate::agent::core::duration::format_duration;
pub use crate::agent::core::notice::Notice;
pub use crate::agent::core::status::{Leader, Vitals};
pub use crate::agent::driver::serve::serve;
pub use crate::agent::ending::Ended;
pub use crate::agent::folder::preparing::{Preparations, announced};
pub use crate::agent::folder::record::JobRecord;
pub use crate::agent::options::node_folder;
pub use crate::agent::processes::health::has_dead_gpu;
pub use crate::agent::processes::oom::cgroup_memory_limit;

/// In [`Wish::LeaveBy`](crate::agent::Wish::LeaveBy): a preemption notice that names no time.
pub const UNKNOWN_DEADLINE: std::time::Duration = std::time::Duration::MAX;

/// What runs `checkpoint.command` for the agent core.
pub mod command {
    pub use crate::agent::core::backlog::{Backlog, Exit, MAX_WAITING, Task, TaskResult};
    pub use crate::agent::driver::command_queue::{Client, Executor, queue};
    pub use crate::agent::folder::command_position::{Checkpoint, Position, Scan};
}

/// The stacks of a worker that hangs or crashes.
pub mod stacks {
    pub use crate::observer::stacks::*;
}

/// Alerts about a job that takes no steps.
pub mod stall {
    pub use crate::agent::core::stall::{Alert, Change, MAX_TICK};
}

/// The job in a checkpoint folder, if it can be read.
#[must_use]
pub fn previous_job(folder: &dcp::Folder) -> Option<crate::agent::folder::restart::Previous> {
    crate::agent::folder::restart::previous(folder)
}

/// What the command line asks an agent.
pub mod admin {
    pub use crate::agent::admin::Status;
    pub use crate::agent::admin::{Request, request, request_blocking};
    use crate::agent::{Response, remote::Client};

    /// Like [`request`], for an agent on another machine. Fails if the agent does not answer.
    pub async fn request_remote(client: &Client, request: &Request) -> Result<Response, String> {
        client.ask(request).await
    }
}

/// What drives the agent core, through `AgentCore::on_input`.
pub mod agent {
    pub use crate::agent::core::{
        agent::AgentCore,
        io::{Death, Effect, Input, Record, Request, Setup, WorkerEvent},
    };
    pub use crate::agent::{
        folder::job_status::{Fate, look_up as look_up_fate},
        folder::new_era::{NewEra, restart_as},
        folder::probe::probe,
        folder::storage::Task as StorageTask,
    };

    /// Records that a job has stopped, finished or failed. `boot` is the recording agent's boot ID.
    pub fn record_end(
        shared: &impl crate::agent::storage::SharedFolder,
        job: &job::unstable::JobState,
        boot: u64,
    ) {
        crate::agent::folder::restart::record_end(shared, job, boot);
    }
}

/// What drives the worker protocol, through `Protocol::on_input`.
pub mod worker {
    pub use crate::worker::protocol::io::{Effect, Input};
}

/// The CPU time that this thread has used.
#[must_use]
pub fn thread_cpu_time() -> std::time::Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}
