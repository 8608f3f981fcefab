//! Launches the optimizer and gradient-norm kernels of `kernels.cu`.

use std::{fmt, sync::Arc};

use transport::collective::{Gpu, Module};

use crate::{
    Buffer, Error, Result,
    optimizer::{
        adamw::{AdamW, Update},
        sgd::Sgd,
    },
};

/// A GPU with the optimizer and gradient-norm kernels loaded.
pub struct Kernels {
    /// The GPU.
    pub gpu: Arc<Gpu>,
    module: Module,
}

impl Kernels {
    /// Loads the kernels. Call it before connecting NCCL: it may wait for the whole GPU.
    pub fn load(gpu: Arc<Gpu>) -> Result<Self> {
        let names = ["adam", "sgd", "block_squares"];
        let module = gpu.load_module(include_str!("kernels.ptx"), &names).map_err(Error::device)?;
        Ok(Self { gpu, module })
    }

    /// Queues [`AdamW::apply`] over weights, both moments and the gradient.
    pub fn adam<B: Buffer>(&self, adam: &AdamW, update: Update, buffers: [&B; 4]) -> Result<()> {
        let (decoupled, constants) = adam.kernel_arguments(update);
        let mut arguments = element_wise(&buffers)?;
        arguments.push(decoupled.into());
        arguments.extend(constants.map(|value| u64::from(value.to_bits())));
        // SAFETY: the arguments match the kernel's, and all buffers have the length passed.
        unsafe { self.module.launch("adam", buffers[0].len(), &arguments) }.map_err(Error::device)
    }

    /// Queues [`Sgd::apply`] over weights, momentum and the gradient.
    pub fn sgd<B: Buffer>(&self, sgd: &Sgd, update: Update, buffers: [&B; 3]) -> Result<()> {
        let mut arguments = element_wise(&buffers)?;
        arguments.extend(sgd.constants(update).map(|value| u64::from(value.to_bits())));
        // SAFETY: as in `adam`.
        unsafe { self.module.launch("sgd", buffers[0].len(), &arguments) }.map_err(Error::device)
    }

    /// Queues the float64 sum of squares of every `block` values, with 8 threads for each sum.
    pub(crate) fn block_squares<B: Buffer>(&self, out: &B, values: &B, block: usize) -> Result<()> {
        assert_eq!((out.kind(), out.len()), (B::F64, values.len().div_ceil(block)));
        let arguments =
            [vec![address(out)?], element_wise(&[values])?, vec![block as u64]].concat();
        // SAFETY: as in `adam`; `out` has one element for each block.
        unsafe { self.module.launch("block_squares", 8 * out.len(), &arguments) }
            .map_err(Error::device)
    }
}

impl fmt::Debug for Kernels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Kernels")
    }
}

/// The addresses of equally long float32 buffers, followed by their length.
fn element_wise<B: Buffer>(buffers: &[&B]) -> Result<Vec<u64>> {
    let length = buffers[0].len();
    assert!(buffers.iter().all(|buffer| (buffer.kind(), buffer.len()) == (B::F32, length)));
    buffers.iter().map(|buffer| address(*buffer)).chain([Ok(length as u64)]).collect()
}

fn address<B: Buffer>(buffer: &B) -> Result<u64> {
    assert!(buffer.device() != B::HOST, "a kernel takes GPU memory");
    Ok(buffer.view()?.cuda().map_or(0, |cuda| cuda.address))
}
