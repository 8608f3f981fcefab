//! What the workspace's crates share beyond the stable API. It may change in any release.

pub use job_types::{backoff, finish::FinalDigests};
pub use layouts::unstable::{
    all_reduce_groups, check_float8_shards, is_tied, median, set_lora_tokens,
};

pub use crate::{
    access::{Access, patience as storage_patience},
    hosts,
    leader::{
        heartbeats::{Arrival, Receipt},
        live::Leader,
    },
    plan_cause::PlanCause,
    planner::view::View,
    probe as links, recovery,
    settings::{DEFAULT_MAX_NODES, JobSettings},
    standby::Standby,
    vocabulary::{
        AgentMessage, Assignment, Command, Decision, Event, FinalChecksums, Frame, FromWorker,
        Heartbeat, NewPlan, ReplicatedJob, ToWorker,
    },
};

/// What every report on a job is made of.
pub mod record {
    pub use crate::{
        curve::{Curve, Point},
        incident::pause::{Pause, without_layout},
        overview::{Capacity, Condition, Observation, Overview, ResultDigests},
        preemption::StopCause,
    };
}

/// The evaluation of layouts, and the measurements that calibrate it.
pub mod cost {
    pub use layouts::cost::*;

    pub use crate::measurements::{FirstProfile, Measurements, Meter, Profile};
}

/// The encoding of commands in the Raft log.
pub mod log {
    pub use crate::compat::log::{Annotated, Stored};
}
