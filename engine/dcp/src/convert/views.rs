//! Lazy views that stack, slice or transpose the matrices of a state dict ([`Source`]).

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;

use super::{
    Error, Object, Reader, Source, Tensor,
    reader::{Read, plain, read_bytes},
};
use crate::{Dtype, Region, value::Value};

/// The size of the cache: a transposed view has at most two matrices side by side, gate and up.
const CACHED: usize = 2;

/// A source with tensors added, removed or rearranged.
pub struct Views<'a> {
    source: Box<dyn Source + 'a>,
    table: Table,
}

struct Table {
    views: BTreeMap<String, (Tensor, View)>,
    /// The latest matrices that were transposed. Reading columns instead would fetch every row
    /// again for each piece.
    cache: Mutex<VecDeque<(Matrix, Arc<Slot>)>>,
}

/// The elements of a matrix, once one thread has read them.
type Slot = Mutex<Option<Arc<Vec<u8>>>>;

pub(super) enum View {
    /// A tensor of the source.
    Whole(Tensor),
    Zeros,
    /// A stack of matrices along dimension 0. Each consists of one or more [`Matrix`] side by side.
    Stack(Vec<Vec<Matrix>>),
}

/// Rows of a matrix of the source, or of its transpose.
#[derive(Clone, PartialEq)]
pub(super) struct Matrix {
    pub(super) tensor: Tensor,
    /// The index along dimension 0, if the tensor has three dimensions.
    pub(super) index: Option<u64>,
    pub(super) transposed: bool,
    pub(super) first_row: u64,
}

impl Matrix {
    fn stored_shape(&self) -> [u64; 2] {
        self.tensor.shape.last_chunk().copied().unwrap_or_default()
    }

    fn read(&self, read: Read<'_>, at: [u64; 2], size: [u64; 2]) -> Result<Vec<u8>, Error> {
        let region = Region {
            offsets: self.index.into_iter().chain(at).collect(),
            sizes: self.index.map(|_| 1).into_iter().chain(size).collect(),
        };
        read_bytes(read, &self.tensor, &region)
    }
}

impl<'a> Views<'a> {
    /// Everything in `source`, unchanged.
    pub fn of(source: impl Source + 'a) -> Self {
        let whole = |own: Tensor| (own.fqn.clone(), (own.clone(), View::Whole(own)));
        let views = source.tensors().into_iter().map(whole).collect();
        Self { source: Box::new(source), table: Table { views, cache: Mutex::default() } }
    }

    /// Adds a float32 tensor of zeros, unless there is one of that name.
    pub fn or_zeros(&mut self, fqn: &str, shape: Vec<u64>) {
        self.table.views.entry(fqn.into()).or_insert((named(fqn, Dtype::F32, shape), View::Zeros));
    }

    /// Removes the tensors that `keep` rejects.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.table.views.retain(|fqn, _| keep(fqn));
    }

    pub(super) fn contains(&self, fqn: &str) -> bool {
        self.table.views.contains_key(fqn)
    }

    pub(super) fn take(&mut self, fqn: &str) -> Result<Tensor, Error> {
        let removed = self.table.views.remove(fqn);
        removed.map(|(tensor, _)| tensor).ok_or_else(|| Error::Missing(fqn.into()))
    }

    pub(super) fn add(
        &mut self,
        fqn: &str,
        dtype: Dtype,
        shape: Vec<u64>,
        view: View,
    ) -> Result<(), Error> {
        match self.table.views.insert(fqn.into(), (named(fqn, dtype, shape), view)) {
            None => Ok(()),
            Some(_) => Err(Error::Name { fqn: fqn.into(), detail: "is stored twice".into() }),
        }
    }
}

impl Table {
    fn read(
        &self,
        read: Read<'_>,
        tensor: &Tensor,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        match &self.views.get(&tensor.fqn).ok_or_else(|| Error::Missing(tensor.fqn.clone()))?.1 {
            View::Whole(own) => read(own, region, into)?,
            View::Zeros => into.fill(0),
            View::Stack(_) if region.is_empty() => {}
            View::Stack(stack) if region.sizes.len() == 2 => {
                self.read_joined(read, &stack[0], region, into)?
            }
            View::Stack(stack) => {
                let matrix_bytes = into.len() / region.sizes[0] as usize;
                let wanted = &stack[region.offsets[0] as usize..];
                for (matrices, into) in wanted.iter().zip(into.chunks_exact_mut(matrix_bytes)) {
                    self.read_joined(read, matrices, region, into)?;
                }
            }
        }
        Ok(())
    }

    fn read_matrix(
        &self,
        read: Read<'_>,
        matrix: &Matrix,
        at: [u64; 2],
        size: [u64; 2],
    ) -> Result<Vec<u8>, Error> {
        let at = [at[0] + matrix.first_row, at[1]];
        if !matrix.transposed {
            return matrix.read(read, at, size);
        }
        let slot = self.slot(matrix);
        let whole = match &mut *slot.lock() {
            Some(whole) => Arc::clone(whole),
            empty => {
                Arc::clone(empty.insert(matrix.read(read, [0, 0], matrix.stored_shape())?.into()))
            }
        };
        let item = matrix.tensor.dtype.size();
        let width = matrix.stored_shape()[1] as usize;
        let [row, column, rows, columns] = [at[0], at[1], size[0], size[1]].map(|n| n as usize);
        let mut out = vec![0; rows * columns * item];
        for (to, line) in whole.chunks_exact(width * item).skip(column).take(columns).enumerate() {
            // Each stored row (`line`) becomes column `to` of the output.
            let values = line.chunks_exact(item).skip(row);
            for (value, out_row) in values.zip(out.chunks_exact_mut(columns * item)) {
                out_row[to * item..][..item].copy_from_slice(value);
            }
        }
        Ok(out)
    }

    /// Returns a matrix's cache slot. Evicts older slots unless a thread is using them.
    fn slot(&self, matrix: &Matrix) -> Arc<Slot> {
        let mut cache = self.cache.lock();
        if let Some((_, slot)) = cache.iter().find(|(known, _)| known == matrix) {
            return Arc::clone(slot);
        }
        let (slot, mut age) = (Arc::default(), 0);
        cache.push_front((matrix.clone(), Arc::clone(&slot)));
        cache.retain(|(_, slot)| {
            age += 1;
            age <= CACHED || Arc::strong_count(slot) > 1
        });
        slot
    }

    /// Reads the last two dimensions of `region` from matrices that lie side by side.
    fn read_joined(
        &self,
        read: Read<'_>,
        matrices: &[Matrix],
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        let [[row, column], [rows, columns]] = [&region.offsets, &region.sizes]
            .map(|all| all.last_chunk::<2>().copied().unwrap_or_default());
        let mut start = 0;
        for matrix in matrices {
            let bytes = |elements: u64| elements as usize * matrix.tensor.dtype.size();
            let [stored_rows, stored_columns] = matrix.stored_shape();
            let end = start + if matrix.transposed { stored_rows } else { stored_columns };
            // This matrix supplies the columns `start..end`, of which the region wants `from..to`.
            let (from, to) = (column.max(start), (column + columns).min(end));
            if from < to {
                let part =
                    self.read_matrix(read, matrix, [row, from - start], [rows, to - from])?;
                let lines = part.chunks_exact(bytes(to - from));
                for (line, into) in lines.zip(into.chunks_exact_mut(bytes(columns))) {
                    into[bytes(from - column)..][..line.len()].copy_from_slice(line);
                }
            }
            start = end;
        }
        Ok(())
    }
}

pub(super) fn named(fqn: &str, dtype: Dtype, shape: Vec<u64>) -> Tensor {
    Tensor { fqn: fqn.into(), path: vec![fqn.into()], dtype, shape }
}

impl Source for Views<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.table.views.values().map(|(tensor, _)| tensor.clone()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        self.table.read(&plain(&*self.source), tensor, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let (table, reader) = (&self.table, self.source.reader()?);
        Some(reader.map(|read, tensor, region, into| table.read(read, tensor, region, into)))
    }

    fn objects(&self) -> Vec<Object> {
        self.source.objects()
    }

    fn value(&self, object: &Object) -> Result<Value, Error> {
        self.source.value(object)
    }

    fn archive(&self, object: &Object) -> Result<Option<Vec<u8>>, Error> {
        self.source.archive(object)
    }
}

impl Source for &dyn Source {
    fn tensors(&self) -> Vec<Tensor> {
        (**self).tensors()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        (**self).read(tensor, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        (**self).reader()
    }

    fn objects(&self) -> Vec<Object> {
        (**self).objects()
    }

    fn value(&self, object: &Object) -> Result<Value, Error> {
        (**self).value(object)
    }

    fn archive(&self, object: &Object) -> Result<Option<Vec<u8>>, Error> {
        (**self).archive(object)
    }
}
