//! A state dict whose tensors come from several others, under any name and in any dtype.

use std::collections::BTreeMap;

use super::reader::{Read, plain, read_bytes};
use super::{Error, Reader, Source, Tensor};
use crate::load::convert::convert;
use crate::region::{Layout, Runs, strides};
use crate::{Dtype, Region};

/// Where a tensor of a [`Composed`] is read.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The index of the source.
    pub source: usize,
    /// The tensor in that source.
    pub stored: Tensor,
    /// Set if only a block comes from there. The tensor's other origins then give the rest.
    pub within: Option<Block>,
}

/// The same elements in two tensors. The dimensions correspond from the last one on, and those that
/// only one tensor has are of size 1.
#[derive(Clone, Debug)]
pub struct Block {
    /// In the tensor that is read.
    pub own: Region,
    /// In its origin.
    pub stored: Region,
    /// The last two dimensions are swapped.
    pub is_transposed: bool,
}

/// Reads each tensor from its [`Origin`], and casts it.
pub struct Composed<'a> {
    sources: Vec<Box<dyn Source + 'a>>,
    table: Table,
}

struct Table(BTreeMap<String, (Tensor, Vec<Origin>)>);

impl<'a> Composed<'a> {
    /// Each origin must have its tensor's shape or more rows, and a dtype that can be cast to its own.
    pub fn new(
        sources: Vec<Box<dyn Source + 'a>>,
        tensors: impl IntoIterator<Item = (Tensor, Origin)>,
    ) -> Self {
        let mut table = BTreeMap::new();
        for (tensor, origin) in tensors {
            table.entry(tensor.fqn.clone()).or_insert((tensor, Vec::new())).1.push(origin);
        }
        Self { sources, table: Table(table) }
    }
}

impl Block {
    /// The block as its origin sees it.
    #[must_use]
    pub fn reversed(&self) -> Self {
        Self { own: self.stored.clone(), stored: self.own.clone(), ..*self }
    }

    /// For a `part` of the block: its region in the origin, and its layout once that is read.
    fn locate(&self, part: &Region) -> (Region, Layout) {
        let mut wanted = self.stored.clone();
        let mut dims = Vec::from_iter((0..wanted.sizes.len()).rev());
        dims[..2 * usize::from(self.is_transposed)].reverse();
        let pairs = (0..part.sizes.len()).rev().zip(dims);
        for (own, stored) in pairs.clone() {
            wanted.offsets[stored] += part.offsets[own] - self.own.offsets[own];
            wanted.sizes[stored] = part.sizes[own];
        }
        let packed = strides(&wanted.sizes);
        let mut steps = vec![0; part.sizes.len()];
        pairs.for_each(|(own, stored)| steps[own] = packed[stored]);
        (wanted, Layout::strided(part, 0, steps))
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
        let (tensor, origins) = self.0.get(name).ok_or_else(|| Error::Missing(name.into()))?;
        for Origin { source, stored, within } in origins {
            let read =
                |region: &_, into: &mut _| cast(reads[*source], stored, region, tensor.dtype, into);
            let Some(block) = within else { return read(region, into) };
            let Some(part) = region.intersect(&block.own) else { continue };
            let (wanted, layout) = block.locate(&part);
            if part == *region && !block.is_transposed {
                return read(&wanted, into);
            }
            let item = tensor.dtype.size();
            let mut bytes = vec![0; part.elements() as usize * item];
            read(&wanted, &mut bytes[..])?;
            let runs = Runs::new(&part, &layout, &Layout::packed(region));
            let length = runs.len as usize * item;
            for (from, to) in runs.map(|(from, to)| (from as usize * item, to as usize * item)) {
                into[to..][..length].copy_from_slice(&bytes[from..][..length]);
            }
        }
        Ok(())
    }
}

fn cast(
    read: Read<'_>,
    stored: &Tensor,
    region: &Region,
    to: Dtype,
    into: &mut [u8],
) -> Result<(), Error> {
    if stored.dtype == to {
        return read(stored, region, into);
    }
    convert(stored.dtype, &read_bytes(read, stored, region)?, to, into);
    Ok(())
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
