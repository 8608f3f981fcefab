//! Compares each kernel of `fused.cu` with libtorch's operators on the CPU, element by element.
//!
//! Sizes are small, but span several blocks of threads and end within one.

use job_types::tree;
use layouts::model::BaseFormat;
use tch::{Device, Kind, Tensor};
use transport::collective::Gpu;

use super::{fused::Kernels, self_check, unfused};
use crate::{
    model::{Error, IGNORED},
    quantize::{float8, nf4},
    random::Stream,
};

/// What a result may differ by from the exact one, besides its final rounding: this fraction of its
/// magnitude, plus this much.
///
/// CUDA documents an error of 2 + 1.173·|x| ulp for `__expf(x)`, of 1 ulp for an approximate
/// reciprocal, and of 2 ulp or 2⁻²² for `__log2f`. For these inputs, that is well within the
/// tolerance. The absolute part covers sums that cancel, and float16's subnormal numbers.
const TOLERANCE: f64 = 1.0 / 16_384.0;

/// Fails with the name of the first kernel that gives a wrong value on `gpu`.
pub(super) fn check(kernels: &Kernels, driver: &Gpu, gpu: Device) -> Result<(), Error> {
    let check = Check { kernels, driver, gpu };
    for kind in [Kind::BFloat16, Kind::Half] {
        check.swiglu(kind)?;
        check.rope(kind)?;
        check.loss(kind)?;
    }
    for kind in [Kind::BFloat16, Kind::Half, Kind::Float] {
        check.sums(kind, Kind::Float)?;
    }
    check.sums(Kind::BFloat16, Kind::BFloat16)?;
    check.float8_casts(Kind::Float8e4m3fn, /* by_row */ true)?;
    check.float8_casts(Kind::Float8e5m2, /* by_row */ false)?;
    check.float8_products()?;
    check.nf4(BaseFormat::Nf4)?;
    check.nf4(BaseFormat::Nf4Double)
}

struct Check<'a> {
    kernels: &'a Kernels,
    driver: &'a Gpu,
    gpu: Device,
}

impl Check<'_> {
    fn swiglu(&self, kind: Kind) -> Result<(), Error> {
        let inputs = [("gate", 2.0), ("value", 1.0), ("gradient", 1.0)];
        let [gate, value, gradient] = inputs.map(|(name, std)| random(name, &[53, 40], std, kind));
        let [gate, value, gradient] = [gate?, value?, gradient?];
        let peaks = self.up(&Tensor::f_zeros(Kernels::PEAKS, (Kind::BFloat16, Device::Cpu))?)?;
        let peaks = (kind == Kind::BFloat16).then_some(&peaks);
        let (a, b) = (self.up(&gate)?, self.up(&value)?);
        let out = self.kernels.swiglu(&a, &b, peaks)?;
        let [of_gate, of_value] =
            self.kernels.swiglu_backward(&a, &b, &self.up(&gradient)?, peaks)?;

        let (gate, value) = (exact(&gate)?, exact(&value)?);
        self.is_close("swiglu", &out, &unfused::swiglu(&gate, &value)?)?;
        let expected = unfused::swiglu_backward(&gate, &value, &exact(&gradient)?)?;
        self.is_close("swiglu_backward", &of_gate, &expected[0])?;
        self.is_close("swiglu_backward", &of_value, &expected[1])?;
        let Some(peaks) = peaks else { return Ok(()) };
        let names = ["swiglu_backward", "swiglu_backward", "swiglu"];
        for (at, result) in [of_gate, of_value, out].iter().enumerate() {
            let largest = |x: &Tensor| x.f_to_device(Device::Cpu)?.f_abs()?.f_max();
            self.is_equal(names[at], &largest(&peaks.f_get(at as i64)?)?, &largest(result)?)?;
        }
        Ok(())
    }

    fn rope(&self, kind: Kind) -> Result<(), Error> {
        let x = random("x", &[3, 7, 5, 24], 1.0, kind)?;
        let angles = random("angles", &[7, 24], 0.7, Kind::Float)?;
        for (halves, sign) in [(true, 1.0), (false, -1.0), (true, -1.0)] {
            let found = self.kernels.rope(&self.up(&x)?, &self.up(&angles)?, halves, sign)?;
            // The dimension along which real and imaginary parts are paired.
            let (shape, pair) = if halves { ([2, -1], -2) } else { ([-1, 2], -1) };
            let parts = |x: &Tensor| exact(x)?.f_unflatten(-1, shape)?.f_unbind(pair);
            let x = parts(&x)?;
            let angles = parts(&angles.f_unsqueeze(1)?)?;
            let (cosine, sine) = (&angles[0], angles[1].f_mul_scalar(f64::from(sign))?);
            let real = x[0].f_mul(cosine)?.f_sub(&x[1].f_mul(&sine)?)?;
            let imaginary = x[0].f_mul(&sine)?.f_add(&x[1].f_mul(cosine)?)?;
            let expected = Tensor::f_stack(&[real, imaginary], pair)?.f_flatten(-2, -1)?;
            self.is_close("rope", &found, &expected)?;
        }
        Ok(())
    }

    /// A rank with the columns from `first` on. Some targets are another rank's.
    fn loss(&self, kind: Kind) -> Result<(), Error> {
        let first = 16;
        let logits = random("logits", &[11, 808], 1.5, kind)?;
        // Its exponential overflows unless the row's maximum is found.
        _ = logits.f_get(5)?.f_get(0)?.f_fill_(100.0)?;
        let targets =
            Tensor::f_from_slice(&[16, 823, IGNORED, 15, 824, 17, 26, 35, 300, 613, 822])?;
        let on_gpu = self.up(&logits)?;
        let wanted = self.up(&targets)?;
        let logits = exact(&logits)?;
        let [sums, picked] = unfused::logsumexp(&logits, &targets, first)?;
        let found = self.kernels.logsumexp(&on_gpu, &wanted, first)?;
        self.is_close("logsumexp", &found[0], &sums)?;
        self.is_close("logsumexp", &found[1], &picked)?;

        let factor = Tensor::f_from_slice(&[12.0_f32])?;
        let rounded = self.up(&sums.f_to_kind(Kind::Float)?)?;
        let scale = self.up(&factor)?;
        let found =
            self.kernels.cross_entropy_backward(&on_gpu, &wanted, first, &rounded, &scale)?;
        let expected = unfused::cross_entropy_backward(&logits, &targets, first, &sums, &factor)?;
        self.is_close("cross_entropy_backward", &found, &expected)
    }

    /// Sums in `sums` of rows in `kind`. A single row is only widened.
    fn sums(&self, kind: Kind, sums: Kind) -> Result<(), Error> {
        let tree = if sums == Kind::Float { "sum_tree" } else { "narrow_tree" };
        for (count, length) in [(1, 3076), (3, 1028), (43, 12), (Kernels::MOST_ROWS - 3, 4)] {
            let name = if count == 1 && kind != sums { "widen" } else { tree };
            let rows = spread("rows", &[count.into(), length], kind)?;
            let leaves = rows.f_to_kind(sums)?.f_unbind(0)?.into_iter().map(Ok);
            let add = |a: Result<Tensor, Error>, b: Result<Tensor, Error>| Ok(a?.f_add(&b?)?);
            let sum = tree::partials(0, count, leaves, add).remove(0).1?;
            let before = random("before", &[length], 1.0, sums)?;
            let out = self.up(&before)?;
            let rows = self.up(&rows)?;
            self.kernels.sum_tree(&out, &rows, /* adds */ true)?;
            self.is_equal(name, &out, &before.f_add(&sum)?)?;
            self.kernels.sum_tree(&out, &rows, /* adds */ false)?;
            self.is_equal(name, &out, &sum)?;
        }
        Ok(())
    }

    /// Scales and casts a matrix and its transpose, as the rowwise or the tensorwise recipe does.
    fn float8_casts(&self, kind: Kind, by_row: bool) -> Result<(), Error> {
        let x = spread("matrix", if by_row { &[72, 136] } else { &[8, 1048] }, Kind::BFloat16)?;
        let on_gpu = self.up(&x)?;
        let (mut factors, mut expected) = (Vec::new(), Vec::new());
        for (x, on_gpu) in [(&x, &on_gpu), (&x.f_tr()?, &on_gpu.f_tr()?)] {
            let dims: &[i64] = if by_row { &[1] } else { &[0, 1] };
            let amax = x.f_abs()?.f_amax(dims, true)?.f_to_kind(Kind::Float)?;
            let name = if by_row && !x.is_contiguous() { "amax_columns" } else { "amax_rows" };
            self.is_equal(name, &self.kernels.amax(on_gpu, by_row)?, &amax)?;
            let mut scale = float8::scale(&amax, kind)?;
            if by_row {
                scale = float8::power_of_two(&scale)?;
            }
            let largest = float8::largest(kind) as f32;
            let [factor, inverse] = self.kernels.scales(&self.up(&amax)?, largest, by_row)?;
            self.is_equal("float8_scales", &factor, &scale)?;
            self.is_equal("float8_scales", &inverse, &scale.f_reciprocal()?)?;
            factors.push(factor);
            expected.push(float8::quantize(x, &scale, kind)?);
        }
        let found = self.kernels.cast_both(&on_gpu, kind, [&factors[0], &factors[1]])?;
        self.is_equal("float8_cast", &found[0], &expected[0])?;
        self.is_equal("float8_cast", &found[1], &expected[1])?;
        self.is_equal("float8_transpose", &self.kernels.transpose(&found[0])?, &expected[0].f_tr()?)
    }

    fn float8_products(&self) -> Result<(), Error> {
        let kind = Kind::Float8e4m3fn;
        let x = random("x", &[50, 48], 1.0, Kind::Float)?;
        let on_gpu = self.up(&x)?;
        let scale = Tensor::f_from_slice(&[77.7_f32])?;
        let packed = Tensor::f_empty(x.size(), (kind, self.gpu))?;
        self.kernels.pack(&packed, &on_gpu, &self.up(&scale)?)?;
        let expected = float8::quantize(&x.f_to_kind(Kind::BFloat16)?, &scale, kind)?;
        self.is_equal("float8_pack", &packed, &expected)?;

        let rows = random("rows", &[50, 1], 1.0, Kind::Float)?;
        let columns = random("columns", &[1, 48], 1.0, Kind::Float)?;
        let found = self.kernels.rescale(&on_gpu, &self.up(&rows)?, &self.up(&columns)?)?;
        let expected = x.f_mul(&rows)?.f_mul(&columns)?.f_to_kind(Kind::BFloat16)?;
        self.is_equal("float8_rescale", &found, &expected)
    }

    fn nf4(&self, format: BaseFormat) -> Result<(), Error> {
        // More than one record.
        let length = format.record(0).0.max(2048) + 197;
        let values = random("weights", &[length as i64], 0.02, Kind::Float)?;
        let mean = nf4::scales(&values)?.f_mean(Kind::Float)?;
        let records = nf4::quantize(&values, (format == BaseFormat::Nf4Double).then_some(&mean))?;
        let plain = nf4::Nf4::new(&records.f_view_dtype(Kind::Float)?, format, values.size())?;
        let (records, tables) = (self.up(&records)?, self.up(&nf4::tables()?)?);
        for kind in [Kind::Float, Kind::BFloat16, Kind::Half] {
            let found = self.kernels.dequantize_nf4(&records, &tables, length, kind)?;
            self.is_equal("dequantize_nf4", &found, &plain.dequantize(kind)?)?;
        }
        Ok(())
    }

    fn up(&self, x: &Tensor) -> Result<Tensor, Error> {
        Ok(x.f_contiguous()?.f_to_device(self.gpu)?)
    }

    fn is_equal(&self, kernel: &str, found: &Tensor, expected: &Tensor) -> Result<(), Error> {
        let bytes = |x: &Tensor| on_host(x)?.f_view_dtype(Kind::Uint8);
        let expected = self_check::expected(self.driver, &bytes(expected)?)?;
        verdict(kernel, bytes(found)?.f_equal(&expected)?)
    }

    fn is_close(&self, kernel: &str, found: &Tensor, expected: &Tensor) -> Result<(), Error> {
        let rounding = match found.kind() {
            Kind::BFloat16 => 1.0 / 256.0,
            Kind::Half => 1.0 / 2048.0,
            _ => 0.0,
        };
        let found = exact(&on_host(found)?)?;
        let expected = self_check::expected(self.driver, &on_host(expected)?)?;
        verdict(kernel, found.f_allclose(&expected, rounding + TOLERANCE, TOLERANCE, false)?)
    }
}

fn on_host(x: &Tensor) -> Result<Tensor, tch::TchError> {
    x.f_contiguous()?.f_to_device(Device::Cpu)?.f_flatten(0, -1)
}

fn verdict(kernel: &str, is_right: bool) -> Result<(), Error> {
    if is_right { Ok(()) } else { Err(Error::Torch(format!("{kernel} gives wrong values"))) }
}

/// Normal values that depend only on `name`, so that the check is the same everywhere.
fn random(name: &str, size: &[i64], std: f64, kind: Kind) -> Result<Tensor, Error> {
    let mut values = vec![0.0; size.iter().product::<i64>() as usize];
    Stream::parameter(0, name).fill_normal(0, 0.0, std, &mut values);
    Ok(Tensor::f_from_slice(&values)?.f_view(size)?.f_to_kind(kind)?)
}

/// Values of many magnitudes, whose sums round differently in another order.
fn spread(name: &str, size: &[i64], kind: Kind) -> Result<Tensor, Error> {
    let x = random(name, size, 1.0, Kind::Float)?;
    Ok(x.f_mul(&x)?.f_mul(&x)?.f_to_kind(kind)?)
}

fn exact(x: &Tensor) -> Result<Tensor, tch::TchError> {
    x.f_to_kind(Kind::Double)
}
