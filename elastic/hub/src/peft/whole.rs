//! The whole tensors that PEFT saves beside an adapter: those of `modules_to_save`, trained biases,
//! and the embedding and the head if they have an adapter or were resized.

use std::{collections::BTreeMap, rc::Rc};

use dcp::{
    Region,
    convert::{
        Error, Source, Tensor, WeightFiles,
        composed::{Composed, Origin},
        experts,
    },
};

use super::{
    is_vocabulary,
    keys::{self, Part},
};
use crate::merged::HF_VOCABULARY;

/// Where the output head comes from if the adapter has not saved one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Head {
    /// The model's own, or none if it stays tied.
    Unchanged,
    /// A copy of the base model's embedding.
    BaseEmbedding,
    /// A copy of the embedding that the adapter has saved, or else of the base model's.
    Embedding,
}

/// The whole tensors in an adapter's file, under their names in transformers.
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
        let all = BTreeMap::from_iter(file.tensors().into_iter().filter_map(entry));
        // Beside the trained weight of a resized module in `modules_to_save`, PEFT saves both
        // parts of its wrapper: that weight again, and the untrained one.
        let is_extra = |name: &str| {
            keys::WRAPPED.iter().any(|part| {
                name.split_once(part)
                    .is_some_and(|(module, _)| all.contains_key(&format!("{module}.weight")))
            })
        };
        let mut tensors = all.clone();
        tensors.retain(|name, _| !is_extra(name));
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

/// A base model in which the [`Saved`] tensors replace the original ones.
pub(super) fn replace(
    base: Box<dyn Source>,
    saved: Saved,
    head: Head,
) -> Result<Box<dyn Source>, Error> {
    if saved.tensors.is_empty() && head == Head::Unchanged {
        return Ok(base);
    }
    let head_name = HF_VOCABULARY[1];
    let of_saved = |stored| Origin { source: 0, stored, within: None };
    let of_base = |stored| Origin { source: 1, stored, within: None };
    let entry = |stored: Tensor| (stored.fqn.clone(), of_base(stored));
    let mut tensors = BTreeMap::from_iter(base.tensors().into_iter().map(entry));
    let embedding = |tensors: &BTreeMap<String, Origin>| {
        tensors.iter().find_map(|(name, entry)| keys::is_embedding(name).then(|| entry.clone()))
    };
    let base_embedding = embedding(&tensors);
    let saved = experts::stack(saved)?;
    let mut saved_head = None;
    for stored in saved.tensors() {
        if stored.fqn == head_name {
            saved_head = Some(of_saved(stored));
            continue;
        }
        let names = keys::stored_names(&stored.fqn);
        let Some(name) = names.into_iter().find(|name| tensors.contains_key(name)) else {
            let detail = "the adapter has this tensor, but its base model does not".into();
            return Err(Error::Name { fqn: stored.fqn, detail });
        };
        tensors.insert(name, of_saved(stored));
    }
    let new_head = saved_head.or(match head {
        Head::Unchanged => None,
        Head::BaseEmbedding => base_embedding,
        Head::Embedding => embedding(&tensors),
    });
    tensors.extend(new_head.map(|found| (head_name.to_owned(), found)));
    let matrices = saved.tensors().into_iter().filter(|it| is_vocabulary(&it.fqn));
    let vocab_size = matrices.filter_map(|it| it.shape.first().copied()).max();
    for (name, Origin { stored, .. }) in tensors.iter().filter(|(name, _)| is_vocabulary(name)) {
        if stored.shape.first().copied() < vocab_size {
            let detail = "the adapter has new tokens, but PEFT has not saved their rows: list both \
                          the embedding and the head in modules_to_save, or merge the model in \
                          the script that has trained it";
            return Err(Error::Name { fqn: name.clone(), detail: detail.into() });
        }
    }
    let tensors = tensors.into_iter().map(|(name, origin)| {
        let mut tensor = renamed(&origin.stored, &name);
        // If the vocabulary has shrunk, PEFT may have saved only one of its two matrices.
        if is_vocabulary(&name)
            && let Some(rows) = tensor.shape.first_mut()
        {
            *rows = vocab_size.unwrap_or(u64::MAX).min(*rows);
        }
        (tensor, origin)
    });
    Ok(Box::new(Composed::new(vec![Box::new(saved), base], tensors)))
}

fn renamed(stored: &Tensor, name: &str) -> Tensor {
    Tensor { fqn: name.to_owned(), path: vec![name.into()], ..stored.clone() }
}
