//! FlashAttention for heads that are wider than 192, such as Gemma 3's.
//!
//! Their backward kernel depends on the GPU's shared memory, and libtorch's own attention never
//! calls it with a window. So a job checks it on its GPU before it trains.

use parking_lot::Mutex;
use settings::schema::ComputePrecision;
use tch::{Device, Kind, Tensor};
use transport::collective::Gpu;

use crate::{
    config::kind_of,
    device::{Flat, cuda::context, self_check},
    ffi::backward,
    model::{Error, Shape, windowed},
    random::Stream,
};

/// The widest heads for which no check is needed.
pub(crate) const NARROW: i64 = 192;

/// A device, a dtype and a head width.
type Heads = (Device, Kind, i64);

/// The checks that this process has run, and whether they passed.
static CHECKS: Mutex<Vec<(Heads, bool)>> = Mutex::new(Vec::new());

/// Checks FlashAttention for the model's heads if they are wide, once in each process. Returns
/// whether the check failed. The engine then rounds differently, so it must not train together with
/// ranks whose check passed. Fails if the GPU cannot be opened.
pub fn wide_attention_falls_back(
    device: crate::Device,
    dtype: ComputePrecision,
    shape: &Shape,
) -> Result<bool, Error> {
    let device @ Device::Cuda(index) = device.torch() else { return Ok(false) };
    let kind = kind_of(dtype);
    let width = shape.head_dim() as i64;
    let has_kernel = has_kernel(width, context(index)?.properties.capability);
    if kind == Kind::Float || !has_kernel {
        return Ok(false);
    }
    let heads = (device, kind, width);
    let mut checks = CHECKS.lock();
    if !checks.iter().any(|(checked, _)| *checked == heads) {
        let faster = format!("FlashAttention for heads of width {width}");
        let wrong = wrong_values(&context(index)?.gpu, heads);
        let passed = self_check::passes(&faster, "slower attention kernels", wrong)?;
        checks.push((heads, passed));
    }
    Ok(checks.contains(&(heads, false)))
}

/// Whether these heads were checked, and passed.
pub(super) fn passed(heads: Heads) -> bool {
    CHECKS.lock().contains(&(heads, true))
}

/// Whether libtorch trains wide heads with FlashAttention on a GPU of this compute capability.
fn has_kernel(width: i64, capability: (u32, u32)) -> bool {
    let has_large_shared_memory = matches!(capability, (8, 0) | (9 | 10, _));
    let wider_than = if has_large_shared_memory { NARROW } else { 224 };
    capability >= (8, 0) && width % 8 == 0 && width > wider_than && width <= 256
}

/// Runs attention on the GPU and, in float32, on the CPU. Counts outputs and gradients that differ.
fn wrong_values(driver: &Gpu, (device, kind, width): Heads) -> Result<i64, Error> {
    /// Several tiles, of which the last is not full.
    const LENGTH: i64 = 150;
    /// Relative to the largest magnitude. bfloat16 rounds by up to 0.4 %.
    const TOLERANCE: f64 = 0.03;

    let random = |name: &str, heads: i64| -> Result<Tensor, Error> {
        let count = (2 * LENGTH * heads * width) as usize;
        let mut values = Flat::empty(count, Kind::Float, Device::Cpu)?;
        Stream::parameter(0, name).fill_normal(0, 0.0, 1.0, values.values_mut());
        let rounded = values.tensor().f_to_kind(kind)?.f_to_kind(Kind::Float)?;
        Ok(rounded.f_view([2, LENGTH, heads, width])?)
    };
    // On the GPU, the documents are in one sequence.
    let upload = |x: &Tensor| -> Result<Tensor, Error> {
        let values = Flat::of(x)?.to_device(device)?;
        Ok(values.tensor().f_view([1, 2 * LENGTH, -1, width])?)
    };
    let leaf = |x: &Tensor| x.f_detach()?.f_set_requires_grad(true);
    let gpu_leaf = |x| -> Result<Tensor, Error> { Ok(leaf(&upload(x)?.f_to_kind(kind)?)?) };

    let upstream = random("gradient", 2)?;
    let gpu_upstream = upload(&upstream)?.f_to_kind(kind)?;
    let [query, key, value] = [random("query", 2)?, random("key", 1)?, random("value", 1)?];
    let cpu = [leaf(&query)?, leaf(&key)?, leaf(&value)?];
    let gpu = [gpu_leaf(&query)?, gpu_leaf(&key)?, gpu_leaf(&value)?];
    let mut wrong = 0;
    for window in [None, Some(40)] {
        let plain = windowed::attend(cpu.each_ref(), (window, None), /* sinks */ None)?;
        let fast = super::attend(gpu.each_ref(), Some(vec![LENGTH; 2]), window, None)?;
        let expected = backward(&plain, Some(&upstream), &cpu.each_ref(), false)?;
        let found = backward(&fast, Some(&gpu_upstream), &gpu.each_ref(), false)?;
        for (expected, found) in expected.iter().zip(&found).chain([(&plain, &fast)]) {
            let limit = TOLERANCE * expected.f_abs()?.f_max()?.f_double_value(&[])?;
            let expected = self_check::expected(driver, expected)?.f_flatten(0, -1)?;
            let found = Flat::of(&found.f_detach()?.f_to_kind(Kind::Float)?)?;
            let error = expected.f_sub(found.to_device(Device::Cpu)?.tensor())?.f_abs()?;
            // NaN is not within any limit.
            wrong += error.f_le(limit)?.f_logical_not()?.f_sum(Kind::Int64)?.f_int64_value(&[])?;
        }
    }
    Ok(wrong)
}
