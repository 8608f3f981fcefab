//! GEN-2: the minority side of a partition stops within its lease and never forks the
//! run, not even after re-forming.

use std::collections::BTreeSet;

use dcp::folder::Record;
use job_types::Era;
use world::{Micros, Seen, World};

use super::Invariant;
use crate::{LEASE, WATCH, chronicle::Chronicle};

#[derive(Default)]
pub(crate) struct NoFork {
    /// When a quorum reached each node last.
    reached: Vec<Micros>,
    eras: BTreeSet<Era>,
    ignores_leases: bool,
}

impl NoFork {
    /// For worlds with starved agents. They renew leases without ever running at the same time,
    /// which [`World::with_quorum`] does not see.
    pub(crate) fn ignoring_leases() -> Self {
        Self { ignores_leases: true, ..Self::default() }
    }
}

impl Invariant for NoFork {
    fn label(&self) -> &'static str {
        "GEN-2"
    }

    fn see(&mut self, world: &World, _: &Chronicle, seen: &Seen) -> Result<(), String> {
        match seen {
            Seen::EraBegun { era, node } if !self.eras.insert(*era) => {
                let name = world.name(*node);
                return Err(format!("era {era} was begun twice, the second time by {name}"));
            }
            Seen::Applied { worker, state, leased, .. } if !self.ignores_leases => {
                let worker = world.worker(*worker);
                let reached =
                    |seen: &Self| seen.reached.get(worker.node).copied().unwrap_or_default();
                if *leased > reached(self) + LEASE + 2 * WATCH {
                    // It may be reached again since the last look.
                    self.watch(world)?;
                }
                let reached = reached(self);
                if *leased > reached + LEASE + 2 * WATCH {
                    return Err(format!(
                        "node {} applies step {} and was reached by a quorum {} ms before",
                        worker.id.node,
                        state.steps(),
                        (leased - reached) / 1000
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// What an older era did beside a newer one is nowhere to be found.
    fn end(&mut self, world: &World, _: &Chronicle) -> Result<(), String> {
        let (mut newest, mut latest) = (0, None);
        for (number, record) in world.ledger()? {
            match record {
                Record::Reform { era, .. } if era != newest + 1 => {
                    return Err(format!("record {number} begins era {era} after era {newest}"));
                }
                Record::Reform { era, .. } => newest = era,
                // A job that ends with a recovery checkpoint repeats its record, once.
                Record::Commit(commit)
                    if latest.take_if(|stage| *stage == commit.stage).is_some() => {}
                Record::Commit(commit) if commit.era != newest => {
                    let own = commit.era;
                    return Err(format!(
                        "record {number} is of era {own}, and era {newest} goes on"
                    ));
                }
                Record::Commit(commit) => latest = Some(commit.stage),
                _ => {}
            }
        }
        Ok(())
    }

    fn watch(&mut self, world: &World) -> Result<(), String> {
        if self.ignores_leases {
            return Ok(());
        }
        self.reached.resize(world.nodes(), 0);
        for (reached, with) in self.reached.iter_mut().zip(world.with_quorum()) {
            if with {
                *reached = world.now();
            }
        }
        Ok(())
    }
}
