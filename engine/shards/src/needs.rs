//! Which saved shards a rank reads, so that it holds no others of a checkpoint's index.

use std::collections::HashMap;

use dcp::Region;

use crate::{
    layout::{Layout, Param},
    load::pieces,
    placement::Portion,
    save::state_key,
};

/// The boxes that a rank reads, by key. It may read all of any other tensor.
#[derive(Debug, Default)]
pub struct Needs(HashMap<String, Vec<Region>>);

impl Needs {
    /// What [`Saved::read`](crate::load::Saved::read) reads of a portion.
    pub fn new(layout: &Layout, portion: &Portion, slots: &[String]) -> Self {
        let mut needs = Self::default();
        let own = pieces(layout, portion).map(|(param, _, region)| (param, Some(region)));
        for (param, region) in layout.params().iter().map(|param| (param, None)).chain(own) {
            for slot in slots {
                needs.add(&state_key(param.key(), slot).0, region.clone());
            }
            needs.add(param.key(), region);
        }
        needs
    }

    /// Limits a tensor to the boxes that are added for it.
    pub fn add(&mut self, fqn: &str, region: Option<Region>) {
        self.0.entry(fqn.to_owned()).or_default().extend(region);
    }

    /// Whether the rank reads any of a saved shard.
    pub fn meets(&self, fqn: &str, shard: &Region) -> bool {
        self.0.get(fqn).is_none_or(|own| own.iter().any(|own| own.intersect(shard).is_some()))
    }
}

/// The keys that are read for a parameter, in the order of saving: its own, then its slots'.
pub fn keys(param: &Param, slots: &[String]) -> impl Iterator<Item = String> {
    // torchtitan has no optimizer state for a balancing bias.
    let slots = if param.balance_step.is_some() { &[] } else { slots };
    let slots = slots.iter().map(|slot| state_key(param.key(), slot).0);
    std::iter::once(param.key().to_owned()).chain(slots)
}
