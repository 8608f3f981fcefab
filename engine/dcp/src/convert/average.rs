//! The weighted mean of several state dicts, computed piece by piece.

use std::collections::BTreeMap;

use super::cast::is_float;
use super::reader::{Read, plain, read_bytes};
use super::{Error, Reader, Source, Tensor};
use crate::load::convert::{convert, is_possible as can_convert};
use crate::{Dtype, Region};

/// A state dict whose floating-point tensors are the weighted means of those of its sources.
pub struct Average<'a> {
    sources: Vec<&'a dyn Source>,
    terms: Terms,
}

/// The weight and the tensors of each source. Unlike the sources, threads can share them.
struct Terms(Vec<(f64, BTreeMap<String, Tensor>)>);

/// Averages sources with positive weights, summing in float64 and in their order. The last source
/// gives the dtypes, and the values of tensors that are not floating-point. Objects are left out.
/// Fails with [`Error::Name`] when the sources differ in a tensor's name, shape or kind of dtype,
/// and [`Error::Missing`] when there is no tensor.
pub fn average<'a>(weighted: &[(f64, &'a dyn Source)]) -> Result<Average<'a>, Error> {
    let by_name = |source: &dyn Source| -> BTreeMap<_, _> {
        source.tensors().into_iter().map(|tensor| (tensor.fqn.clone(), tensor)).collect()
    };
    let terms: Vec<_> =
        weighted.iter().map(|(weight, source)| (*weight, by_name(*source))).collect();
    let first = terms.first().map(|(_, first)| first).filter(|first| !first.is_empty());
    let first = first.ok_or_else(|| Error::Missing("tensor to average".into()))?;
    for (number, (_, other)) in (1..).zip(&terms) {
        for fqn in first.keys().chain(other.keys()) {
            let found = [first.get(fqn), other.get(fqn)];
            if !matches!(found, [Some(one), Some(other)] if are_alike(one, other)) {
                let [one, other] = found.map(|tensor| match tensor {
                    Some(Tensor { dtype, shape, .. }) => format!("{dtype} {shape:?}"),
                    None => "missing".into(),
                });
                let detail = format!("is {one} in source 1, but {other} in source {number}");
                return Err(Error::Name { fqn: fqn.clone(), detail });
            }
        }
    }
    let sources = weighted.iter().map(|(_, source)| *source).collect();
    Ok(Average { sources, terms: Terms(terms) })
}

fn are_alike(one: &Tensor, other: &Tensor) -> bool {
    one.shape == other.shape
        && (one.dtype == other.dtype || is_averaged(one.dtype) && is_averaged(other.dtype))
}

fn is_averaged(dtype: Dtype) -> bool {
    is_float(dtype) && can_convert(dtype, Dtype::F32)
}

impl Terms {
    fn read(
        &self,
        reads: &[Read<'_>],
        tensor: &Tensor,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let mut parts = Vec::new();
        for ((weight, stored), read) in self.0.iter().zip(reads) {
            let stored =
                stored.get(&tensor.fqn).ok_or_else(|| Error::Missing(tensor.fqn.clone()))?;
            parts.push((*weight, stored, *read));
        }
        if !is_averaged(tensor.dtype)
            && let Some((_, stored, read)) = parts.last()
        {
            return read(stored, region, into);
        }
        let mut sums = vec![0.0_f64; region.elements() as usize];
        for (weight, stored, read) in &parts {
            add(&mut sums, *weight, stored.dtype, read_bytes(*read, stored, region)?);
        }
        let total: f64 = parts.iter().map(|(weight, ..)| weight).sum();
        let means = sums.into_iter().map(|sum| sum / total);
        if tensor.dtype == Dtype::F64 {
            into.copy_from_slice(Vec::from_iter(means.map(f64::to_le_bytes)).as_flattened());
        } else {
            let means = Vec::from_iter(means.map(|mean| (mean as f32).to_le_bytes()));
            convert(Dtype::F32, means.as_flattened(), tensor.dtype, into);
        }
        Ok(())
    }
}

fn add(sums: &mut [f64], weight: f64, dtype: Dtype, mut bytes: Vec<u8>) {
    if dtype == Dtype::F64 {
        let values = sums.iter_mut().zip(bytes.as_chunks().0);
        return values.for_each(|(sum, value)| *sum += weight * f64::from_le_bytes(*value));
    }
    if dtype != Dtype::F32 {
        let narrow = std::mem::replace(&mut bytes, vec![0; sums.len() * 4]);
        convert(dtype, &narrow, Dtype::F32, &mut bytes);
    }
    for (sum, value) in sums.iter_mut().zip(bytes.as_chunks().0) {
        *sum += weight * f64::from(f32::from_le_bytes(*value));
    }
}

impl Source for Average<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.terms.0.last().iter().flat_map(|(_, last)| last.values().cloned()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let reads: Vec<_> = self.sources.iter().map(|source| plain(*source)).collect();
        let reads: Vec<_> = reads.iter().map(|read| read as Read<'_>).collect();
        self.terms.read(&reads, tensor, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let readers = self.sources.iter().map(|source| source.reader()).collect::<Option<_>>()?;
        let terms = &self.terms;
        Some(Reader::join(readers, |reads, tensor, region, into| {
            terms.read(reads, tensor, region, into)
        }))
    }
}
