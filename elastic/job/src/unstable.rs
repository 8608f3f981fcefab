//! What the workspace's crates share beyond the stable API. It may change in any release.

pub use job_types::{backoff, finish::FinalDigests};
pub use layouts::unstable::{all_reduce_groups, check_float8_shards, median, set_lora_tokens};

pub use crate::{
    access::{ProbeTime, patience as storage_patience},
    deadlines::{BUCKET_INTERVAL, Deadline},
    incident::timeline::Timeline,
    leader::{
        heartbeats::{Arrival, Receipt},
        live::Leader,
    },
    planner::view::View,
    settings::{DEFAULT_MAX_NODES, JobSettings},
    state::{
        inheritance::Inheritance,
        live::JobState,
        node::{Arithmetic, Node},
        plan_cause::PlanCause,
        standby::Standby,
    },
    vocabulary::{
        AgentMessage, Broken, Command, Decision, Event, FinalChecksums, FromWorker, Heartbeat,
        ReplicatedJob, SaveKey, ToWorker, Upload, UploadPace, Welcome,
    },
};

/// What every report on a job is made of.
pub mod record {
    pub use crate::{
        curve::{Curve, Point},
        incident::pause::Pause,
        node_time::NodeTime,
        overview::{Capacity, Condition, Observation, Overview, ResultDigests},
        state::preemption::StopCause,
        validations::{COSTLY_SHARE, Forecast, Score, Validations},
    };
}

/// The evaluation of layouts, and the measurements that calibrate it.
pub mod cost {
    pub use layouts::cost::*;

    pub use crate::measurements::{Measurements, Meter, Profile, Shortage};
}

/// The rule for starting an era.
pub mod era {
    pub use crate::era::*;
}

/// The state machine of a node's lease and of its recovery from quorum loss.
pub mod quorum {
    pub use crate::quorum::{
        Action, Exit, Host, Quorum,
        folder::Sight,
        heartbeat::StorageHeartbeat,
        outage::Circumstances,
        prober::{Prober, is_stall},
    };
}

/// The failures and exclusions of nodes.
pub mod hosts {
    pub use crate::hosts::*;
}

/// The results of link probes.
pub mod links {
    pub use crate::probe::*;
}

/// What workers report about their GPUs.
pub mod gpus {
    pub use crate::gpu_reports::*;
}

/// Keeps the records of [`crate::supervised`] up to date.
pub mod supervised {
    pub use crate::supervised::updates::{catch_up, prune_lost, record_message};
}
