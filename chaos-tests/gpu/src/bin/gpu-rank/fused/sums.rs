//! Gradient accumulation.

use tch::{Device, Kind};

use super::{Kernels, assert_same_bits, random};
use crate::Result;

pub(super) fn check(kernels: &Kernels, gpu: Device) -> Result<()> {
    let most = Kernels::MOST_ROWS.into();
    let sizes = [(1, 4), (1, 3076), (2, 1028), (7, 36), (8, 36), (21, 36), (600, 12), (most, 12)];
    let wide = [Kind::BFloat16, Kind::Half, Kind::Float].map(|kind| (kind, Kind::Float));
    for (kind, sums) in wide.into_iter().chain([(Kind::BFloat16, Kind::BFloat16)]) {
        for (count, length) in sizes {
            // Magnitudes far apart, so that another order rounds differently.
            let size = [2 * count, length];
            let all = (random(&size, 0.1, Kind::Float) * random(&size, 2.5, Kind::Float).exp())
                .to_kind(kind);
            _ = all.select(1, 0).fill_(-0.0);
            let [rows, on_gpu] = [&all, &all.to(gpu)].map(|all| all.slice(0, 1, None, 2));
            let leaves = (0..count).map(|row| rows.get(row).to_kind(sums));
            let (_, sum) =
                job_types::tree::partials(0, count as u32, leaves, |a, b| a + b).remove(0);
            let before = random(&[length], 1.0, sums);
            let out = before.to(gpu);
            kernels.sum_tree(&out, &on_gpu, true)?;
            assert_same_bits(&out, &(before + &sum));
            kernels.sum_tree(&out, &on_gpu, false)?;
            assert_same_bits(&out, &sum);
        }
    }
    Ok(())
}
