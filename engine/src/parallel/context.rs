//! Causal attention over sequences of which each rank has a part (context
//! parallelism).
//!
//! A sequence is cut into twice as many chunks as there are ranks, and a rank has one
//! from the front and its counterpart from the back: so all see as many keys (Llama 3,
//! arXiv 2407.21783, section 3.3.2). Queries stay; keys and values come by, those of
//! the rank before first, and what each adds is merged by the logarithms of the sums
//! of exponentials (Ring Attention, arXiv 2310.01889). The order is the same whether
//! they are gathered at once or handed round: so are the bits. On a GPU, the next keys and values
//! travel while attention to the current ones is computed.
//!
//! With a sliding window or chunked attention, only blocks within reach of the queries are computed.

mod blocks;

use std::cmp::Ordering;

use layouts::model::Local;
use tch::{Kind, Tensor};

pub(crate) use self::blocks::DocumentMask;
use self::blocks::{Block, Chunk, Pattern, chunks};
use super::softcap::Capped;
use super::tensor::{Group, Peers, Started, TIME};
use crate::{
    device::cuda::attention_kind,
    ffi::{cuda, link},
    model::{Error, batch::Sequences, fused::repeat_heads, unit::flash, windowed::Visible},
};

/// The dimension of the tokens in `[batch, heads, time, head_dim]`.
pub(crate) const TOKENS: i64 = 2;

/// The most queries in one block of local attention, which bounds the size of its mask.
const MAX_BLOCK: i64 = 1024;

/// What of attention is computed at once: outputs, and the logarithm of the sum of
/// exponentials for each query, both in f32.
struct Partial {
    out: Tensor,
    sums: Tensor,
}

/// Attention of `query` `[batch, heads, time, head_dim]` over the keys and values
/// (fewer heads where they are grouped) of all ranks. Tokens see those of their own document that
/// are `local`, and `cap` is the soft cap of the logits. `sinks` has one logit for each head.
///
/// With `documents`, which must describe the same visible keys, FlashAttention replaces masks.
pub(crate) fn attend(
    [query, key, value]: [&Tensor; 3],
    peers: &Peers,
    sequences: &Sequences,
    (local, cap): (Option<Local>, Option<f64>),
    sinks: Option<&Tensor>,
    documents: Option<DocumentMask>,
) -> Result<Tensor, Error> {
    let (queries, own) = (query.f_detach()?, Tensor::f_stack(&[key, value], 0)?.f_detach()?);
    let ring = Ring { cap, ..Ring::new(peers, sequences, local, documents)? };
    let logits = sinks.map(|sinks| sinks.f_detach()?.f_view([1, -1, 1])).transpose()?;
    let Partial { out, sums } =
        crate::autograd::no_grad(|| ring.forward(&queries, &own, logits.as_ref()))?;
    let out = out.f_to_kind(query.kind())?;
    let merged = Partial { out: out.f_detach()?, sums };
    link(&out, &Vec::from_iter([query, key, value].into_iter().chain(sinks)), move |gradient| {
        let mut gradients = ring.backward(gradient, &queries, &own, &merged)?;
        if let Some(logits) = &logits {
            gradients.push(sink_gradient(logits, gradient, &merged.out, &merged.sums)?);
        }
        Ok(gradients)
    })?;
    Ok(out)
}

/// Who attends together, and how.
struct Ring {
    group: Group,
    /// Keys and values are handed round instead of gathered.
    rotates: bool,
    /// For each of this rank's tokens, how many earlier ones it sees, `[batch or 1, time]`. `None`
    /// if it sees all, or if there are `documents`.
    reach: Option<Tensor>,
    /// The size of the window or of the chunks.
    span: Option<i64>,
    /// The soft cap of the logits.
    cap: Option<f64>,
    documents: Option<DocumentMask>,
}

/// What is added to the logarithm of a probability that is to be 0, in any type.
pub(crate) const UNSEEN: f64 = -3e4;

impl Ring {
    fn new(
        peers: &Peers,
        sequences: &Sequences,
        local: Option<Local>,
        documents: Option<DocumentMask>,
    ) -> Result<Self, Error> {
        let group = peers.context.clone();
        let span = local.map(|(Local::Window(size) | Local::Chunks(size))| size as i64);
        let reach = match local {
            _ if documents.is_some() => None,
            None => sequences.own_positions(&group)?,
            Some(Local::Window(size)) => {
                Some(sequences.positions(&group)?.f_clamp_max(size as i64 - 1)?)
            }
            Some(Local::Chunks(size)) => {
                Some(sequences.positions(&group)?.f_remainder(size as i64)?)
            }
        };
        Ok(Self { group, rotates: peers.rotates, reach, span, cap: None, documents })
    }

    fn forward(
        &self,
        query: &Tensor,
        own: &Tensor,
        sinks: Option<&Tensor>,
    ) -> Result<Partial, Error> {
        // Otherwise the first block has all queries.
        let starts_empty = self.span.is_some() || sinks.is_some() || self.documents.is_some();
        let mut merged = starts_empty.then(|| Partial::empty(query, sinks)).transpose()?;
        self.visit(own, |source, pair| {
            for block in self.blocks(source, query) {
                let visible = self.visible(source, &block, query)?;
                let query = block.queries(query)?;
                let [key, value] = heads(pair, &block, &query)?;
                let [out, sums] = visible.attention([&query, &key, &value], self.cap)?;
                let part = Partial { out: out.f_to_kind(Kind::Float)?, sums };
                merged = Some(match merged.take() {
                    Some(merged) => merged.merge(&part, &block)?,
                    None => part,
                });
            }
            Ok(())
        })?;
        merged.ok_or_else(|| Error::torch("a group without ranks"))
    }

    /// The gradients of query, key and value. Those of keys and values travel with them and
    /// end at their owner.
    fn backward(
        &self,
        gradient: &Tensor,
        query: &Tensor,
        own: &Tensor,
        merged: &Partial,
    ) -> Result<Vec<Tensor>, Error> {
        let exact = (Kind::Float, query.device());
        let for_query = Tensor::f_zeros(query.size(), exact)?;
        let mut travelling: Option<Started> = None;
        self.visit(own, |source, pair| {
            let mut sum = None;
            // The sum so far arrives while the first block is computed.
            let mut arrived = || match travelling.take() {
                Some(sum) => sum.wait(),
                None => Ok(Tensor::f_zeros(own.size(), exact)?),
            };
            for block in self.blocks(source, query) {
                let visible = self.visible(source, &block, query)?;
                let part = |whole: &Tensor| block.queries(whole);
                let query = part(query)?;
                let [key, value] = heads(pair, &block, &query)?;
                let [gradient, out, sums] = [gradient, &merged.out, &merged.sums].map(part);
                let inputs = [&gradient?, &query, &key, &value, &out?, &sums?.f_contiguous()?];
                let [of_query, of_key, of_value] = visible.attention_backward(inputs, self.cap)?;
                _ = part(&for_query)?.f_add_(&of_query)?;
                let all = sum.take().map_or_else(&mut arrived, Ok)?;
                for (index, of) in (0..).zip([of_key, of_value]) {
                    // The query heads of a group share one key: its gradient is their sum.
                    let of = of.f_unflatten(1, [pair.size()[2], -1])?;
                    let of = of.f_sum_dim_intlist([2].as_slice(), false, Kind::Float)?;
                    _ = block.keys(&all.f_get(index)?)?.f_add_(&of)?;
                }
                sum = Some(all);
            }
            let sum = sum.map_or_else(arrived, Ok)?;
            travelling = Some(self.group.pass_on(&sum)?);
            Ok(())
        })?;
        let Some(sum) = travelling else { return Err(Error::torch("a group without ranks")) };
        let (sum, kind) = (sum.wait()?, query.kind());
        Ok(vec![
            for_query.f_to_kind(kind)?,
            sum.f_get(0)?.f_to_kind(kind)?,
            sum.f_get(1)?.f_to_kind(kind)?,
        ])
    }

    /// Calls `see` with every rank and its keys and values, `[2, batch, heads, time,
    /// head_dim]`: this one's, then that of the rank before, and so on round the group.
    fn visit(
        &self,
        own: &Tensor,
        mut see: impl FnMut(usize, &Tensor) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Self { group, rotates, .. } = self;
        let (rank, size) = (group.rank(), group.size());
        let (mut arriving, mut all) = (None::<Started>, None);
        let mut here = own.shallow_clone();
        for distance in 0..size {
            let source = (rank + size - distance) % size;
            match arriving.take() {
                Some(next) if *rotates => here = next.wait()?,
                Some(gather) => all = Some(gather.wait()?),
                None => {}
            }
            if let Some(all) = &all {
                here = all.f_get(source as i64)?;
            } else if distance + 1 < size {
                arriving =
                    Some(if *rotates { group.pass_on(&here) } else { group.start_stack(own) }?);
            }
            see(source, &here)?;
        }
        Ok(())
    }

    /// What this rank's `query` may see of the keys of `source`.
    fn blocks(&self, source: usize, query: &Tensor) -> Vec<Block> {
        let samples = (0, query.size()[0]);
        let time = query.size()[TOKENS as usize];
        let half = time / 2;
        let rank = self.group.rank();
        let ranks = self.group.size();
        if let Some(documents) = &self.documents {
            return documents.blocks([rank, source, ranks], half);
        }
        let Some(span) = self.span else {
            let (rows, columns) = match source.cmp(&rank) {
                Ordering::Less => ((0, time), (0, half)),
                Ordering::Equal => ((0, time), (0, time)),
                Ordering::Greater => ((half, half), (0, time)),
            };
            // A rank's two chunks in their order are a sequence of their own.
            let pattern = if source == rank { Pattern::Causal } else { Pattern::All };
            return vec![Block { samples, rows, columns, pattern }];
        };
        let mut blocks = Vec::new();
        for Chunk { offset: row, start: queries } in chunks(rank, ranks, half) {
            for at in (0..half).step_by(MAX_BLOCK as usize) {
                let rows = (row + at, MAX_BLOCK.min(half - at));
                for Chunk { offset: column, start: keys } in chunks(source, ranks, half) {
                    let first = queries + at - keys;
                    let (start, end) = ((first + 1 - span).max(0), (first + rows.1).min(half));
                    let columns = (column + start, end - start);
                    let block = Block { samples, rows, columns, pattern: Pattern::Causal };
                    blocks.extend((start < end).then_some(block));
                }
            }
        }
        blocks
    }

    fn visible(&self, source: usize, block: &Block, query: &Tensor) -> Result<Visible, Error> {
        if let Some(mask) = self.mask(source, block, query)? {
            return Ok(Visible::Masked(mask));
        }
        match &block.pattern {
            Pattern::All => Ok(Visible::All),
            Pattern::Causal => Ok(Visible::Causal),
            Pattern::Documents(lengths) => flash::visible(lengths, None, query.device()),
        }
    }

    /// Hides the keys that are later than a query or beyond its reach: `[batch, 1, rows, columns]`.
    fn mask(&self, source: usize, block: &Block, query: &Tensor) -> Result<Option<Tensor>, Error> {
        let Some(reach) = &self.reach else { return Ok(None) };
        let time = query.size()[TOKENS as usize] * self.group.size() as i64;
        let all = Tensor::f_arange(time, (Kind::Int64, query.device()))?;
        let positions = |rank, (start, length): (i64, i64)| {
            Ok::<_, Error>(self.group.chunks_of(rank, &all, 0)?.f_narrow(0, start, length)?)
        };
        let last = positions(self.group.rank(), block.rows)?.f_unsqueeze(1)?;
        let first =
            last.f_sub(&reach.f_narrow(TIME, block.rows.0, block.rows.1)?.f_unsqueeze(2)?)?;
        let keys = positions(source, block.columns)?;
        let hidden = keys.f_lt_tensor(&first)?.f_logical_or(&keys.f_gt_tensor(&last)?)?;
        let mask = hidden.f_to_kind(query.kind())?.f_mul_scalar(UNSEEN)?.f_unsqueeze(1)?;
        Ok(Some(mask.f_expand([query.size()[0], 1, -1, -1], false)?))
    }
}

/// The gradient of sinks `[1, heads, 1]`, from the output, its gradient and its logsumexp.
pub(crate) fn sink_gradient(
    logits: &Tensor,
    gradient: &Tensor,
    out: &Tensor,
    logsumexp: &Tensor,
) -> Result<Tensor, Error> {
    let along = gradient.f_mul(out)?.f_sum_dim_intlist([3].as_slice(), false, logsumexp.kind())?;
    let lost = logits.f_sub(logsumexp)?.f_exp()?.f_mul(&along)?;
    Ok(lost.f_sum_dim_intlist([0, 2].as_slice(), false, None)?.f_neg()?)
}

/// Fused attention over one rank's keys and values: the output and its logsumexp.
pub(crate) fn attention(
    inputs: [&Tensor; 3],
    mask: Option<&Tensor>,
    causal: bool,
    cap: Option<f64>,
) -> Result<[Tensor; 2], Error> {
    let ([query, key, value], causal) = (inputs, causal && mask.is_none());
    if let Some(cap) = cap {
        return Capped { cap, mask, causal }.forward(inputs);
    }
    if attention_kind(query)? != query.kind() {
        let ([query, key, value], mask) = (inputs.map(widened), mask.map(widened).transpose()?);
        let [out, logsumexp] = cuda::attention([&query?, &key?, &value?], mask.as_ref(), causal)?;
        return Ok([out.f_to_kind(inputs[0].kind())?, logsumexp]);
    }
    if query.device().is_cuda() {
        return cuda::attention(inputs, mask, causal);
    }
    let forward = Tensor::f_internal_scaled_dot_product_flash_attention_for_cpu;
    Ok(forward(query, key, value, 0.0, causal, mask, None)?.into())
}

/// The gradients of query, key and value.
pub(crate) fn attention_backward(
    inputs: [&Tensor; 6],
    mask: Option<&Tensor>,
    causal: bool,
    cap: Option<f64>,
) -> Result<[Tensor; 3], Error> {
    let [gradient, query, key, value, out, logsumexp] = inputs;
    let causal = causal && mask.is_none();
    if let Some(cap) = cap {
        return Capped { cap, mask, causal }.backward(inputs);
    }
    // Wide heads are not padded.
    let is_narrow = query.size4()?.3 <= flash::wide::NARROW;
    if mask.is_none() && is_narrow && flash::suits([query, key, value])? {
        return flash::backward(inputs, causal);
    }
    if attention_kind(query)? != query.kind() {
        let ([a, b, c, d, e, f], mask) = (inputs.map(widened), mask.map(widened).transpose()?);
        let wide = [a?, b?, c?, d?, e?, f?];
        let gradients = cuda::attention_backward(wide.each_ref(), mask.as_ref(), causal)?;
        let [query, key, value] = gradients.map(|x| x.f_to_kind(query.kind()));
        return Ok([query?, key?, value?]);
    }
    if query.device().is_cuda() {
        return cuda::attention_backward(inputs, mask, causal);
    }
    let backward = Tensor::f_internal_scaled_dot_product_flash_attention_for_cpu_backward;
    Ok(backward(gradient, query, key, value, out, logsumexp, 0.0, causal, mask, None)?.into())
}

fn widened(x: &Tensor) -> Result<Tensor, Error> {
    Ok(x.f_to_kind(Kind::Float)?)
}

/// Keys and values of some tokens, one for each head of the queries.
fn heads(pair: &Tensor, block: &Block, query: &Tensor) -> Result<[Tensor; 2], Error> {
    let head = |index| -> Result<Tensor, Error> {
        let seen = block.keys(&pair.f_get(index)?)?;
        repeat_heads(&seen, query.size()[1])
    };
    Ok([head(0)?, head(1)?])
}

impl Partial {
    /// That of queries that have seen nothing but their `sinks`.
    fn empty(query: &Tensor, sinks: Option<&Tensor>) -> Result<Self, Error> {
        let (shape, exact) = (query.size(), (Kind::Float, query.device()));
        let mut sums = Tensor::f_full(&shape[..3], f64::NEG_INFINITY, exact)?;
        sinks.map(|sinks| sums.f_copy_(sinks)).transpose()?;
        Ok(Self { out: Tensor::f_zeros(&shape, exact)?, sums })
    }

    /// Adds what the queries of a block saw.
    fn merge(self, other: &Self, block: &Block) -> Result<Self, Error> {
        let mut out = block.queries(&self.out)?;
        let mut sums = block.queries(&self.sums)?;
        let both = sums.f_logaddexp(&other.sums)?;
        let share = |sums: &Tensor| sums.f_sub(&both)?.f_exp()?.f_unsqueeze(-1);
        let merged = out.f_mul(&share(&sums)?)?.f_add(&other.out.f_mul(&share(&other.sums)?)?)?;
        out.f_copy_(&merged)?;
        sums.f_copy_(&both)?;
        Ok(self)
    }
}
