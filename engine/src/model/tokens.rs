//! The embedding and the output head, with the rows that LoRA trains for some tokens. Every
//! tensor-parallel rank holds all those rows, as differences to the frozen ones.

use shards::layout::lanes::part_of;
use tch::Tensor;

use super::{Error, Unit, batch::upload};
use crate::parallel::tensor::TIME;

impl Unit<'_> {
    /// Embeds `ids`, and adds the trained difference for the tokens that have one.
    pub(super) fn embed_tokens(&self, ids: &Tensor) -> Result<Tensor, Error> {
        let frozen = self.embedding("tok_embeddings", ids)?;
        let Some((_, tokens)) = self.trained_tokens(ids)? else { return Ok(frozen) };
        let length = frozen.size()[TIME as usize];
        // Tensor-parallel ranks divide the sequence. Look this rank's ids up among the trained.
        let own =
            ids.f_narrow(TIME, self.peers.tensor.rank() as i64 * length, length)?.f_contiguous()?;
        let rows = own.f_bucketize(&tokens, false, false)?.f_clamp_max(tokens.size()[0] - 1)?;
        let is_frozen = tokens.f_take(&rows)?.f_ne_tensor(&own)?.f_unsqueeze(-1)?;
        let trained = self.rows("tok_embeddings.lora_tokens", &rows)?;
        Ok(frozen.f_add(&trained.f_masked_fill(&is_frozen, 0.0)?)?)
    }

    /// The logits of this rank's part of the vocabulary, from its normalized tokens.
    pub(super) fn logits(&self, x: &Tensor, vocab_size: usize) -> Result<Tensor, Error> {
        let x = self.gather(x)?;
        let frozen = self.linear("output", &x)?;
        let Some((ids, tokens)) = self.trained_tokens(&x)? else { return Ok(frozen) };
        let own = part_of(vocab_size, self.peers.tensor.rank(), self.peers.tensor.size());
        let (first, end) = (own.start as i64, own.end as i64);
        let [from, to] = [first, end].map(|bound| ids.partition_point(|id| *id < bound) as i64);
        let trained = self.linear("output.lora_tokens", &x)?.f_narrow(2, from, to - from)?;
        let columns = tokens.f_narrow(0, from, to - from)?.f_sub_scalar(first)?;
        Ok(frozen.f_index_add(2, &columns, &trained)?)
    }

    /// The sorted ids of the trained tokens, on the host and on the device of `x`, if any.
    fn trained_tokens(&self, x: &Tensor) -> Result<Option<(Vec<i64>, Tensor)>, Error> {
        let ids = self.extensions.lora.iter().flat_map(|lora| &lora.tokens);
        let ids = Vec::from_iter(ids.map(|id| *id as i64));
        let on_device = || upload(&Tensor::f_from_slice(&ids)?, x.device());
        Ok((!ids.is_empty()).then(on_device).transpose()?.map(|tokens| (ids, tokens)))
    }
}
