//! SwiGLU.

use tch::{Device, Kind, Tensor};

use super::{Kernels, assert_rounded, assert_same_bits, leaf, random};
use crate::Result;

pub(super) fn check(kernels: &Kernels, gpu: Device) -> Result<()> {
    for kind in [Kind::BFloat16, Kind::Half] {
        let [gate, value, upstream] =
            [5.0, 1.0, 1.0].map(|deviation| random(&[53, 40], deviation, kind));
        // The exponential overflows and underflows.
        _ = gate.get(0).fill_(-200.0);
        _ = gate.get(1).fill_(200.0);
        let inputs = [leaf(&gate), leaf(&value)];
        let exact = inputs[0].silu() * &inputs[1];
        (&exact * &upstream).sum(None).backward();

        let [gate, value, upstream] = [gate, value, upstream].map(|x| x.to(gpu));
        assert_rounded(&kernels.swiglu(&gate, &value, None)?, &exact);
        for (gradient, input) in
            kernels.swiglu_backward(&gate, &value, &upstream, None)?.iter().zip(inputs)
        {
            assert_rounded(gradient, &input.grad());
        }
        let bad = kernels.swiglu(&gate.full_like(f64::NAN), &value, None)?;
        assert!(bool::try_from(bad.to(Device::Cpu).isnan().all())?);
    }
    check_peaks(kernels, gpu)
}

/// The peaks have the amax of each result, wherever it is: in the first or the partial last warp.
fn check_peaks(kernels: &Kernels, gpu: Device) -> Result<()> {
    for (row, largest) in [(0, 90.0), (55, -90.0), (30, f64::NAN)] {
        let inputs = [0; 3].map(|_| random(&[56, 40], 1.0, Kind::BFloat16));
        inputs
            .iter()
            .zip([largest.abs(), largest, 7.0])
            .for_each(|(x, value)| _ = x.get(row).get(39).fill_(value));
        let ([gate, value, upstream], peaks) =
            (inputs.map(|x| x.to(gpu)), Tensor::zeros(Kernels::PEAKS, (Kind::BFloat16, gpu)));
        let out = kernels.swiglu(&gate, &value, Some(&peaks))?;
        let [of_gate, of_value] =
            kernels.swiglu_backward(&gate, &value, &upstream, Some(&peaks))?;
        for (peaks, result) in peaks.unbind(0).iter().zip([of_gate, of_value, out]) {
            let expected = kernels.amax(&result, false)?.to(Device::Cpu);
            assert_same_bits(&kernels.amax(peaks, false)?, &expected);
        }
    }
    Ok(())
}
