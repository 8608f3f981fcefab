//! The whole tensors that PEFT saves beside an adapter: those of `modules_to_save`, trained biases,
//! and the embedding and the head if they have an adapter or were resized.

use std::{collections::BTreeMap, rc::Rc};

use dcp::{
    Region,
    convert::{Error, Source, Tensor, WeightFiles, experts},
};

use super::keys::{self, Part};
use crate::merged::HF_VOCABULARY;

/// What the output head is, unless the adapter has saved one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Head {
    /// The model's own, or none if it stays tied.
    Unchanged,
    /// A copy of the base model's embedding.
    BaseEmbedding,
    /// A copy of the embedding that the adapter has saved, or else of the base model's.
    Embedding,
}

/// Those tensors under their names in transformers.
pub(super) struct Saved {
    file: Rc<WeightFiles>,
    tensors: BTreeMap<String, Tensor>,
}

impl Saved {
    pub(super) fn new(file: Rc<WeightFiles>) -> Self {
        let entry = |stored: Tensor| match keys::parse(&stored.fqn)? {
            (name, Part::Whole) => Some((keys::unwrapped(name), stored.clone())),
            _ => None,
        };
        let tensors = file.tensors().into_iter().filter_map(entry).collect();
        Self { file, tensors }
    }
}

impl Source for Saved {
    fn tensors(&self) -> Vec<Tensor> {
        self.tensors.iter().map(|(name, stored)| renamed(stored, name)).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let stored = self.tensors.get(&tensor.fqn);
        self.file.read(stored.ok_or_else(|| Error::Missing(tensor.fqn.clone()))?, region, into)
    }
}

/// A model in which those tensors are replaced.
pub(super) struct Replaced {
    /// The base model, and the saved tensors.
    sources: [Box<dyn Source>; 2],
    /// For each tensor: the stored one that it is, and the index of its source.
    tensors: BTreeMap<String, (Tensor, usize)>,
}

impl Replaced {
    pub(super) fn over(
        base: Box<dyn Source>,
        saved: Saved,
        head: Head,
    ) -> Result<Box<dyn Source>, Error> {
        if saved.tensors.is_empty() && head == Head::Unchanged {
            return Ok(base);
        }
        let head_name = HF_VOCABULARY[1];
        let entry = |stored: Tensor| (stored.fqn.clone(), (stored, 0));
        let mut tensors = BTreeMap::from_iter(base.tensors().into_iter().map(entry));
        let embedding = |tensors: &BTreeMap<String, (Tensor, usize)>| {
            tensors
                .iter()
                .find(|(name, _)| keys::is_embedding(name))
                .map(|(_, found)| found.clone())
        };
        let base_embedding = embedding(&tensors);
        let saved = experts::stack(saved)?;
        let mut saved_head = None;
        for stored in saved.tensors() {
            if stored.fqn == head_name {
                saved_head = Some((stored, 1));
                continue;
            }
            let names = keys::stored_names(&stored.fqn);
            let Some(name) = names.into_iter().find(|name| tensors.contains_key(name)) else {
                let detail = "the adapter has this tensor, but its base model does not".into();
                return Err(Error::Name { fqn: stored.fqn, detail });
            };
            tensors.insert(name, (stored, 1));
        }
        let new_head = saved_head.or(match head {
            Head::Unchanged => None,
            Head::BaseEmbedding => base_embedding,
            Head::Embedding => embedding(&tensors),
        });
        tensors.extend(new_head.map(|found| (head_name.to_owned(), found)));
        Ok(Box::new(Self { sources: [base, Box::new(saved)], tensors }))
    }
}

impl Source for Replaced {
    fn tensors(&self) -> Vec<Tensor> {
        self.tensors.iter().map(|(name, (stored, _))| renamed(stored, name)).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let found = self.tensors.get(&tensor.fqn);
        let (stored, source) = found.ok_or_else(|| Error::Missing(tensor.fqn.clone()))?;
        self.sources[*source].read(stored, region, into)
    }
}

fn renamed(stored: &Tensor, name: &str) -> Tensor {
    Tensor { fqn: name.to_owned(), path: vec![name.into()], ..stored.clone() }
}
