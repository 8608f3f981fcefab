//! The whole tensors that PEFT saves beside an adapter: those of `modules_to_save`, and the
//! embedding and the head if they have an adapter or were resized.

use std::collections::BTreeMap;

use dcp::{
    Checkpoint, Region,
    convert::{Error, Source, Tensor},
};

use crate::merged::HF_VOCABULARY;

/// The model's name for a tensor of an adapter's file, if that replaces one of the model's.
pub(crate) fn replaced(fqn: &str) -> Option<String> {
    let name = fqn.strip_prefix("base_model.model.")?;
    let is_adapter = name.contains(".lora_") || name.contains(".trainable_tokens_");
    (!is_adapter).then(|| name.replace(".token_adapter.", ".").replace(".base_layer.", "."))
}

/// A model in which those tensors are replaced.
pub(crate) struct Replaced {
    base: Box<dyn Source>,
    file: Checkpoint,
    /// Each tensor, the stored one that it is, and whether that is in the adapter's file.
    tensors: BTreeMap<String, (Tensor, Tensor, bool)>,
}

impl Replaced {
    /// With `unties`, a tied head that is not replaced stays what the embedding was.
    pub(crate) fn over(
        base: Box<dyn Source>,
        file: Checkpoint,
        unties: bool,
    ) -> Result<Box<dyn Source>, Error> {
        let entry = |name: String, stored: Tensor, is_saved| {
            let tensor =
                Tensor { path: vec![name.as_str().into()], fqn: name.clone(), ..stored.clone() };
            (name, (tensor, stored, is_saved))
        };
        let saved =
            Source::tensors(&file).into_iter().filter_map(|it| Some((replaced(&it.fqn)?, it)));
        let saved = Vec::from_iter(saved);
        if saved.is_empty() {
            return Ok(base);
        }
        let own = base.tensors().into_iter().map(|it| entry(it.fqn.clone(), it, false));
        let (mut tensors, [embedding, head]) = (BTreeMap::from_iter(own), HF_VOCABULARY);
        let tied = tensors.get(embedding).filter(|_| unties).map(|(_, stored, _)| stored.clone());
        tensors.extend(tied.map(|stored| entry(head.into(), stored, false)));
        for (name, stored) in saved {
            if !tensors.contains_key(&name) && name != head {
                let detail = "of the adapter is not a tensor of its base model".into();
                return Err(Error::Name { fqn: stored.fqn, detail });
            }
            tensors.extend([entry(name, stored, true)]);
        }
        Ok(Box::new(Self { base, file, tensors }))
    }
}

impl Source for Replaced {
    fn tensors(&self) -> Vec<Tensor> {
        self.tensors.values().map(|(tensor, ..)| tensor.clone()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        match self.tensors.get(&tensor.fqn) {
            Some((_, stored, true)) => Source::read(&self.file, stored, region, into),
            Some((_, stored, false)) => self.base.read(stored, region, into),
            None => Err(Error::Missing(tensor.fqn.clone())),
        }
    }
}
