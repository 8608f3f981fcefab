//! Measures the peak FLOP/s of a CPU or GPU, the denominator of model FLOPs utilization (MFU).

use std::time::Instant;

use settings::schema::ComputePrecision;
use tch::{Kind, Tensor};

use crate::{
    Device,
    config::kind_of,
    ffi::prepare_libtorch,
    model::{self, matmul::prefers_upcast},
};

/// Matrix sizes: the first saturates a CPU core, the last any GPU.
const SIZES: [i64; 5] = [512, 1024, 2048, 4096, 8192];
/// A matmul that takes this many seconds hides its launch, so no larger one is tried.
const LONG_ENOUGH: f64 = 1e-3;
/// The fastest of this many matmuls counts.
const TRIES: usize = 8;

/// The best measured FLOP/s of a square matmul in `dtype`.
pub fn peak_flops(device: Device, dtype: ComputePrecision) -> Result<f64, model::Error> {
    prepare_libtorch();
    let sizes = if device.torch().is_cuda() { &SIZES[..] } else { &SIZES[..1] };
    // Upcast where the model's matmuls would.
    let upcasts = prefers_upcast(kind_of(dtype), device.torch());
    let kind = if upcasts { Kind::Float } else { kind_of(dtype) };
    let mut flops = 0.0;
    for &size in sizes {
        let matrix = Tensor::f_ones([size, size], (kind, device.torch()))?;
        let mut best = f64::INFINITY;
        for _ in 0..TRIES {
            device.synchronize()?;
            let started = Instant::now();
            let _ = matrix.f_matmul(&matrix)?;
            device.synchronize()?;
            best = best.min(started.elapsed().as_secs_f64());
        }
        flops = 2.0 * (size as f64).powi(3) / best;
        if best >= LONG_ENOUGH {
            break;
        }
    }
    Ok(flops)
}
