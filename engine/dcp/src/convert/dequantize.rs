//! Reads block-scaled FP8 weights (DeepSeek-V3) and MXFP4 experts (GPT-OSS) as float32.

use std::collections::BTreeMap;

use super::experts::stacked_name;
use super::hugging_face::odd;
use super::reader::{Read, plain, read_bytes};
use super::views::{Views, named};
use super::{Error, Reader, Source, Tensor};
use crate::load::convert::convert;
use crate::{Dtype, Region};

/// The rows and columns that share an FP8 scale in the built-in families.
pub(super) const FP8_BLOCK: [u64; 2] = [128; 2];
const FP8_SCALES: &str = "_scale_inv";
/// Values that share an MXFP4 exponent.
const MX_BLOCK: u64 = 32;
/// The value of each 4-bit E2M1 code.
const FP4: [f32; 16] =
    [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, -0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0];

/// A source without its scales, whose quantized tensors are float32.
pub struct Dequantized<'a> {
    source: Views<'a>,
    formats: Formats,
}

/// By name: each tensor as callers see it, and how the source stores it.
struct Formats(BTreeMap<String, (Tensor, Stored)>);

enum Stored {
    Plain,
    /// `values` is a matrix of one-byte codes, and `scales` has a factor for each of its blocks.
    Fp8 {
        values: Tensor,
        scales: Tensor,
        block: [u64; 2],
    },
    /// `scales` has `[experts, rows, blocks]` exponents, and `values` 32 4-bit codes for each.
    Mxfp4 {
        values: Tensor,
        scales: Tensor,
    },
}

impl<'a> Dequantized<'a> {
    /// `block` is the number of rows and of columns that share an FP8 scale. Neither may be 0.
    pub fn new(source: Views<'a>, block: [u64; 2]) -> Result<Self, Error> {
        let mut remaining: BTreeMap<_, _> =
            source.tensors().into_iter().map(|tensor| (tensor.fqn.clone(), tensor)).collect();
        let has_scales = remaining.keys().any(|fqn| fqn.ends_with(FP8_SCALES));
        let mut tensors = BTreeMap::new();
        // Values sort before their scales.
        while let Some((fqn, values)) = remaining.pop_first() {
            let mut take = |fqn: String| remaining.remove(&fqn).ok_or(Error::Missing(fqn));
            let experts = fqn.strip_suffix("_blocks").and_then(|name| name.split_once(".experts."));
            let entry = if let Some((module, name)) = experts {
                let scales = take(format!("{module}.experts.{name}_scales"))?;
                mxfp4(&stacked_name(module, name), values, scales)?
            } else if has_scales && values.dtype == Dtype::F8E4M3Fn {
                fp8(values, take(format!("{fqn}{FP8_SCALES}"))?, block)?
            } else {
                (values, Stored::Plain)
            };
            tensors.insert(entry.0.fqn.clone(), entry);
        }
        Ok(Self { source, formats: Formats(tensors) })
    }
}

impl Formats {
    fn read(
        &self,
        read: Read<'_>,
        tensor: &Tensor,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), Error> {
        match &self.0.get(&tensor.fqn).ok_or_else(|| Error::Missing(tensor.fqn.clone()))?.1 {
            Stored::Plain => read(tensor, region, into),
            _ if region.is_empty() => Ok(()),
            Stored::Fp8 { values, scales, block } => {
                Self::read_fp8(read, values, (scales, *block), region, into.as_chunks_mut().0)
            }
            Stored::Mxfp4 { values, scales } => {
                Self::read_mxfp4(read, values, scales, region, into.as_chunks_mut().0)
            }
        }
    }

    fn read_fp8(
        read: Read<'_>,
        values: &Tensor,
        (scales, block): (&Tensor, [u64; 2]),
        region: &Region,
        into: &mut [[u8; 4]],
    ) -> Result<(), Error> {
        let blocks_in_row = values.shape[1].div_ceil(block[1]);
        let value_of_code = floats(values.dtype, &Vec::from_iter(0..=u8::MAX));
        let factors =
            floats(scales.dtype, &read_bytes(read, scales, &Region::whole(&scales.shape))?);
        let (codes, width) = (read_bytes(read, values, region)?, region.sizes[1] as usize);
        let rows = codes.chunks_exact(width).zip(into.chunks_exact_mut(width));
        for (row, (codes, into)) in (region.offsets[0]..).zip(rows) {
            let factors = &factors[(row / block[0] * blocks_in_row) as usize..];
            for (column, (code, into)) in (region.offsets[1]..).zip(codes.iter().zip(into)) {
                let factor = factors[(column / block[1]) as usize];
                *into = (value_of_code[usize::from(*code)] * factor).to_le_bytes();
            }
        }
        Ok(())
    }

    fn read_mxfp4(
        read: Read<'_>,
        values: &Tensor,
        scales: &Tensor,
        region: &Region,
        into: &mut [[u8; 4]],
    ) -> Result<(), Error> {
        // Read the region's rows in full, and pick its columns while decoding.
        let (mut rows, blocks) = (region.clone(), scales.shape[2]);
        (rows.offsets[2], rows.sizes[2]) = (0, blocks);
        let exponents = read_bytes(read, scales, &rows)?;
        let factors: Vec<_> =
            exponents.iter().map(|biased| 2_f32.powi(i32::from(*biased) - 127)).collect();
        rows.offsets.push(0);
        rows.sizes.push(MX_BLOCK / 2);
        let codes = read_bytes(read, values, &rows)?;
        for (row, into) in (0..).zip(into.chunks_exact_mut(region.sizes[2] as usize)) {
            let first: u64 = row * blocks * MX_BLOCK + region.offsets[2];
            for (at, into) in (first as usize..).zip(into) {
                // The low nibble comes first.
                let code = (codes[at / 2] >> (at % 2 * 4)) & 15;
                *into = (FP4[usize::from(code)] * factors[at / MX_BLOCK as usize]).to_le_bytes();
            }
        }
        Ok(())
    }
}

fn fp8(values: Tensor, scales: Tensor, block: [u64; 2]) -> Result<(Tensor, Stored), Error> {
    let blocks = Vec::from_iter(values.shape.iter().zip(block).map(|(size, of)| size.div_ceil(of)));
    let is_float = matches!(scales.dtype, Dtype::F32 | Dtype::BF16 | Dtype::F16);
    let is_scalar =
        blocks == [1, 1] && scales.shape.len() < 2 && scales.shape.iter().all(|it| *it == 1);
    if values.shape.len() != 2 || !(scales.shape == blocks || is_scalar) || !is_float {
        let [rows, columns] = block;
        let why = format!("does not hold one float for each {rows} × {columns} block of a matrix");
        return Err(odd(&scales, &why));
    }
    Ok((Tensor { dtype: Dtype::F32, ..values.clone() }, Stored::Fp8 { values, scales, block }))
}

fn mxfp4(fqn: &str, values: Tensor, scales: Tensor) -> Result<(Tensor, Stored), Error> {
    let are_bytes = [values.dtype, scales.dtype] == [Dtype::U8; 2];
    match scales.shape[..] {
        [experts, rows, blocks]
            if are_bytes && values.shape == [experts, rows, blocks, MX_BLOCK / 2] =>
        {
            let shape = vec![experts, rows, blocks.saturating_mul(MX_BLOCK)];
            Ok((named(fqn, Dtype::F32, shape), Stored::Mxfp4 { values, scales }))
        }
        _ => Err(odd(&values, "does not hold 16 bytes for each of its MXFP4 scales")),
    }
}

fn floats(dtype: Dtype, bytes: &[u8]) -> Vec<f32> {
    let mut wide = vec![[0; 4]; bytes.len() / dtype.size()];
    convert(dtype, bytes, Dtype::F32, wide.as_flattened_mut());
    wide.into_iter().map(f32::from_le_bytes).collect()
}

impl Source for Dequantized<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.formats.0.values().map(|(tensor, _)| tensor.clone()).collect()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        self.formats.read(&plain(&self.source), tensor, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        let (formats, reader) = (&self.formats, self.source.reader()?);
        Some(reader.map(|read, tensor, region, into| formats.read(read, tensor, region, into)))
    }
}
