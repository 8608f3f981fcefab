//! RES-1: a new era continues from the ledger's latest checkpoint, or from a state that descends
//! from it.

use dcp::folder::live;
use job::vocabulary::Event;
use job_types::{Era, Step};
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

#[derive(Default)]
pub(crate) struct ErasContinueTheLedger {
    checked: Era,
    /// The ledger still lists them.
    damaged: Vec<u64>,
}

impl Invariant for ErasContinueTheLedger {
    fn label(&self) -> &'static str {
        "RES-1"
    }

    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String> {
        if let Seen::Fact { event: Event::CheckpointDistrusted { step, .. }, .. } = seen {
            self.damaged.push(step.0);
        }
        let Seen::Fact { era, event: Event::Sealed { generation, .. }, .. } = seen else {
            return Ok(());
        };
        if *era <= self.checked {
            return Ok(());
        }
        self.checked = *era;
        let ledger = world.ledger()?;
        let Some((step, commit)) =
            live(&ledger).into_iter().rfind(|(step, _)| !self.damaged.contains(step))
        else {
            return Ok(());
        };
        let began = chronicle.began(*era, *generation).cloned().unwrap_or_default();
        let (mut prefix, saved) = (began.clone(), chronicle.saved(Era(commit.era), Step(step)));
        prefix.reach(step, *era, *generation);
        match Some(&prefix) == saved {
            true => Ok(()),
            false => Err(format!("era {era} begins with {began:?}, but the ledger has {saved:?}")),
        }
    }
}
