//! A state dict whose tensors come from several others, under any name and in any dtype.

use std::collections::BTreeMap;

use super::reader::{Read, plain, read_bytes};
use super::{Error, Reader, Source, Tensor};
use crate::Region;
use crate::load::convert::convert;

/// Where a tensor of a [`Composed`] is read.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The index of the source.
    pub source: usize,
    /// The tensor in that source.
    pub stored: Tensor,
    /// For some rows of one matrix in a stack: the matrix's index, and the first row.
    pub within: Option<[u64; 2]>,
}

/// Reads each tensor from its [`Origin`], and casts it.
pub struct Composed<'a> {
    sources: Vec<Box<dyn Source + 'a>>,
    table: Table,
}

struct Table(BTreeMap<String, (Tensor, Origin)>);

impl<'a> Composed<'a> {
    /// Each origin must have its tensor's shape or more rows, and a dtype that can be cast to its own.
    pub fn new(
        sources: Vec<Box<dyn Source + 'a>>,
        tensors: impl IntoIterator<Item = (Tensor, Origin)>,
    ) -> Self {
        let entries = tensors.into_iter().map(|entry| (entry.0.fqn.clone(), entry));
        Self { sources, table: Table(entries.collect()) }
    }
}

impl Table {
    fn read(
        &self,
        reads: &[Read<'_>],
        name: &str,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let (tensor, origin) = self.0.get(name).ok_or_else(|| Error::Missing(name.into()))?;
        let (read, stored, mut region) = (reads[origin.source], &origin.stored, region.clone());
        if let Some([matrix, first_row]) = origin.within {
            region.offsets[0] += first_row;
            region.offsets.insert(0, matrix);
            region.sizes.insert(0, 1);
        }
        if stored.dtype == tensor.dtype {
            return read(stored, &region, into);
        }
        convert(stored.dtype, &read_bytes(read, stored, &region)?, tensor.dtype, into);
        Ok(())
    }
}

impl Source for Composed<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.table.0.values().map(|(tensor, _)| tensor.clone()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        let reads = Vec::from_iter(self.sources.iter().map(|source| plain(&**source)));
        let reads = Vec::from_iter(reads.iter().map(|read| read as Read<'_>));
        self.table.read(&reads, &tensor.fqn, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let readers = self.sources.iter().map(|source| source.reader()).collect::<Option<_>>()?;
        let table = &self.table;
        Some(Reader::join(readers, |reads, it, region, into| {
            table.read(reads, &it.fqn, region, into)
        }))
    }
}
