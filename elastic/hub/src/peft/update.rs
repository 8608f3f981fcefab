//! Applies a PEFT adapter to a region of one tensor. A `[u8; 4]` is a little-endian float32.

use std::{ops::Range, sync::Arc};

use dcp::{
    Dtype, Region,
    convert::{Error, Source, Tensor},
    load::convert::convert,
};
use parking_lot::Mutex;

use crate::merged::{Read, add_product};

const ROWS_PER_READ: u64 = 1024;

/// One change. Its tensors are in the adapter's file.
pub(super) enum Update {
    LowRank(Box<LowRank>),
    /// Adds a multiple of a vector.
    Bias {
        bias: Tensor,
        scale: f32,
    },
    /// Replaces the rows of these tokens.
    Tokens {
        rows: Tensor,
        ids: Vec<u32>,
    },
}

/// `W + scale · B A` for a matrix, or for each matrix of stacked experts.
pub(super) struct LowRank {
    pub(super) a: Tensor,
    pub(super) b: Tensor,
    pub(super) scale: f32,
    pub(super) experts: Experts,
    /// The matrix gets the transpose of `B A`.
    pub(super) is_transposed: bool,
    /// The first row of the product to use. It is nonzero for the `up` half of `gate_up_proj`.
    pub(super) first_row: u64,
    pub(super) dora: Option<Dora>,
}

/// The index of the one expert that the factors apply to (0 without experts), or the expert count.
#[derive(Clone, Copy)]
pub(super) enum Experts {
    One(u64),
    /// `A` has the experts one after another, and `B` has them interleaved.
    All(u64),
}

/// DoRA (arXiv 2402.09353) rescales the weights of each output to a trained length.
pub(super) struct Dora {
    pub(super) magnitude: Tensor,
    /// Caches `magnitude / norm` for each output, which takes a pass over the whole matrix.
    pub(super) scales: Mutex<Option<Arc<[f32]>>>,
}

/// Where an update reads from.
pub(super) struct Inputs<'a> {
    pub(super) adapter: &'a dyn Source,
    pub(super) read_base: Read<'a>,
    /// The tensor that is changed, as the base model has it.
    pub(super) stored: &'a Tensor,
}

/// A part of one matrix.
#[derive(Clone)]
struct Block {
    expert: u64,
    rows: Range<u64>,
    columns: Range<u64>,
}

impl Update {
    pub(super) fn apply(
        &self,
        inputs: &Inputs,
        region: &Region,
        values: &mut [[u8; 4]],
    ) -> Result<(), Error> {
        let range = |dim: usize| region.offsets[dim]..region.offsets[dim] + region.sizes[dim];
        match self {
            Self::Bias { bias, scale } => {
                for (value, added) in values.iter_mut().zip(inputs.floats(bias, &[range(0)])?) {
                    *value = (f32::from_le_bytes(*value) + scale * added).to_le_bytes();
                }
            }
            Self::Tokens { rows, ids } => {
                let width = region.sizes[1] as usize;
                let trained = inputs.floats(rows, &[0..ids.len() as u64, range(1)])?;
                for (id, row) in ids.iter().map(|id| u64::from(*id)).zip(trained.chunks(width)) {
                    if range(0).contains(&id) {
                        let values = &mut values[(id - region.offsets[0]) as usize * width..];
                        values.iter_mut().zip(row).for_each(|(to, new)| *to = new.to_le_bytes());
                    }
                }
            }
            Self::LowRank(update) => {
                // The tensor is `[rows, columns]` or `[experts, rows, columns]`.
                let row_dim = region.sizes.len() - 2;
                let experts = if row_dim == 0 { 0..1 } else { range(0) };
                let elements = (region.sizes[row_dim] * region.sizes[row_dim + 1]) as usize;
                for (expert, values) in experts.zip(values.chunks_mut(elements)) {
                    let block = Block { expert, rows: range(row_dim), columns: range(row_dim + 1) };
                    update.apply(inputs, &block, values)?;
                }
            }
        }
        Ok(())
    }
}

impl LowRank {
    fn apply(&self, inputs: &Inputs, block: &Block, values: &mut [[u8; 4]]) -> Result<(), Error> {
        if matches!(self.experts, Experts::One(own) if own != block.expert) {
            return Ok(());
        }
        self.add(inputs, block, values)?;
        if let Some(dora) = &self.dora {
            let scales = self.dora_scales(dora, inputs, block.expert)?;
            for (value, output) in values.iter_mut().zip(self.outputs(block)) {
                *value = (f32::from_le_bytes(*value) * scales[output]).to_le_bytes();
            }
        }
        Ok(())
    }

    /// Adds `scale · B A`.
    fn add(&self, inputs: &Inputs, block: &Block, values: &mut [[u8; 4]]) -> Result<(), Error> {
        let (index, count) = match self.experts {
            Experts::One(_) => (0, 1),
            Experts::All(count) => (block.expert, count),
        };
        let rank = self.a.shape[0] / count;
        let read_a = |columns| inputs.floats(&self.a, &[index * rank..(index + 1) * rank, columns]);
        let read_b = |rows| {
            let all = inputs.floats(&self.b, &[rows, 0..rank * count])?;
            let own = all.into_iter().skip(index as usize).step_by(count as usize);
            Ok::<_, Error>(Vec::from_iter(own))
        };
        let rows = self.first_row + block.rows.start..self.first_row + block.rows.end;
        let columns = block.columns.clone();
        let width = (columns.end - columns.start) as usize;
        if self.is_transposed {
            let left = transposed(&read_a(rows)?, rank as usize);
            add_product(values, width, self.scale, &left, &transposed(&read_b(columns)?, width));
        } else {
            add_product(values, width, self.scale, &read_b(rows)?, &read_a(columns)?);
        }
        Ok(())
    }

    /// The output that each element of a block belongs to.
    fn outputs(&self, block: &Block) -> impl Iterator<Item = usize> + use<> {
        let is_transposed = self.is_transposed;
        let columns = block.columns.clone();
        block.rows.clone().flat_map(move |row| {
            columns.clone().map(move |column| if is_transposed { column } else { row } as usize)
        })
    }

    fn dora_scales(&self, dora: &Dora, inputs: &Inputs, expert: u64) -> Result<Arc<[f32]>, Error> {
        // Do not hold the lock during the pass: rayon may run another read on this thread.
        let cache = || dora.scales.lock();
        if let Some(scales) = cache().clone() {
            return Ok(scales);
        }
        let shape = &inputs.stored.shape;
        let row_dim = shape.len() - 2;
        let outputs = 0..dora.magnitude.shape[0];
        let magnitudes = inputs.floats(&dora.magnitude, &[outputs])?;
        let mut squares = vec![0.0_f64; magnitudes.len()];
        for first in (0..shape[row_dim]).step_by(ROWS_PER_READ as usize) {
            let rows = first..shape[row_dim].min(first + ROWS_PER_READ);
            let block = Block { expert, rows: rows.clone(), columns: 0..shape[row_dim + 1] };
            let ranges = [expert..expert + 1, rows, block.columns.clone()];
            let ranges = &ranges[ranges.len() - shape.len()..];
            let mut values = floats(inputs.read_base, inputs.stored, &region(ranges))?;
            self.add(inputs, &block, &mut values)?;
            for (value, output) in values.into_iter().zip(self.outputs(&block)) {
                squares[output] += f64::from(f32::from_le_bytes(value)).powi(2);
            }
        }
        let scale = |(magnitude, square): (f32, f64)| magnitude / square.sqrt() as f32;
        let scales: Arc<[f32]> = magnitudes.into_iter().zip(squares).map(scale).collect();
        *cache() = Some(scales.clone());
        Ok(scales)
    }
}

impl Inputs<'_> {
    /// A part of one of the adapter's tensors.
    fn floats(&self, tensor: &Tensor, ranges: &[Range<u64>]) -> Result<Vec<f32>, Error> {
        let read = |tensor: &_, region: &_, into: &mut _| self.adapter.read(tensor, region, into);
        Ok(floats(&read, tensor, &region(ranges))?.into_iter().map(f32::from_le_bytes).collect())
    }
}

/// A region of a tensor in float32.
pub(super) fn floats(read: Read, tensor: &Tensor, region: &Region) -> Result<Vec<[u8; 4]>, Error> {
    let mut values = vec![[0; 4]; region.elements() as usize];
    let mut bytes = vec![0; values.len() * tensor.dtype.size()];
    read(tensor, region, &mut bytes)?;
    convert(tensor.dtype, &bytes, Dtype::F32, values.as_flattened_mut());
    Ok(values)
}

fn region(ranges: &[Range<u64>]) -> Region {
    Region {
        offsets: ranges.iter().map(|range| range.start).collect(),
        sizes: ranges.iter().map(|range| range.end - range.start).collect(),
    }
}

/// Transposes a row-major matrix.
fn transposed(matrix: &[f32], rows: usize) -> Vec<f32> {
    let columns = matrix.len() / rows;
    (0..columns).flat_map(|column| matrix[column..].iter().step_by(columns)).copied().collect()
}
