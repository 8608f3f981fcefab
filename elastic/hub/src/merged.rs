//! A model's weights with a job's LoRA adapters merged in, or with a larger vocabulary.
//! `A` is `[rank, columns]` and `B` is `[rows, rank]`. A `[u8; 4]` is a little-endian float32.

use std::{collections::BTreeMap, ops::Range};

use dcp::{
    Checkpoint, Dtype, Region, TensorInfo,
    convert::{Error, Reader, Source, Tensor, cast},
    load::convert::{convert, is_possible as can_convert},
};
use rayon::prelude::*;

/// The names of the embedding and the output head, which have a row for each token.
pub const VOCABULARY: [&str; 2] = ["tok_embeddings.weight", "output.weight"];
/// The names of the embedding and the output head in transformers.
pub const HF_VOCABULARY: [&str; 2] = ["model.embed_tokens.weight", "lm_head.weight"];

/// Passed in place of `'A'` or `'B'` to select an adapter's rows of trained tokens.
const TOKENS: char = 'T';

/// [`Source::read`] as a function.
pub(crate) type Read<'a> = &'a dyn Fn(&Tensor, &Region, &mut [u8]) -> Result<(), Error>;

/// How a model is changed.
#[derive(Default)]
pub struct Changes {
    /// The tensors of the adapters.
    pub adapters: Option<Checkpoint>,
    /// The model has transformers' names.
    pub has_hf_names: bool,
    /// A weight `W` becomes `W + scale · B A`.
    pub scale: f32,
    /// The IDs of the trained tokens. The adapters hold a delta for the row of each.
    pub tokens: Vec<usize>,
    /// A smaller vocabulary gets new rows, each the mean of the old ones.
    pub vocab_size: u64,
    /// The output head is the embedding, unless an adapter on the head unties it.
    pub is_tied: bool,
}

/// A model with its [`Changes`]. Tensors that change are float32.
pub struct Merged<'a> {
    base: Box<dyn Source + 'a>,
    changes: Changes,
    weights: Weights,
}

/// By name: the merged tensor, its tensor in the base model, and the float32 mean row that fills
/// new rows (empty unless the vocabulary grows).
type Weights = BTreeMap<String, (Tensor, Tensor, Vec<[u8; 4]>)>;

/// The name of factor `A` or `B` of the adapter of a weight.
pub fn factor(weight: &str, which: char) -> String {
    format!("{}.lora_{which}.weight", weight.trim_end_matches(".weight"))
}

/// PEFT's name for the trained rows of one of [`HF_VOCABULARY`].
pub fn peft_tokens(weight: &str) -> String {
    let module = weight.trim_end_matches(".weight");
    format!("base_model.model.{module}.token_adapter.trainable_tokens_delta")
}

impl Changes {
    /// The rows of the adapter on the output head, if there is one.
    pub fn head_rows(&self) -> Option<u64> {
        self.factor(self.vocabulary()[1], 'B')?.shape.first().copied()
    }

    /// Returns a view of `base` that merges on each read. Fails if an adapter tensor does not fit.
    pub fn apply<'a>(self, base: Box<dyn Source + 'a>) -> Result<Merged<'a>, Error> {
        let [embedding, head] = self.vocabulary();
        let all = base.tensors().into_iter();
        let mut all = BTreeMap::from_iter(all.map(|it| (it.fqn.clone(), it)));
        if self.is_tied {
            all.remove(head);
            let untied_head = self.head_rows().and(all.get(embedding)).cloned();
            all.extend(untied_head.map(|it| (head.into(), it)));
        }
        let (mut weights, mut used) = (Weights::new(), Vec::new());
        for (fqn, stored) in all {
            let mut tensor = stored.clone();
            let mut mean = Vec::new();
            if let [rows, columns @ (1..)] = &mut tensor.shape[..] {
                if (fqn == embedding || fqn == head) && *rows < self.vocab_size {
                    (*rows, mean) = (self.vocab_size, mean_row(&*base, &stored)?);
                }
                let shape = [self.tokens.len() as u64, *columns];
                used.extend(self.factor(&fqn, TOKENS).filter(|it| it.shape == shape));
                if let Some((a, b)) = self.factor(&fqn, 'A').zip(self.factor(&fqn, 'B'))
                    && let [rank @ (1..), _] = a.shape[..]
                    && [a.shape, b.shape] == [[rank, *columns], [*rows, rank]]
                {
                    used.extend([a, b]);
                }
            }
            // The export of a job is float32 throughout.
            if !mean.is_empty() || self.adapters.is_some() {
                check(can_convert(stored.dtype, Dtype::F32), &fqn, "is not real-valued")?;
                tensor.fqn = fqn.clone();
                tensor.path = vec![(*fqn).into()];
                tensor.dtype = Dtype::F32;
            }
            weights.insert(fqn, (tensor, stored, mean));
        }
        for it in self.adapters.iter().flat_map(Checkpoint::tensors) {
            let is_known = used.contains(&it) || it.fqn.starts_with("optimizer.");
            check(is_known, it.fqn, "of the adapter cannot be merged into its base model")?;
        }
        Ok(Merged { base, changes: self, weights })
    }

    fn vocabulary(&self) -> [&'static str; 2] {
        if self.has_hf_names { HF_VOCABULARY } else { VOCABULARY }
    }

    fn factor(&self, weight: &str, which: char) -> Option<TensorInfo<'_>> {
        let name = match which {
            TOKENS => weight.replace(".weight", ".lora_tokens.weight"),
            _ => factor(weight, which),
        };
        self.adapters.as_ref()?.tensor(&name).filter(|it| can_convert(it.dtype, Dtype::F32))
    }

    /// Reads the part of a factor that affects `region` of `weight`. Empty without an adapter.
    fn read_factor(&self, weight: &str, which: char, region: &Region) -> Result<Vec<f32>, Error> {
        let Some((adapters, it)) = self.adapters.as_ref().zip(self.factor(weight, which)) else {
            return Ok(Vec::new());
        };
        let mut region = region.clone();
        let rank_dim = usize::from(which == 'B');
        (region.offsets[rank_dim], region.sizes[rank_dim]) = (0, it.shape[rank_dim]);
        let mut wide = vec![[0; 4]; region.elements() as usize];
        let bytes = adapters.read_vec(it.fqn, &region)?;
        convert(it.dtype, &bytes, Dtype::F32, wide.as_flattened_mut());
        Ok(wide.into_iter().map(f32::from_le_bytes).collect())
    }

    /// Reads `region` of a merged tensor: base or mean rows, plus token deltas, plus `scale · B A`.
    fn merge(
        &self,
        all: &Weights,
        read: Read,
        name: &str,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let (tensor, stored, mean) = all.get(name).ok_or_else(|| Error::Missing(name.into()))?;
        if tensor.dtype != Dtype::F32 || region.is_empty() {
            return read(stored, region, into);
        }
        let mut old = region.clone();
        let values = into.as_chunks_mut::<4>().0;
        let width = region.sizes.last().map_or(1, |size| *size as usize);
        if !mean.is_empty() {
            old.sizes[0] = old.sizes[0].min(stored.shape[0].saturating_sub(old.offsets[0]));
            let mean = &mean[old.offsets[1] as usize..][..width];
            values.chunks_mut(width).for_each(|row| row.copy_from_slice(mean));
        }
        let mut bytes = vec![0; old.elements() as usize * stored.dtype.size()];
        if !bytes.is_empty() {
            read(stored, &old, &mut bytes)?;
        }
        let old_values = &mut values[..old.elements() as usize];
        convert(stored.dtype, &bytes, Dtype::F32, old_values.as_flattened_mut());
        let trained = self.read_factor(name, TOKENS, region)?;
        for (id, new) in self.tokens.iter().zip(trained.chunks(width)) {
            let row = id.checked_sub(region.offsets[0] as usize);
            let row = row.and_then(|row| values.chunks_mut(width).nth(row));
            for (bytes, new) in row.into_iter().flatten().zip(new) {
                *bytes = (f32::from_le_bytes(*bytes) + new).to_le_bytes();
            }
        }
        let (a, b) = (self.read_factor(name, 'A', region)?, self.read_factor(name, 'B', region)?);
        add_product(values, width, self.scale, &b, &a);
        Ok(())
    }
}

/// Adds `scale · left right` to a matrix with `width` columns.
pub(crate) fn add_product(
    values: &mut [[u8; 4]],
    width: usize,
    scale: f32,
    left: &[f32],
    right: &[f32],
) {
    let rank = (right.len() / width).max(1);
    values.par_chunks_mut(width).zip(left.par_chunks(rank)).for_each(|(row, weights)| {
        let mut product = vec![0.0_f32; width];
        for (weight, summand) in weights.iter().zip(right.chunks(width)) {
            product.iter_mut().zip(summand).for_each(|(sum, value)| *sum += weight * value);
        }
        for (bytes, product) in row.iter_mut().zip(product) {
            *bytes = (f32::from_le_bytes(*bytes) + scale * product).to_le_bytes();
        }
    });
}

impl Source for Merged<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.weights.values().map(|(tensor, ..)| tensor.clone()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let read = |own: &_, region: &_, into: &mut _| self.base.read(own, region, into);
        self.changes.merge(&self.weights, &read, &tensor.fqn, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let (changes, all, reader) = (&self.changes, &self.weights, self.base.reader()?);
        Some(reader.map(|read, it, region, into| changes.merge(all, read, &it.fqn, region, into)))
    }
}

fn check(holds: bool, fqn: &str, detail: &str) -> Result<(), Error> {
    holds.then_some(()).ok_or_else(|| Error::Name { fqn: fqn.into(), detail: detail.into() })
}

/// Visits some rows of a model's matrix in order.
pub fn each_row(
    model: &dyn Source,
    matrix: &Tensor,
    rows: Range<u64>,
    mut visit: impl FnMut(&[f32]),
) -> Result<(), Error> {
    check(can_convert(matrix.dtype, Dtype::F32), &matrix.fqn, "is not real-valued")?;
    let model = cast(model, Some(Dtype::F32));
    let wide = Tensor { dtype: Dtype::F32, ..matrix.clone() };
    rows.clone().step_by(1024).try_for_each(|first| {
        let sizes = vec![1024.min(rows.end - first), wide.shape[1]];
        let mut bytes = vec![[0; 4]; (sizes[0] * sizes[1]) as usize];
        model.read(&wide, &Region { offsets: vec![first, 0], sizes }, bytes.as_flattened_mut())?;
        let values = Vec::from_iter(bytes.into_iter().map(f32::from_le_bytes));
        values.chunks(wide.shape[1] as usize).for_each(&mut visit);
        Ok(())
    })
}

/// Averages the rows in a fixed order, so that every rank gets the same bits (TRAJ-1).
fn mean_row(model: &dyn Source, matrix: &Tensor) -> Result<Vec<[u8; 4]>, Error> {
    let (rows, mut sums) = (matrix.shape[0], vec![0.0; matrix.shape[1] as usize]);
    let add = |row: &[f32]| sums.iter_mut().zip(row).for_each(|(sum, x)| *sum += f64::from(*x));
    each_row(model, matrix, 0..rows, add)?;
    Ok(sums.iter().map(|sum| ((sum / rows as f64) as f32).to_le_bytes()).collect())
}
