//! The plans and steps of a job, by generation. The earliest node to see a fact counts.

use std::collections::BTreeMap;

use chaos::{Group, History};
use job::{report::ResumeTiming, vocabulary::Event};

/// Microseconds since the Unix epoch, on this machine's clock.
pub(super) type Micros = u64;

/// Facts by generation.
#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) plans: BTreeMap<u64, Planned>,
    /// When a seal was first seen.
    pub(super) sealed: BTreeMap<u64, Micros>,
    pub(super) resumed: BTreeMap<u64, ResumeTiming>,
    /// When a step of a generation was first seen, by step.
    pub(super) steps: BTreeMap<u64, BTreeMap<u64, Micros>>,
}

/// A plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Planned {
    pub(super) ranks: usize,
    /// When the leader noticed the cause.
    pub(super) noticed: Micros,
    /// When a node first saw it committed.
    pub(super) seen: Micros,
}

impl Record {
    /// What the nodes have logged so far.
    pub(super) fn read(group: &Group) -> Self {
        let (history, mut record) = (History::read(group.cluster().folder()), Self::default());
        for line in history.steps {
            let seen = record.steps.entry(line.generation).or_default().entry(line.step);
            seen.and_modify(|seen| *seen = line.seen.min(*seen)).or_insert(line.seen);
        }
        // They are in the order in which they were first seen.
        for event in history.events {
            let seen = event.line["seen"].as_u64().unwrap_or_default();
            match serde_json::from_value(event.line) {
                Ok(Event::Planned { generation, mesh, noticed, .. }) => {
                    let plan = Planned { ranks: mesh.len(), noticed: noticed.0, seen };
                    record.plans.entry(generation.0).or_insert(plan);
                }
                Ok(Event::Sealed { generation, .. }) => {
                    record.sealed.entry(generation.0).or_insert(seen);
                }
                Ok(Event::Resumed { generation, timing, .. }) => {
                    record.resumed.insert(generation.0, timing);
                }
                _ => {}
            }
        }
        record
    }

    /// The first generation after this one that committed a step, and when.
    pub(super) fn first_step_after(&self, generation: u64) -> Option<(u64, Micros)> {
        let (generation, steps) = self.steps.range(generation + 1..).next()?;
        steps.first_key_value().map(|(_, seen)| (*generation, *seen))
    }
}
