//! The part of a plan that the log and a snapshot hold in one piece. Its *details* are elsewhere.

use job_types::{Era, Generation, Step, shares::Shares};
use serde::{Deserialize, Serialize};

use super::copy_fields;
use crate::plan::{Member, Plan, Purpose, Stop, Timestamp};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "Plan")]
pub struct StoredPlan {
    era: Era,
    generation: Generation,
    pub(super) members: Vec<Member>,
    shares: Option<Shares>,
    key: [u8; 32],
    stop: Stop,
    purpose: Purpose,
    reason: String,
    failure: bool,
    reached: Step,
    last_step: Timestamp,
    noticed: Timestamp,
    at: Timestamp,
}

macro_rules! copy_plan {
    ($from:expr => $to:ident, $($rest:tt)*) => {
        copy_fields!($from => $to, [
            era, generation, members, shares, key, stop, purpose, reason, failure, reached,
            last_step, noticed, at,
        ] $($rest)*)
    };
}

impl From<&Plan> for StoredPlan {
    fn from(plan: &Plan) -> Self {
        copy_plan!(plan => Self,)
    }
}

impl From<&StoredPlan> for Plan {
    fn from(plan: &StoredPlan) -> Self {
        copy_plan!(plan => Self, shards: None, cause: None, is_excused: false)
    }
}
