//! Compares the engine's fused kernels with libtorch's operators on the CPU. A difference panics.

mod float8;
#[path = "../../../../../../engine/src/device/fused/mod.rs"]
mod kernels;
mod loss;
mod nf4;
mod rope;
mod sums;
mod swiglu;

use tch::{Device, Kind, Tensor};
use transport::collective::Gpu;

use self::kernels::Kernels;
use crate::Result;

pub(crate) fn check(gpu: usize, group: &str) -> Result<()> {
    let check = match group {
        "float8" => float8::check,
        "sums" => sums::check,
        "rope" => rope::check,
        "swiglu" => swiglu::check,
        "loss" => loss::check,
        "nf4" => nf4::check,
        _ => return Err(format!("no kernels are called {group}").into()),
    };
    tch::manual_seed(0);
    check(&Kernels::load(&Gpu::open(gpu as u32)?)?, Device::Cuda(gpu))
}

fn random(size: &[i64], deviation: f64, kind: Kind) -> Tensor {
    (Tensor::randn(size, (Kind::Float, Device::Cpu)) * deviation).to_kind(kind)
}

#[track_caller]
fn assert_same_bits(gpu: &Tensor, expected: &Tensor) {
    assert_eq!((gpu.kind(), gpu.size()), (expected.kind(), expected.size()));
    let bytes = |x: &Tensor| x.to(Device::Cpu).contiguous().view([-1]).view_dtype(Kind::Uint8);
    assert!(bytes(gpu).equal(&bytes(expected)), "{gpu:?} differs");
}

/// `gpu` is a float64 result rounded once, up to the error of float32 arithmetic.
#[track_caller]
fn assert_rounded(gpu: &Tensor, exact: &Tensor) {
    assert_eq!(gpu.size(), exact.size());
    let relative = match gpu.kind() {
        Kind::BFloat16 => 1.0 / 256.0,
        Kind::Half => 1.0 / 2048.0,
        _ => 0.0,
    };
    let gpu = gpu.to(Device::Cpu).to_kind(Kind::Double);
    let error = (&gpu - exact).abs().max();
    assert!(gpu.allclose(exact, relative + 1e-5, 4e-6, false), "off by up to {error}");
}

/// A float64 copy whose gradient is kept.
fn leaf(x: &Tensor) -> Tensor {
    x.to_kind(Kind::Double).set_requires_grad(true)
}
