//! OBS-3: the loss that a job reports is the true one, or is marked as a lower bound. It is not
//! marked so while no process has died.

use std::collections::BTreeMap;

use job::vocabulary::Event;
use job_types::{Era, Generation};
use world::{Seen, World};

use super::{Invariant, trained::Trained};
use crate::chronicle::Chronicle;

/// The steps that a mesh repeats.
#[derive(Clone, Copy)]
struct Loss {
    /// Of those that all ranks of the latest mesh had applied.
    least: u64,
    /// Of those that any rank has ever applied or prepared.
    most: u64,
}

#[derive(Default)]
pub(super) struct LossesAreReported {
    trained: Trained,
    highest: u64,
    losses: BTreeMap<(Era, Generation), Loss>,
}

impl Invariant for LossesAreReported {
    fn label(&self) -> &'static str {
        "OBS-3"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        match seen {
            Seen::Applied { at, state, .. } => {
                let from = state.steps() - 1;
                if at.era >= self.trained.era {
                    self.losses.entry((at.era, at.generation)).or_insert(Loss {
                        least: self.trained.step().saturating_sub(from),
                        most: (self.highest + 1).saturating_sub(from),
                    });
                }
                self.highest = self.highest.max(state.steps());
            }
            Seen::Fact {
                event: Event::Resumed { era, generation, incident, pause, .. }, ..
            } => {
                let Some(Loss { least, most }) = self.losses.get(&(*era, *generation)) else {
                    return Ok(());
                };
                // The console, the alerts and the record all take their figure from the incident.
                let reported = incident.as_ref().map_or(0, |incident| incident.steps_redone);
                let is_unsure = pause.as_ref().is_some_and(|it| it.steps_redone_is_lower_bound);
                if reported > *most || (reported < *least && !is_unsure) {
                    return Err(format!("the job reports {reported} lost steps, but lost {least}"));
                }
                let has_death = world.workers().iter().any(|worker| worker.is_faulty());
                if is_unsure && *era == Era(0) && !has_death {
                    return Err("the job is unsure of its loss, although nothing has died".into());
                }
            }
            _ => {}
        }
        self.trained.see(world, seen);
        Ok(())
    }
}
