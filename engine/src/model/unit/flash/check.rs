//! Compares a GPU's attention kernel with the CPU's, before a job relies on it.

use tch::{Device, Kind, Tensor};
use transport::collective::Gpu;

use crate::{
    device::{Flat, self_check},
    ffi::backward,
    model::{Error, windowed},
    random::Stream,
};

/// Several tiles, of which the last is not full.
pub(super) const LENGTH: i64 = 150;

/// A device, a dtype and a head width.
pub(super) type Heads = (Device, Kind, i64);

/// Runs attention on the GPU and, in float32, on the CPU. Counts outputs and gradients that differ.
/// `fast` gets two sequences, and one of the sliding `windows`.
pub(super) fn wrong_values(
    driver: &Gpu,
    (device, kind, width): Heads,
    windows: &[Option<i64>],
    fast: impl Fn([&Tensor; 3], Option<i64>) -> Result<Tensor, Error>,
) -> Result<i64, Error> {
    /// Relative to the largest magnitude. bfloat16 rounds by up to 0.4 %.
    const TOLERANCE: f64 = 0.03;

    let random = |name: &str, heads: i64| -> Result<Tensor, Error> {
        let count = (2 * LENGTH * heads * width) as usize;
        let mut values = Flat::empty(count, Kind::Float, Device::Cpu)?;
        Stream::parameter(0, name).fill_normal(0, 0.0, 1.0, values.values_mut());
        let rounded = values.tensor().f_to_kind(kind)?.f_to_kind(Kind::Float)?;
        Ok(rounded.f_view([2, LENGTH, heads, width])?)
    };
    let upload = |x: &Tensor| -> Result<Tensor, Error> {
        let values = Flat::of(x)?.to_device(device)?;
        Ok(values.tensor().f_view([2, LENGTH, -1, width])?)
    };
    let leaf = |x: &Tensor| x.f_detach()?.f_set_requires_grad(true);
    let gpu_leaf = |x| -> Result<Tensor, Error> { Ok(leaf(&upload(x)?.f_to_kind(kind)?)?) };

    let upstream = random("gradient", 4)?;
    let gpu_upstream = upload(&upstream)?.f_to_kind(kind)?;
    let [query, key, value] = [random("query", 4)?, random("key", 2)?, random("value", 2)?];
    let cpu = [leaf(&query)?, leaf(&key)?, leaf(&value)?];
    let gpu = [gpu_leaf(&query)?, gpu_leaf(&key)?, gpu_leaf(&value)?];
    let mut wrong = 0;
    for &window in windows {
        let plain = windowed::attend(cpu.each_ref(), (window, None), /* sinks */ None)?;
        let fast = fast(gpu.each_ref(), window)?;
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
