//! OBS-1: a job has one history, whatever its hosts' clocks say and whichever era it is in.

use job::plan::Timestamp;
use job_types::Era;
use world::{Seen, World};

use super::Invariant;
use crate::chronicle::Chronicle;

#[derive(Default)]
pub(crate) struct OneHistory {
    /// When each era so far says that the job was created.
    founded: Vec<(Era, Timestamp)>,
}

impl Invariant for OneHistory {
    fn label(&self) -> &'static str {
        "OBS-1"
    }

    fn see(&mut self, _: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        let Seen::Fact { era, state, .. } = seen else { return Ok(()) };
        if !self.founded.contains(&(*era, state.founded)) {
            self.founded.push((*era, state.founded));
        }
        let inherited = |(era, founded): &&(Era, Timestamp)| {
            *founded != state.founded && state.chain.iter().any(|link| link.era == *era)
        };
        if let Some((older, _)) = self.founded.iter().find(inherited) {
            return Err(format!("era {era} has the state of era {older}, but not its history"));
        }
        let (counted, until) = (state.incidents.accounting().total(), state.incidents.until());
        if state.founded.0 + counted != until.0 {
            return Err(format!("{counted} us are counted from {:?} to {until:?}", state.founded));
        }
        let times = state.incidents().iter().flat_map(|incident| {
            [Some(incident.noticed), Some(incident.planned), incident.resumed].into_iter().flatten()
        });
        match times.is_sorted() {
            true => Ok(()),
            false => Err(format!("incidents are out of order: {:#?}", state.incidents())),
        }
    }
}
