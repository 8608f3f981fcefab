//! CMD-1: `checkpoint.command` runs to its end at least once for each regular checkpoint, and
//! retention waits for it.

use std::collections::{BTreeMap, BTreeSet};

use actors::agent::folder::command_position::Position;
use job::{state::JobState, vocabulary::Event};
use job_types::Step;
use world::{CommandEvent, Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

/// The documented number of waiting checkpoints that retention keeps.
const MAX_WAITING: usize = 16;

#[derive(Default)]
pub(crate) struct EveryCheckpointGetsItsCommand {
    /// All regular checkpoints so far, and the latest of each step.
    regular: BTreeSet<Position>,
    by_step: BTreeMap<Step, Position>,
    completed: BTreeSet<Position>,
    running: BTreeMap<usize, Position>,
    /// The node that led when the job finished, unless it was leaving.
    last_leader: Option<usize>,
}

impl EveryCheckpointGetsItsCommand {
    fn on_retired(&self, world: &World, state: &JobState, step: Step) -> Result<(), String> {
        let Some(retired) = self.by_step.get(&step).filter(|it| !self.completed.contains(it))
        else {
            return Ok(());
        };
        let newer = regular(state).filter(|position| position > retired).count();
        let is_oldest = regular(state).all(|position| position > *retired);
        let is_in_use =
            matches!(world.leaders()[..], [it] if self.running.get(&it) == Some(retired));
        if world.has_checkpoint(step.0) && (newer < MAX_WAITING || is_oldest || is_in_use) {
            return Err(format!("{retired:?} is retired before its command, with {newer} newer"));
        }
        Ok(())
    }

    fn on_command(
        &mut self,
        world: &World,
        node: usize,
        event: CommandEvent,
    ) -> Result<(), String> {
        match event {
            CommandEvent::Started(position) => {
                if !self.regular.contains(&position) {
                    return Err(format!("{position:?} is no regular checkpoint"));
                }
                if let Some(other) = self.running.insert(node, position) {
                    return Err(format!("one node runs {other:?} and {position:?} at once"));
                }
            }
            CommandEvent::Completed(position) => {
                self.running.remove(&node);
                self.completed.insert(position);
            }
            CommandEvent::Interrupted(_) => _ = self.running.remove(&node),
            CommandEvent::Drained if self.last_leader == Some(node) => {
                let mut kept = world.state().into_iter().flat_map(regular);
                let waits =
                    |it: &Position| !self.completed.contains(it) && world.has_checkpoint(it.step);
                if let Some(position) = kept.find(waits) {
                    return Err(format!("the job has finished without a command for {position:?}"));
                }
            }
            CommandEvent::Drained => {}
        }
        Ok(())
    }
}

impl Invariant for EveryCheckpointGetsItsCommand {
    fn label(&self) -> &'static str {
        "CMD-1"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        // A restarted node knows the job's end only from its log.
        self.last_leader.take_if(|node| world.runs(*node) && !world.is_member(*node));
        match seen {
            Seen::Command(node, event) => self.on_command(world, *node, *event)?,
            Seen::Fact { era, event, state } => {
                self.regular.extend(regular(state));
                if world.state().is_some_and(|truth| truth.era != *era) {
                    return Ok(());
                }
                self.by_step.retain(|step, _| !state.checkpoints.contains_key(step));
                self.by_step.extend(regular(state).map(|it| (Step(it.step), it)));
                match (event, &world.leaders()[..]) {
                    (Event::CheckpointRetired { step }, _) => {
                        self.on_retired(world, state, *step)?
                    }
                    (Event::JobFinished { .. }, &[leader]) if world.stays(leader) => {
                        self.last_leader = Some(leader)
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        Ok(())
    }
}

fn regular(state: &JobState) -> impl Iterator<Item = Position> {
    let regular =
        state.checkpoints.iter().filter(|(step, _)| !state.is_recovery_checkpoint(**step));
    regular.map(|(step, it)| Position { era: it.era.0, generation: it.generation.0, step: step.0 })
}
