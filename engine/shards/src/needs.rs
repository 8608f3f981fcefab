//! Lists the parts of a checkpoint that a rank reads, so that it can drop the rest of the index.

use std::collections::HashMap;

use dcp::Region;

use crate::{
    layout::{Layout, Param},
    load::pieces,
    placement::Portion,
    save::state_key,
};

/// The regions that a rank reads, by tensor key. A tensor without an entry may be read whole.
#[derive(Debug, Default)]
pub struct Needs(HashMap<String, Vec<Region>>);

impl Needs {
    /// The regions that [`Saved::read`](crate::load::Saved::read) reads for `portion`.
    pub fn new(layout: &Layout, portion: &Portion, slots: &[String]) -> Self {
        let mut needs = Self::default();
        let own = pieces(layout, portion).map(|(param, _, region)| (param, Some(region)));
        // Every parameter gets an entry, so that those of other ranks count as not needed.
        for (param, region) in layout.params().iter().map(|param| (param, None)).chain(own) {
            for slot in slots {
                needs.add(&state_key(param.key(), slot).0, region.clone());
            }
            needs.add(param.key(), region);
        }
        needs
    }

    /// Adds a needed region of tensor `fqn`. `None` only creates the entry, which needs nothing.
    pub fn add(&mut self, fqn: &str, region: Option<Region>) {
        self.0.entry(fqn.to_owned()).or_default().extend(region);
    }

    /// Whether the rank reads any part of this saved shard of tensor `fqn`.
    pub fn meets(&self, fqn: &str, shard: &Region) -> bool {
        self.0.get(fqn).is_none_or(|own| own.iter().any(|own| own.intersect(shard).is_some()))
    }
}

/// A parameter's keys in the order of saving: its weights, then the optimizer's `slots`.
pub fn keys(param: &Param, slots: &[String]) -> impl Iterator<Item = String> {
    // torchtitan has no optimizer state for a balancing bias.
    let slots = if param.balance_step.is_some() { &[] } else { slots };
    let slots = slots.iter().map(|slot| state_key(param.key(), slot).0);
    std::iter::once(param.key().to_owned()).chain(slots)
}
