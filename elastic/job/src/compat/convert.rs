//! Conversions between the frozen public enums ("released") and the internal ones ("live"). `From`
//! goes to the live type. `TryFrom` goes back, and fails with a value that has no released form.

use super::{
    command::{Command, Event},
    ext::{
        AgentMessageExt, AnyAgentMessage, AnyCommand, AnyFromWorker, CommandExt, Envelope,
        FromWorkerExt, Heartbeat,
    },
    message::{AgentMessage, FromWorker},
};
use crate::{
    failure::legacy,
    unstable::{
        self as live, AgentMessage as LiveAgentMessage, Command as LiveCommand, Event as LiveEvent,
        FromWorker as LiveFromWorker,
    },
};

/// A `match` that maps the listed variants of one enum to the equal ones of another. Further arms
/// follow the list.
#[doc(hidden)]
#[macro_export]
macro_rules! map_variants {
    (
        $value:expr, $from:ident => $to:ident,
        [$($variant:ident $({ $($field:ident),* })? $(($($item:ident),*))?),* $(,)?]
        $($arms:tt)*
    ) => {
        match $value {
            $(
                $from::$variant $({ $($field),* })? $(($($item),*))? =>
                    $to::$variant $({ $($field),* })? $(($($item),*))?,
            )*
            $($arms)*
        }
    };
}

/// Implements both conversions from the variants that are equal, and the arms for the others.
macro_rules! mirror {
    ($released:ident <=> $live:ident $same:tt $(to_live { $($up:tt)* })? $(back { $($down:tt)* })?) => {
        impl From<$released> for $live {
            fn from(value: $released) -> Self {
                map_variants!(value, $released => $live, $same $($($up)*)?)
            }
        }

        impl TryFrom<$live> for $released {
            type Error = $live;

            fn try_from(value: $live) -> Result<Self, $live> {
                Ok(map_variants!(
                    value, $live => $released, $same $($($down)*)? other => return Err(other)
                ))
            }
        }
    };
}

/// Implements both conversions for an [`Envelope`] of two enums that `mirror!` has covered.
macro_rules! mirror_envelope {
    ($($any:ident <=> $live:ident),+) => {$(
        impl From<$any> for $live {
            fn from(value: $any) -> Self {
                match value {
                    Envelope::Base(base) => base.into(),
                    Envelope::Ext(ext) => ext.into(),
                }
            }
        }

        impl TryFrom<$live> for $any {
            type Error = $live;

            fn try_from(value: $live) -> Result<Self, $live> {
                match value.try_into() {
                    Ok(ext) => Ok(Envelope::Ext(ext)),
                    Err(other) => other.try_into().map(Envelope::Base),
                }
            }
        }
    )+};
}

mirror_envelope!(
    AnyCommand <=> LiveCommand,
    AnyAgentMessage <=> LiveAgentMessage,
    AnyFromWorker <=> LiveFromWorker
);

mirror! {
    Command <=> LiveCommand [
        Admit { node, store, boot, address, slots, pid, at }, RecordDigests { digests, at },
        Tolerate { node, incarnation, cause, at }, SetReforming(reforming), ChangeTokens(change),
        HoldBack { node, incarnation, stays, pause_micros, at }, Leave { node, incarnation, at },
        Seal(seal), Resume { generation, step, timing, at }, Retire { step },
        Distrust { step, why }, StopJob { at }, Stopped { at }, Start { at }, Finish { report, at },
    ]
    to_live {
        Command::Plan(plan) => Self::Plan(plan.into()),
        Command::Evict { node, incarnation, cause, at } =>
            Self::Evict { node, incarnation, cause, at, kind: None },
        Command::Refuse { node, incarnation, cause, at } =>
            Self::Refuse { node, incarnation, cause, at, kind: None },
        Command::Fail { why, final_, at } => Self::Fail { why, final_, at, kind: None },
        Command::CommitCheckpoint { era, generation, step, stage, files, stall_micros, at } => {
            let recovery = false;
            Self::CommitCheckpoint { era, generation, step, stage, files, stall_micros, at, recovery }
        }
    }
    back {
        LiveCommand::Plan(new) => Self::Plan(new.plan),
        LiveCommand::Evict { node, incarnation, cause, at, .. } =>
            Self::Evict { node, incarnation, cause, at },
        LiveCommand::Refuse { node, incarnation, cause, at, .. } =>
            Self::Refuse { node, incarnation, cause, at },
        LiveCommand::Fail { why, final_, at, .. } => Self::Fail { why, final_, at },
        LiveCommand::CommitCheckpoint { era, generation, step, stage, files, stall_micros, at, .. } =>
            Self::CommitCheckpoint { era, generation, step, stage, files, stall_micros, at },
    }
}

mirror! {
    CommandExt <=> LiveCommand [LossRise(rise)]
    to_live {
        CommandExt::WithKind(kind, command) => Self::from(command).with_kind(kind),
        CommandExt::Recovery(command) => Self::from(command).for_recovery(),
    }
    back {
        command @ (LiveCommand::Evict { kind: Some(kind), .. }
        | LiveCommand::Refuse { kind: Some(kind), .. }
        | LiveCommand::Fail { kind: Some(kind), .. }) => Self::WithKind(kind, command.try_into()?),
        command @ LiveCommand::CommitCheckpoint { recovery: true, .. } =>
            Self::Recovery(command.try_into()?),
    }
}

mirror! {
    Event <=> LiveEvent [
        NodeAdmitted { node, incarnation, address, at }, NodeEvicted { node, incarnation, cause, at },
        DigestsRecorded { dataset, arithmetic, at }, NodeRefused { node, incarnation, cause, at },
        NodeTolerated { node, incarnation, cause, at }, ReformingSet(reforming),
        TokenAdded { id, expires }, TokenRevoked { id }, NodeLeaving { node, incarnation, at },
        NodeHeldBack { node, incarnation, stays, pause_micros, at },
        Planned { era, generation, mesh, shares, reason, failure, noticed, at },
        Sealed { era, generation, restore, tier, reason, at },
        CheckpointCommitted { step, stage, at }, CheckpointRetired { step },
        CheckpointDistrusted { step, why }, JobStopping { at }, JobStopped { at }, JobStarted { at },
        JobFinished { report, at }, JobFailed { why, final_, at },
    ]
    to_live {
        Event::Resumed { era, generation, step, timing, incident, at } =>
            Self::Resumed { era, generation, step, timing, incident, pause: None, at },
    }
    back {
        LiveEvent::Resumed { era, generation, step, timing, incident, at, .. } =>
            Self::Resumed { era, generation, step, timing, incident, at },
    }
}

/// The released enum has no `Readmit`, so it uses a `Drain` of this impossible incarnation.
const READMISSION: crate::Incarnation = crate::Incarnation(u64::MAX);

mirror! {
    AgentMessage <=> LiveAgentMessage [
        Answer { sent_micros, pulse }, Tokens(change),
        Sealing(generation), Working, Stalled(generation), TimedOut(generation), ResendIndexes,
        Verify { id, step, record }, Verified { id, intact }, AbandonIn(time), Hurry(generation),
    ]
    to_live {
        AgentMessage::Drain(node, READMISSION) => Self::Readmit(node),
        AgentMessage::Drain(node, incarnation) => Self::Drain(node, incarnation),
        AgentMessage::Orphan { reaches } =>
            Self::Survivor(Box::new(crate::era::Survivor { reaches, ..Default::default() })),
        AgentMessage::Beat { sent_micros, report } => legacy::heartbeat(sent_micros, report).into(),
        AgentMessage::HealthBeat { sent_micros, report, health } =>
            live::Heartbeat { health, ..legacy::heartbeat(sent_micros, report) }.into(),
        AgentMessage::Fenced { boot, cause, refused } =>
            Self::Fenced { boot, kind: legacy::removal(&cause), cause, refused },
    }
    back {
        LiveAgentMessage::Heartbeat(beat) => {
            let live::Heartbeat { sent_micros, report, health, .. } = *beat;
            match health.is_empty() {
                true => Self::Beat { sent_micros, report },
                false => Self::HealthBeat { sent_micros, report, health },
            }
        }
        LiveAgentMessage::Drain(node, incarnation) => Self::Drain(node, incarnation),
        LiveAgentMessage::Readmit(node) => Self::Drain(node, READMISSION),
        LiveAgentMessage::Survivor(survivor) => Self::Orphan { reaches: survivor.reaches },
        LiveAgentMessage::Fenced { boot, cause, refused, .. } => Self::Fenced { boot, cause, refused },
    }
}

/// Builds the other type of heartbeat with `$new`, and moves the fields that both have into it.
macro_rules! copy_heartbeat {
    ($from:expr => $new:path) => {
        copy_heartbeat!(
            $from => $new, clock health failures storage_error recovery_saves trains_on rises
        )
    };
    ($from:expr => $new:path, $($field:ident)+) => {{
        let from = *$from;
        let mut to = $new(from.sent_micros, from.report);
        $(to.$field = from.$field;)+
        Box::new(to)
    }};
}

mirror! {
    AgentMessageExt <=> LiveAgentMessage [
        Fenced { boot, kind, cause, refused }, StorageError(error), Clock { sent_micros, reading },
        Survivor(survivor),
    ]
    to_live {
        AgentMessageExt::Heartbeat(beat) => Self::Heartbeat(copy_heartbeat!(beat => legacy::heartbeat)),
    }
    back {
        LiveAgentMessage::Heartbeat(beat) => Self::Heartbeat(copy_heartbeat!(beat => Heartbeat::new)),
    }
}

mirror! {
    FromWorker <=> LiveFromWorker [
        Ready { address, digests }, TurnedAway { strangers, stale, late, crowded }, Beat,
        Sealed(sealed), Accuses { generation, rank, why }, Broke(broken), Restored(timing),
        Step(progress), Resumed(timing), Saved(shard), SaveFailed(failed),
        Unloadable { generation, why }, Validated { step, loss }, Finished(report),
        Activity(activity), Crashed(why), Health(health), OutOfData(why),
    ]
    to_live { FromWorker::Fatal(why) => Self::Failed(legacy::fatal_error(&why), why), }
    back { LiveFromWorker::Failed(_, why) => Self::Fatal(why), }
}

mirror! {
    FromWorkerExt <=> LiveFromWorker [
        Failed(kind, why), SaveInterrupted(step, why), TokensSeen(step, tokens),
        RecoverySave(generation, step), AskOutlook, HandsOver, ConnectedInBackground(took),
        LossRise(rise), SpikeSkipped(step),
    ]
}
