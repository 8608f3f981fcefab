//! NF4's dequantization, on random codes, scales and tables.

use tch::{Device, Kind, Tensor};

use super::{Kernels, assert_same_bits, random};
use crate::Result;

pub(super) fn check(kernels: &Kernels, gpu: Device) -> Result<()> {
    let bytes = |size: [i64; 2]| Tensor::randint(256, size, (Kind::Uint8, Device::Cpu));
    let [values, scale_values] = [16, 256].map(|count| random(&[count], 1.0, Kind::Float));
    let decode = |codes: &Tensor| {
        let codes = codes.to_kind(Kind::Int64);
        let halves = [codes.bitwise_right_shift_tensor_scalar(4), codes.bitwise_and(15)];
        values.take(&Tensor::stack(&halves, -1))
    };
    let pairs = decode(&Tensor::arange(256, (Kind::Int64, Device::Cpu))).view([-1]);
    let tables = Tensor::cat(&[&pairs, &scale_values], 0).to(gpu);

    // The last two give subnormal values, and infinities in float16.
    for deviation in [0.02, 1e-39, 1e5] {
        let (codes, scales) = (bytes([70, 32]), random(&[70, 1], deviation, Kind::Float));
        let single = Tensor::cat(&[&codes, &scales.view_dtype(Kind::Uint8)], 1);
        let single_values = decode(&codes).view([-1, 64]) * scales;

        let (codes, scale_codes) = (bytes([2, 8192]), bytes([2, 256]));
        let numbers = random(&[2, 2], deviation, Kind::Float);
        let double = Tensor::cat(&[&codes, &scale_codes, &numbers.view_dtype(Kind::Uint8)], 1);
        let scales = scale_values.take(&scale_codes.to_kind(Kind::Int64));
        let scales = scales * numbers.narrow(1, 0, 1) + numbers.narrow(1, 1, 1);
        let double_values = decode(&codes).view([-1, 64]) * scales.view([-1, 1]);

        for (records, exact) in [(single, single_values), (double, double_values)] {
            let records = records.to(gpu);
            for kind in [Kind::Float, Kind::BFloat16, Kind::Half] {
                for length in [exact.numel(), exact.numel() - 67] {
                    let expected = exact.view([-1]).narrow(0, 0, length as i64).to_kind(kind);
                    let found = kernels.dequantize_nf4(&records, &tables, length, kind)?;
                    assert_same_bits(&found, &expected);
                }
            }
        }
    }
    Ok(())
}
