//! Exports the embedding rows that a LoRA job trains. PEFT stores them whole, not as differences.

use dcp::{
    Dtype, Region,
    convert::{Error, Source, Tensor},
};
use hub::merged::{HF_VOCABULARY, VOCABULARY, peft_tokens};
use settings::Config;
use startup::model;

use super::tensor;

/// The tokens whose rows a job trains.
pub(super) fn trained(job: &Config) -> Vec<usize> {
    model::extensions(job).ok().and_then(|it| it.lora).map(|lora| lora.tokens).unwrap_or_default()
}

/// A tensor source with the `adapters`, plus the rows of the token `ids` in the merged `model`.
pub(super) struct WithTokens<'a> {
    pub(super) adapters: &'a dyn Source,
    pub(super) model: Option<Box<dyn Source>>,
    pub(super) ids: Vec<usize>,
}

impl WithTokens<'_> {
    /// The embedding and any untied head, with their names in transformers.
    fn matrices(&self) -> impl Iterator<Item = (&'static str, &dyn Source, Tensor)> {
        VOCABULARY.into_iter().zip(HF_VOCABULARY).filter_map(|(ours, theirs)| {
            let model = self.model.as_deref()?;
            Some((theirs, model, model.tensors().into_iter().find(|it| it.fqn == ours)?))
        })
    }

    /// `trainable_token_indices`, or null.
    pub(super) fn indices(&self) -> serde_json::Value {
        let modules = self.matrices().map(|(name, ..)| name.trim_end_matches(".weight"));
        let indices = modules.map(|module| (module, self.ids.clone())).collect();
        if self.ids.is_empty() { serde_json::Value::Null } else { indices }
    }
}

impl Source for WithTokens<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        let (mut all, count) = (self.adapters.tensors(), self.ids.len() as u64);
        for (name, _, matrix) in self.matrices() {
            all.push(tensor(&peft_tokens(name), Dtype::F32, &[count, matrix.shape[1]]));
        }
        all.sort_by(|a, b| a.fqn.cmp(&b.fqn));
        all
    }

    fn read(&self, wanted: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let found = self.matrices().find(|(name, ..)| peft_tokens(name) == wanted.fqn);
        let Some((_, model, matrix)) = found else {
            return self.adapters.read(wanted, region, into);
        };
        let rows = into.chunks_mut(size_of::<f32>() * region.sizes[1].max(1) as usize);
        self.ids[region.offsets[0] as usize..].iter().zip(rows).try_for_each(|(id, into)| {
            let mut row = region.clone();
            (row.offsets[0], row.sizes[0]) = (*id as u64, 1);
            model.read(&matrix, &row, into)
        })
    }
}
