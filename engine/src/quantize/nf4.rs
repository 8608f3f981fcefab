//! 4-bit NormalFloat (arXiv 2305.14314), with the codes and scales of bitsandbytes.
//!
//! A tensor is a sequence of records ([`BaseFormat::record`]): 64 codes and their f32 scale or,
//! with double quantization, 256 · 64 codes, 256 8-bit scales, and their f32 scale and offset.

use layouts::model::BaseFormat;
use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use crate::{
    device::{Flat, cuda, fused::Kernels},
    model::Error,
};

const BLOCK: i64 = 64;
/// Scales that share a second scale, under double quantization.
const GROUP: i64 = 256;
/// The quantiles of appendix E of the paper.
const VALUES: [f32; 16] = [
    -1.0,
    -0.696_192_8,
    -0.525_073_05,
    -0.394_917_5,
    -0.284_441_38,
    -0.184_773_43,
    -0.091_050_036,
    0.0,
    0.079_580_3,
    0.160_930_2,
    0.246_112_3,
    0.337_915_24,
    0.440_709_83,
    0.562_617,
    0.722_956_84,
    1.0,
];

/// A quantized matrix, or a stack of them.
#[derive(Debug)]
pub(crate) struct Nf4 {
    /// Bytes, `[records, record size]`.
    records: Tensor,
    format: BaseFormat,
    shape: Vec<i64>,
    decoder: Decoder,
}

/// The lookup tables and the kernel that dequantize on one device.
#[derive(Debug)]
pub(crate) struct Decoder {
    /// 512 floats with the two values of each byte, then 256 with each byte's value as a scale.
    tables: Tensor,
    /// Set on a GPU that uses the fused kernels. libtorch's operators give the same bits.
    kernels: Option<Kernels>,
}

impl Clone for Nf4 {
    fn clone(&self) -> Self {
        Self {
            records: self.records.shallow_clone(),
            format: self.format,
            shape: self.shape.clone(),
            decoder: self.decoder.clone(),
        }
    }
}

impl Clone for Decoder {
    fn clone(&self) -> Self {
        Self { tables: self.tables.shallow_clone(), kernels: self.kernels.clone() }
    }
}

impl Decoder {
    /// The decoder of `device`. The first call uploads its tables.
    pub(crate) fn of(device: Device) -> Result<Self, Error> {
        static ALL: Mutex<Vec<Decoder>> = Mutex::new(Vec::new());
        if let Device::Cuda(index) = device {
            // Opening a GPU checks its kernel against the CPU's decoder, which takes the lock.
            cuda::context(index)?;
        }
        let mut all = ALL.lock();
        if let Some(decoder) = all.iter().find(|decoder| decoder.tables.device() == device) {
            return Ok(decoder.clone());
        }
        let tables = Flat::of(&tables()?)?.to_device(device)?.tensor().shallow_clone();
        let decoder = Self { kernels: cuda::fused(&tables, |_| true)?, tables };
        all.push(decoder.clone());
        Ok(decoder)
    }
}

/// See [`Decoder::tables`].
pub(crate) fn tables() -> Result<Tensor, Error> {
    let pairs: Vec<f32> =
        (0..256).flat_map(|byte| [VALUES[byte >> 4], VALUES[byte & 15]]).collect();
    Ok(Tensor::f_cat(&[Tensor::f_from_slice(&pairs)?, scale_values()?], 0)?)
}

impl Nf4 {
    /// Views `words`, a float32 tensor whose bytes are the records.
    pub(crate) fn new(words: &Tensor, format: BaseFormat, shape: Vec<i64>) -> Result<Self, Error> {
        let decoder = Decoder::of(words.device())?;
        let (_, record_bytes) = format.record(0); // Only plain records depend on the element size.
        let records = words.f_view_dtype(Kind::Uint8)?.f_view([-1, record_bytes as i64])?;
        Ok(Self { records, format, shape, decoder })
    }

    pub(crate) fn dequantize(&self, kind: Kind) -> Result<Tensor, Error> {
        let Decoder { tables, kernels: Some(kernels) } = &self.decoder else {
            return self.dequantize_unfused(kind);
        };
        let length = self.shape.iter().product::<i64>() as usize;
        Ok(kernels.dequantize_nf4(&self.records, tables, length, kind)?.f_view(&*self.shape)?)
    }

    fn dequantize_unfused(&self, kind: Kind) -> Result<Tensor, Error> {
        let tables = &self.decoder.tables;
        let field = |start, length| self.records.f_narrow(1, start, length);
        let f32_at = |start| field(start, 4)?.f_view_dtype(Kind::Float);
        let look_up = |table: Tensor, bytes: Tensor| {
            table.f_index_select(0, &bytes.f_to_kind(Kind::Int)?.f_flatten(0, 1)?)
        };
        let code_bytes = self.format.record(0).0 as i64 / 2; // A byte holds two elements.
        let scales = if self.format == BaseFormat::Nf4Double {
            let scales = look_up(tables.f_narrow(0, 512, 256)?, field(code_bytes, GROUP)?)?;
            scales
                .f_view([-1, GROUP])?
                .f_mul(&f32_at(code_bytes + GROUP)?)?
                .f_add(&f32_at(code_bytes + GROUP + 4)?)?
        } else {
            f32_at(code_bytes)?
        };
        // Each lookup moves the two values of a byte as one element.
        let pairs = tables.f_narrow(0, 0, 512)?.f_view_dtype(Kind::Int64)?;
        let unscaled = look_up(pairs, field(0, code_bytes)?)?.f_view_dtype(Kind::Float)?;
        let mut values = unscaled.f_view([-1, BLOCK])?;
        let values = values.f_mul_(&scales.f_reshape([-1, 1])?)?.f_flatten(0, 1)?;
        let unpadded = values.f_narrow(0, 0, self.shape.iter().product())?;
        Ok(unpadded.f_view(&*self.shape)?.f_to_kind(kind)?)
    }
}

/// The scale of each block of 1-D float32 `values`.
pub(crate) fn scales(values: &Tensor) -> Result<Tensor, Error> {
    Ok(rows(values, BLOCK)?.f_abs()?.f_amax([1], false)?)
}

/// The records of 1-D float32 `values` on the host, as bytes. Double quantization takes the mean of
/// the whole tensor's [`scales`].
pub(crate) fn quantize(values: &Tensor, mean_scale: Option<&Tensor>) -> Result<Tensor, Error> {
    let (codes, scales) = nearest(&rows(values, BLOCK)?, &Tensor::f_from_slice(&VALUES)?)?;
    let [high, low] = [0, 1].map(|first| codes.f_slice(1, first, None, 2));
    let codes = high?.f_mul_scalar(16)?.f_add(&low?)?;
    let bytes = |numbers: &Tensor| numbers.f_view_dtype(Kind::Uint8);
    let Some(mean) = mean_scale else { return Ok(Tensor::f_cat(&[codes, bytes(&scales)?], 1)?) };
    let (scales, second) = nearest(&rows(&scales.f_sub(mean)?, GROUP)?, &scale_values()?)?;
    let offsets = second.f_zeros_like()?.f_add(mean)?;
    let codes = rows(&codes, GROUP * BLOCK / 2)?;
    Ok(Tensor::f_cat(&[codes, scales, bytes(&second)?, bytes(&offsets)?], 1)?)
}

/// The elements in rows of `width`, padded with zeros.
pub(crate) fn rows(values: &Tensor, width: i64) -> Result<Tensor, Error> {
    let padding = (-(values.numel() as i64)).rem_euclid(width);
    Ok(values.f_flatten(0, -1)?.f_constant_pad_nd([0, padding])?.f_view([-1, width])?)
}

/// Scales each row into ±1. Returns the indexes of the nearest `table` entries, and the scales.
fn nearest(rows: &Tensor, table: &Tensor) -> Result<(Tensor, Tensor), Error> {
    let scales = rows.f_abs()?.f_amax([1], true)?;
    let scaled = rows.f_mul(&scales.f_clamp_min(1e-38)?.f_reciprocal()?)?;
    Ok((scaled.f_bucketize(&midpoints(table)?, true, false)?.f_to_kind(Kind::Uint8)?, scales))
}

fn midpoints(values: &Tensor) -> Result<Tensor, Error> {
    Ok(values.f_slice(0, 0, -1, 1)?.f_add(&values.f_slice(0, 1, None, 1)?)?.f_div_scalar(2.0)?)
}

/// The 256 values of dynamic tree quantization (arXiv 1511.04561): seven decades, each with twice
/// as many values as the one below.
fn scale_values() -> Result<Tensor, Error> {
    let mut all = vec![Tensor::f_from_slice(&[0.0_f32, 1.0])?];
    for (bits, decade) in [1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1.0].into_iter().enumerate() {
        let bounds = Tensor::f_linspace(0.1, 1.0, (1 << bits) + 1, (Kind::Float, Device::Cpu))?;
        let values = midpoints(&bounds)?.f_mul_scalar(decade)?;
        all.extend([values.f_neg()?, values]);
    }
    Ok(Tensor::f_cat(&all, 0)?.f_sort(0, false)?.0)
}
