//! The actor of one (virtual) pipeline stage, for one generation, supervised by `Rank`.
//!
//! It holds the stage's schedule and its position in it, adds that position to progress
//! reports, and fails when the stage does. Tensors stay on the device thread, which never waits
//! for this actor.

use std::{fmt, sync::Arc};

use job::{activity::Activity, vocabulary::FromWorker};
use layouts::pipeline::{Action, Pass};
use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::driver::Driver;

pub(super) struct Stage(pub(super) Arc<Driver>);

pub(super) enum Message {
    Begin(Action),
    /// A sample that was taken while this stage was at work.
    Sampled(Activity),
    /// The device thread panicked while this stage was at work.
    Panicked(String),
}

/// A stage's actions in one step, and how many it has begun in all steps.
#[derive(Debug)]
pub(super) struct Schedule {
    index: u32,
    actions: Vec<Action>,
    begun: usize,
}

impl Schedule {
    /// Splits the actions of pipeline rank `rank` of `ranks` by model chunk.
    pub(super) fn split(actions: &[Action], rank: u32, ranks: u32) -> Vec<Self> {
        let chunks = actions.iter().map(|action| action.chunk + 1).max().unwrap_or(0);
        let of_chunk = |chunk| Self {
            index: chunk * ranks + rank,
            actions: actions.iter().filter(|action| action.chunk == chunk).copied().collect(),
            begun: 0,
        };
        (0..chunks).map(of_chunk).collect()
    }

    fn begin(&mut self, action: Action) -> Result<(), String> {
        self.begun += 1;
        match self.current() == Some(action) {
            true => Ok(()),
            false => Err(format!("{self} was scheduled, but the trainer began {action:?}")),
        }
    }

    fn current(&self) -> Option<Action> {
        Some(self.actions[self.begun.checked_sub(1)?.checked_rem(self.actions.len())?])
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stage {}", self.index)?;
        let Some(Action { pass, micro_batch, .. }) = self.current() else { return Ok(()) };
        let pass = match pass {
            Pass::Forward => "forward",
            Pass::Backward => "backward",
            Pass::Input => "input backward",
            Pass::Weight => "weight backward",
        };
        write!(f, ", {pass} of micro-batch {micro_batch}")
    }
}

impl Actor for Stage {
    type Msg = Message;
    type State = Schedule;
    type Arguments = Schedule;

    async fn pre_start(
        &self,
        _: ActorRef<Message>,
        schedule: Schedule,
    ) -> Result<Schedule, ActorProcessingErr> {
        Ok(schedule)
    }

    async fn handle(
        &self,
        _: ActorRef<Message>,
        message: Message,
        schedule: &mut Schedule,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Begin(action) => schedule.begin(action)?,
            Message::Sampled(activity) => {
                let stage = Some(schedule.to_string());
                self.0.report(FromWorker::Activity(Activity { stage, ..activity }));
            }
            Message::Panicked(why) => return Err(format!("panic in {schedule}: {why}").into()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_stages_follow_an_interleaved_schedule_and_reject_another_order() {
        let timeline = layouts::pipeline::Schedule::Interleaved.timeline(2, 2, 4);
        let actions: Vec<Action> = timeline.ranks[1].iter().map(|slot| slot.action).collect();
        let mut stages = Schedule::split(&actions, 1, 2);
        for action in actions.iter().chain(&actions) {
            stages[action.chunk as usize].begin(*action).unwrap();
        }
        let positions: Vec<String> = stages.iter().map(ToString::to_string).collect();
        assert_eq!(
            positions,
            ["stage 1, backward of micro-batch 3", "stage 3, backward of micro-batch 3"]
        );
        let skipped = stages[0].begin(Action { micro_batch: 1, ..actions[0] }).unwrap_err();
        assert!(
            skipped.starts_with("stage 1, forward of micro-batch 0 was scheduled"),
            "{skipped}"
        );
    }
}
