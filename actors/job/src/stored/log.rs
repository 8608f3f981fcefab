//! Commands as the Raft log stores them.
//!
//! A plan's *details* (`ChooseLayout`, `Excuse`, `ExplainPlan`) follow it in the same entry as
//! separate commands. Fields that a command gained after its first release are in [`Annotated`].

use std::{collections::BTreeMap, net::SocketAddr};

use job_types::{
    Era, Generation, Incarnation, NodeId, Step, StoreId, explosion::Rise, finish::FinalReport,
};
use serde::{Deserialize, Serialize};

use super::{
    map_variants,
    plan::StoredPlan,
    sentences::{failure_kind, removal_kind},
};
use crate::{
    admission::TokenChange,
    failure::{FailureKind, worker_errors::WorkerFailure},
    hosts::HostChange,
    incident::LastStep,
    plan::{Plan, Seal, Timestamp},
    reforming::Reforming,
    report::{Digests, ResumeTiming},
    state::{Inheritance, JobState, PlanCause},
    vocabulary::{Command, Event},
};

/// The encoding of a [`Command`], by variant index: append variants, and change none.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "Command")]
pub enum Stored {
    Admit {
        node: NodeId,
        store: StoreId,
        boot: u64,
        address: SocketAddr,
        slots: u32,
        pid: u32,
        at: Timestamp,
    },
    Evict {
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
    },
    RecordDigests {
        digests: Digests,
        at: Timestamp,
    },
    Refuse {
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
    },
    Tolerate {
        node: NodeId,
        incarnation: Incarnation,
        cause: String,
        at: Timestamp,
    },
    HoldBack {
        node: NodeId,
        incarnation: Incarnation,
        stays: u32,
        pause_micros: u64,
        at: Timestamp,
    },
    SetReforming(Reforming),
    ChangeTokens(TokenChange),
    Leave {
        node: NodeId,
        incarnation: Incarnation,
        at: Timestamp,
    },
    Plan(StoredPlan),
    Seal(Seal),
    Resume {
        generation: Generation,
        step: Step,
        timing: ResumeTiming,
        at: Timestamp,
    },
    CommitCheckpoint {
        era: Era,
        generation: Generation,
        step: Step,
        stage: String,
        files: Vec<u8>,
        stall_micros: u64,
        at: Timestamp,
    },
    Retire {
        step: Step,
    },
    Distrust {
        step: Step,
        why: String,
    },
    StopJob {
        at: Timestamp,
    },
    Stopped {
        at: Timestamp,
    },
    Start {
        at: Timestamp,
    },
    Finish {
        report: FinalReport,
        at: Timestamp,
    },
    Fail {
        why: String,
        final_: bool,
        at: Timestamp,
    },
    LossRise(Option<Rise>),
    RecordChecksums([String; 2]),
    ChangeHost(NodeId, HostChange),
    /// The failure that caused this plan is only a suspicion (GRAY-1).
    Excuse {
        generation: Generation,
        at: Timestamp,
    },
    RecordLastStep(LastStep),
    ChooseLayout {
        generation: Generation,
        shards: u32,
    },
    ExplainPlan {
        generation: Generation,
        cause: PlanCause,
    },
    RecordWorkerError(WorkerFailure),
    SetNonWriters(BTreeMap<NodeId, String>),
    RecordPreemption {
        node: NodeId,
        incarnation: Incarnation,
        at: Timestamp,
    },
    Adopt(Inheritance),
}

/// A [`Stored`] command with a field that it lacks. Entries also store `LossRise` in this form.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "CommandExt")]
pub enum Annotated {
    WithKind(FailureKind, Stored),
    Recovery(Stored),
    LossRise(Option<Rise>),
}

/// [`map_variants`] with the variants that are equal in [`Stored`] and [`Command`].
macro_rules! map_command {
    ($value:expr, $from:ident => $to:ident, $($arms:tt)*) => {
        map_variants!($value, $from => $to, [
            Admit { node, store, boot, address, slots, pid, at }, RecordDigests { digests, at },
            Tolerate { node, incarnation, cause, at }, SetReforming(reforming),
            HoldBack { node, incarnation, stays, pause_micros, at }, ChangeTokens(change),
            Leave { node, incarnation, at }, Seal(seal), Resume { generation, step, timing, at },
            Retire { step }, Distrust { step, why }, StopJob { at }, Stopped { at }, Start { at },
            Finish { report, at }, LossRise(rise), RecordChecksums(checksums),
            ChangeHost(node, change), RecordLastStep(last), RecordWorkerError(failure),
            SetNonWriters(nodes), RecordPreemption { node, incarnation, at }, Adopt(offer),
        ] $($arms)*)
    };
}

/// Drops `kind`, `recovery` and a plan's details, which are stored separately.
impl From<Command> for Stored {
    fn from(command: Command) -> Self {
        map_command!(command, Command => Stored,
            Command::Plan(plan) => Self::Plan((&plan).into()),
            Command::Evict { node, incarnation, cause, at, .. } =>
                Self::Evict { node, incarnation, cause, at },
            Command::Refuse { node, incarnation, cause, at, .. } =>
                Self::Refuse { node, incarnation, cause, at },
            Command::Fail { why, final_, at, .. } => Self::Fail { why, final_, at },
            Command::CommitCheckpoint { era, generation, step, stage, files, stall_micros, at, .. } =>
                Self::CommitCheckpoint { era, generation, step, stage, files, stall_micros, at },
        )
    }
}

impl Stored {
    /// Executes the command with its [`Annotated`] fields. Returns events, or `None` if rejected.
    pub(crate) fn apply(
        self,
        state: &mut JobState,
        kind: Option<FailureKind>,
        recovery: bool,
    ) -> Option<Vec<Event>> {
        let command = map_command!(self, Stored => Command,
            Self::Plan(plan) => Command::Plan((&plan).into()),
            Self::Evict { node, incarnation, cause, at } => {
                let kind = kind.unwrap_or_else(|| removal_kind(&cause));
                Command::Evict { node, incarnation, cause, at, kind }
            }
            Self::Refuse { node, incarnation, cause, at } => {
                let kind = kind.unwrap_or_else(|| removal_kind(&cause));
                Command::Refuse { node, incarnation, cause, at, kind }
            }
            Self::Fail { why, final_, at } => {
                let kind = kind.unwrap_or_else(|| failure_kind(&why));
                Command::Fail { why, final_, at, kind }
            }
            Self::CommitCheckpoint { era, generation, step, stage, files, stall_micros, at } =>
                Command::CommitCheckpoint {
                    era, generation, step, stage, files, stall_micros, at, recovery,
                },
            detail @ (Self::ChooseLayout { .. } | Self::Excuse { .. } | Self::ExplainPlan { .. }) =>
                return detail.amend_newest_plan(state),
        );
        state.execute(command)
    }

    /// Details are joined only to an accepted plan, so those of a rejected one arrive here singly.
    /// They count for another leader's plan of that generation, as all releases must replay alike.
    fn amend_newest_plan(self, state: &mut JobState) -> Option<Vec<Event>> {
        let newest = state.generation();
        let is_open = |generation| generation == newest && !state.is_sealed();
        match self {
            Self::ChooseLayout { generation, shards }
                if is_open(generation) && state.chosen_shards().is_none() =>
            {
                return state.choose_layout(shards).map(|event| vec![event]);
            }
            Self::ExplainPlan { generation, cause }
                if is_open(generation) && state.plan_cause(generation).is_none() =>
            {
                state.record_cause(cause);
            }
            Self::Excuse { generation, at } if generation == newest => state.excuse(at),
            _ => return None,
        }
        Some(Vec::new())
    }
}

impl Annotated {
    pub(crate) fn apply(self, state: &mut JobState) -> Option<Vec<Event>> {
        match self {
            Self::WithKind(kind, command) => command.apply(state, Some(kind), false),
            Self::Recovery(command) => command.apply(state, None, /* recovery */ true),
            Self::LossRise(rise) => state.execute(Command::LossRise(rise)),
        }
    }
}

/// The commands that follow a plan.
pub(super) fn details(plan: &Plan) -> impl Iterator<Item = Stored> {
    let generation = plan.generation;
    let details = [
        plan.shards.map(|shards| Stored::ChooseLayout { generation, shards }),
        plan.is_excused.then_some(Stored::Excuse { generation, at: plan.at }),
        plan.cause.map(|cause| Stored::ExplainPlan { generation, cause }),
    ];
    details.into_iter().flatten()
}

/// Adds `next` to the plan before it, if it is one of its details. Returns whether it was.
pub(super) fn add_detail(plan: &mut Plan, next: &Stored) -> bool {
    let own = plan.generation;
    match *next {
        Stored::ChooseLayout { generation, shards } if generation == own => {
            plan.shards = Some(shards)
        }
        Stored::Excuse { generation, at } if generation == own && at == plan.at => {
            plan.is_excused = true
        }
        Stored::ExplainPlan { generation, cause } if generation == own => plan.cause = Some(cause),
        _ => return false,
    }
    true
}
