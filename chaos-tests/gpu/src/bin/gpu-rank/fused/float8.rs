//! Float8 scales and casts.

use tch::{Device, Kind, Tensor};

use super::{Kernels, assert_same_bits, random};
use crate::Result;

const E4M3: Kind = Kind::Float8e4m3fn;
const FORMATS: [(Kind, f64); 2] = [(E4M3, 448.0), (Kind::Float8e5m2, 57_344.0)];

pub(super) fn check(kernels: &Kernels, gpu: Device) -> Result<()> {
    for (kind, largest) in FORMATS {
        // Every bfloat16 that is in range, which includes all ties and subnormal results.
        let all = Tensor::arange(1 << 16, (Kind::Int, Device::Cpu)).to_kind(Kind::Int16);
        let all = all.view_dtype(Kind::BFloat16).view([256, 256]);
        for scale in [1.0, 0.7_f32] {
            let scale = Tensor::from(scale).view([1, 1]);
            let is_in_range = (all.to_kind(Kind::Float) * &scale).abs().le(largest);
            let x = all.masked_fill(&is_in_range.logical_not(), 0.0);
            let out = kernels.cast(&x.to(gpu), kind, &scale.to(gpu))?;
            assert_same_bits(&out, &quantize(&x, &scale, kind, largest));
        }
        // Less and more than a tile, and than a warp's four loads.
        for [rows, width] in [[8, 16], [136, 24], [16, 1048]] {
            let x = random(&[rows, width], 1.0, Kind::Float)
                * random(&[rows, 1], 4.0, Kind::Float).exp();
            _ = x.get(3).fill_(0.0);
            let x = x.to_kind(Kind::BFloat16);
            for by_row in [false, true] {
                check_matrix(kernels, gpu, &x, (kind, largest), by_row)?;
            }
        }
    }

    for bad in [f64::NAN, f64::NEG_INFINITY] {
        let x = random(&[16, 16], 1.0, Kind::BFloat16);
        _ = x.get(5).get(5).fill_(bad);
        for x in [x.to(gpu), x.to(gpu).tr()] {
            let [_, inverse] = kernels.scales(&kernels.amax(&x, true)?, 448.0, true)?;
            let rows = inverse.to(Device::Cpu).view([-1]).isinf().nonzero();
            assert_eq!(Vec::<i64>::try_from(rows.view([-1]))?, [5]);
        }
    }

    let (master, scale) = (random(&[2064], 1.0, Kind::Float), Tensor::from_slice(&[77.7_f32]));
    let out = Tensor::empty([2064], (E4M3, gpu));
    kernels.pack(&out, &master.to(gpu), &scale.to(gpu))?;
    assert_same_bits(&out, &quantize(&master.to_kind(Kind::BFloat16), &scale, E4M3, 448.0));

    for count in [1, 48] {
        let [x, rows, columns] =
            [[50, 48], [50, 1], [1, count]].map(|size| random(&size, 1.0, Kind::Float));
        let out = kernels.rescale(&x.to(gpu), &rows.to(gpu), &columns.to(gpu))?;
        assert_same_bits(&out, &(x * rows * columns).to_kind(Kind::BFloat16));
    }
    Ok(())
}

/// Scales and casts a matrix and its transpose as the tensorwise or the rowwise recipe does.
fn check_matrix(
    kernels: &Kernels,
    gpu: Device,
    x: &Tensor,
    (kind, largest): (Kind, f64),
    by_row: bool,
) -> Result<()> {
    let (on_gpu, mut factors, mut expected) = (x.to(gpu), Vec::new(), Vec::new());
    for (x, on_gpu) in [(x, &on_gpu), (&x.tr(), &on_gpu.tr())] {
        let dims: &[i64] = if by_row { &[1] } else { &[0, 1] };
        let amax = x.abs().amax(dims, true).to_kind(Kind::Double).clamp_min(1e-12);
        let scale = (amax.reciprocal() * largest).to_kind(Kind::Float);
        let scale = if by_row { scale.log2().floor().exp2() } else { scale };
        let [factor, inverse] =
            kernels.scales(&kernels.amax(on_gpu, by_row)?, largest as f32, by_row)?;
        assert_same_bits(&factor, &scale);
        assert_same_bits(&inverse, &scale.reciprocal());
        let values = quantize(x, &scale, kind, largest);
        assert_same_bits(&kernels.cast(on_gpu, kind, &factor)?, &values);
        factors.push(factor);
        expected.push(values);
    }
    let both = kernels.cast_both(&on_gpu, kind, [&factors[0], &factors[1]])?;
    both.iter().zip(&expected).for_each(|(out, expected)| assert_same_bits(out, expected));
    let transposed = kernels.transpose(&both[0])?;
    assert!(transposed.is_contiguous());
    assert_same_bits(&transposed, &expected[0].tr());
    Ok(())
}

fn quantize(x: &Tensor, scale: &Tensor, kind: Kind, largest: f64) -> Tensor {
    (x.to_kind(Kind::Float) * scale).clamp(-largest, largest).to_kind(kind)
}
