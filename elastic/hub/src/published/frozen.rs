//! Compares the weights that a job has not trained with those in the model's files.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use dcp::{
    Dtype, Region,
    convert::{Source, Tensor, read_ahead},
    load::convert::{convert, is_possible},
};
use sha2::{Digest, Sha256};
use tiny_keccak::{Hasher, Shake};

use super::{Layout, Model, Names, is_float};

const ELEMENTS_PER_READ: u64 = 1 << 22;
/// The bytes that give one sum of a checksum.
const BLOCK: usize = 4096;

impl Model {
    /// Fails if a tensor does not begin with its `samples`, apart from rounding to 16 bits.
    pub fn check_samples(&self, samples: &BTreeMap<String, Vec<f32>>) -> Result<()> {
        let tensors = self.by_name();
        let names = Names::new(tensors.keys());
        for (name, expected) in samples {
            let Some(tensor) = names.find(name).map(|name| &tensors[name]) else { continue };
            let mut region = Region::whole(&tensor.shape);
            let Some((columns, others)) = region.sizes.split_last_mut() else { continue };
            if !self.is_comparable(tensor) {
                continue;
            }
            *columns = (*columns).min(expected.len() as u64);
            others.fill(1);
            let mut stored = vec![0; region.elements() as usize * tensor.dtype.size()];
            self.weights.read(tensor, &region, &mut stored)?;
            let expected = Vec::from_iter(expected.iter().flat_map(|it| it.to_le_bytes()));
            ensure!(is_close(&cast(stored, tensor.dtype, Dtype::F32), &expected), other(name));
        }
        Ok(())
    }

    /// Fails if a tensor that a checkpoint has `omitted` has another checksum.
    pub fn check_omitted(&self, layout: &Layout, omitted: &BTreeMap<String, String>) -> Result<()> {
        use Dtype::{BF16, F16, F32, F64};
        let tensors = self.by_name();
        // The dtypes in which a script may have loaded a weight, and then held it.
        let mut casts = [
            [BF16, BF16],
            [F32, F32],
            [F16, F16],
            [BF16, F32],
            [F16, F32],
            [F16, BF16],
            [BF16, F16],
            [F64, F64],
        ];
        for (name, loaded) in &layout.tensors {
            let Some(sum) = loaded.key.as_ref().and_then(|key| omitted.get(key)) else { continue };
            let is_alias = self.is_alias(name);
            ensure!(tensors.contains_key(name) || !loaded.is_new || is_alias, other(name));
            let tensor = tensors.get(name).filter(|it| self.is_comparable(it) && !is_alias);
            let Some(tensor) = tensor.filter(|it| is_float(it.dtype)) else { continue };
            let (rows, sum) = loaded.tokens.as_ref().map_or((&[][..], sum), |it| (&it.0, &it.1));
            let mut tries = 0;
            while checksum(&*self.weights, tensor, casts[0], rows)? != *sum {
                tries += 1;
                ensure!(tries < casts.len(), other(name));
                casts.swap(0, tries);
            }
        }
        Ok(())
    }

    /// Whether it has a tensor `name`, with other values than its tensor `other`.
    pub(crate) fn stores_other_values(&self, name: Option<&String>, other: &str) -> Result<bool> {
        let tensors = self.by_name();
        let pair = name.and_then(|name| tensors.get(name)).zip(tensors.get(other));
        pair.map_or(Ok(false), |(own, other)| self.differs(own, &*self.weights, other))
    }

    /// Whether one of the model's tensors has other values in `saved`, apart from rounding.
    pub(super) fn differs(
        &self,
        own: &Tensor,
        saved: &dyn Source,
        theirs: &Tensor,
    ) -> Result<bool> {
        if own.shape != theirs.shape
            || !self.is_comparable(own)
            || !is_possible(theirs.dtype, Dtype::F32)
        {
            return Ok(own.shape != theirs.shape);
        }
        read_ahead(&*self.weights, pieces(own), |first| {
            read_ahead(saved, pieces(theirs), |second| {
                for (first, second) in first.zip(second) {
                    let first = cast(first?, own.dtype, Dtype::F32);
                    if !is_close(&first, &cast(second?, theirs.dtype, Dtype::F32)) {
                        return Ok(true);
                    }
                }
                Ok(false)
            })
        })
    }

    /// transformers may round otherwise as it dequantizes.
    fn is_comparable(&self, tensor: &Tensor) -> bool {
        let place = self.places.get(&tensor.fqn).and_then(|it| it.1.first());
        let stored = self.dtypes.get(place.map_or(&tensor.fqn, |it| &it.0));
        stored.is_none_or(|it| *it == tensor.dtype)
            && is_possible(tensor.dtype, Dtype::F32)
            && !tensor.shape.contains(&0)
    }
}

fn other(name: &str) -> String {
    format!("the job's frozen weight {} is not that of the model's files", name.escape_debug())
}

/// Compares float32, to half a unit in the last place of bfloat16, and the smallest float16.
fn is_close(own: &[u8], other: &[u8]) -> bool {
    let pairs = own.as_chunks().0.iter().zip(other.as_chunks().0);
    let mut pairs = pairs.map(|(own, it)| (f32::from_le_bytes(*own), f32::from_le_bytes(*it)));
    own == other || !pairs.any(|(own, it)| (own - it).abs() > own.abs() / 256.0 + 6e-8)
}

fn cast(bytes: Vec<u8>, from: Dtype, to: Dtype) -> Vec<u8> {
    if from == to {
        return bytes;
    }
    let mut values = vec![0; bytes.len() / from.size() * to.size()];
    convert(from, &bytes, to, &mut values);
    values
}

/// Whole rows of a tensor that is not empty, in order.
fn pieces(tensor: &Tensor) -> impl Iterator<Item = (&Tensor, Region)> {
    let whole = Region::whole(&tensor.shape);
    let count =
        whole.elements().div_ceil(ELEMENTS_PER_READ).min(*tensor.shape.first().unwrap_or(&1));
    let piece = move |index| if count == 1 { whole.clone() } else { whole.shard(0, index, count) };
    (0..count).map(piece).filter(|it| !it.is_empty()).map(move |it| (tensor, it))
}

/// `checksum` of the package's `_model/frozen.py`, after two casts, and with zeros in some rows.
fn checksum(
    model: &dyn Source,
    tensor: &Tensor,
    [via, to]: [Dtype; 2],
    zeros: &[u64],
) -> Result<String> {
    let mut factors = [0; BLOCK];
    let mut shake = Shake::v128();
    shake.update(b"frozen");
    shake.finalize(&mut factors);
    let mut hash = Sha256::new_with_prefix(format!("torch.{} {:?}", to.torch_name(), tensor.shape));
    let mut add = |block: &[u8]| {
        let words = block.as_chunks().0.iter().zip(factors.as_chunks().0);
        let words =
            words.map(|(a, b)| u64::from_le_bytes(*a).wrapping_mul(u64::from_le_bytes(*b) | 1));
        hash.update(words.fold(0, u64::wrapping_add).to_le_bytes());
    };
    let mut rest = Vec::new();
    read_ahead(model, pieces(tensor), |stream| {
        for (bytes, (_, region)) in stream.zip(pieces(tensor)) {
            let mut bytes = cast(cast(bytes?, tensor.dtype, via), via, to);
            for (first, rows) in region.offsets.iter().zip(&region.sizes).take(1) {
                let width = bytes.len() / *rows as usize;
                let own =
                    zeros.iter().filter_map(|id| id.checked_sub(*first)).filter(|it| it < rows);
                own.for_each(|row| bytes[row as usize * width..][..width].fill(0));
            }
            rest.extend(bytes);
            rest.chunks_exact(BLOCK).for_each(&mut add);
            rest.drain(..rest.len() / BLOCK * BLOCK);
        }
        anyhow::Ok(())
    })?;
    rest.resize(rest.len().next_multiple_of(BLOCK), 0);
    rest.chunks(BLOCK).for_each(add);
    Ok(format!("{:.16}", hex::encode(hash.finalize())))
}
