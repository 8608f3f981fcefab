//! Compares the GPU kernels that have no fallback with the CPU, which gives the same bits.

use transport::collective::wrong_reduction_kernel;

use crate::{
    Buffer, Error, Kernels, Result,
    optimizer::{
        adamw::Update,
        clip::sum_of_squares,
        element_wise::{ElementWise, Hyperparameters},
        sgd::Sgd,
    },
    out_of_memory::OutOfMemory,
};

/// Several blocks of threads and of the norm, of which the last is not full.
const LENGTH: usize = 700;
const NORM_BLOCK: usize = 272;

const UPDATE: Update = Update { lr: 3e-2, number: 3, scale: 0.7, clip: 0.9, decay: true };
const SETTINGS: Hyperparameters =
    Hyperparameters { betas: (0.9, 0.95), eps: 1e-3, weight_decay: 0.1, momentum: 0.9 };

/// Fails if an optimizer, norm or reduction kernel computes a wrong value on `device`.
pub fn check_kernels<B: Buffer>(device: B::Device) -> Result<()> {
    let Some(kernels) = B::kernels(device)? else { return Ok(()) };
    let problem = match wrong_kernel::<B>(&kernels, device) {
        Ok(None) => return Ok(()),
        Ok(Some(name)) => format!("the GPU kernel {name} gives other values than the CPU"),
        Err(error) if OutOfMemory::classify(&error.to_string()).is_some() => return Err(error),
        Err(error) => format!("the check of the GPU's kernels failed ({error})"),
    };
    Err(Error::device(format!(
        "{problem}, so this worker does not train: try another machine, and please report it. \
         If the check itself is wrong, elastic.check_kernels = false waives it"
    )))
}

fn wrong_kernel<B: Buffer>(kernels: &Kernels, device: B::Device) -> Result<Option<&'static str>> {
    let Hyperparameters { momentum, weight_decay, .. } = SETTINGS;
    for (name, optimizer) in [
        ("adam", ElementWise::adam(&SETTINGS, /* decoupled */ true)),
        ("adam", ElementWise::adam(&SETTINGS, /* decoupled */ false)),
        ("sgd", ElementWise::Sgd(Sgd { momentum, weight_decay })),
    ] {
        let expected = update::<B>(optimizer, B::HOST)?;
        if !has_bytes(kernels, &update::<B>(optimizer, device)?, &expected)? {
            return Ok(Some(name));
        }
    }
    let gradient = values::<B>(0)?;
    let mut sums = B::empty(LENGTH.div_ceil(NORM_BLOCK), B::F64, B::HOST)?;
    let blocks = gradient.view()?.typed()?.chunks(NORM_BLOCK);
    sums.view_mut()?.typed()?.copy_from_slice(&Vec::from_iter(blocks.map(sum_of_squares)));
    let found = B::empty(sums.len(), B::F64, device)?.zeroed()?;
    kernels.block_squares(&found, &gradient.to_device(device)?, NORM_BLOCK)?;
    if !has_bytes(kernels, &found, &sums)? {
        return Ok(Some("block_squares"));
    }
    wrong_reduction_kernel(&kernels.gpu).map_err(Error::device)
}

/// The weights and the optimizer's state after one update on `device`.
fn update<B: Buffer>(optimizer: ElementWise, device: B::Device) -> Result<B> {
    let mut squares = values::<B>(0)?;
    squares.view_mut()?.typed::<f32>()?.iter_mut().for_each(|value| *value *= *value);
    let upload = |seed| values::<B>(seed)?.to_device(device);
    let mut state = [upload(1)?, upload(2)?, squares.to_device(device)?];
    optimizer.apply(UPDATE, &mut state, &upload(3)?, LENGTH)?;
    B::concat(&state, B::F32, device)
}

/// Host values of both signs and of many magnitudes.
fn values<B: Buffer>(seed: usize) -> Result<B> {
    let mut buffer = B::empty(LENGTH, B::F32, B::HOST)?;
    for (value, at) in buffer.view_mut()?.typed::<f32>()?.iter_mut().zip(seed * LENGTH..) {
        *value = (at as f32).sin() * 3_f32.powi(at as i32 % 9 - 6);
    }
    Ok(buffer)
}

/// Whether `found` has the bytes of `expected`. Those stay on the host, where a faulty GPU cannot
/// change them too.
fn has_bytes<B: Buffer>(kernels: &Kernels, found: &B, expected: &B) -> Result<bool> {
    let found = found.to_device(B::HOST)?.view()?.host()?.to_vec();
    if kernels.gpu.is_double_of_zeros() {
        return Ok(found.iter().all(|byte| *byte == 0));
    }
    Ok(found == expected.view()?.host()?)
}
