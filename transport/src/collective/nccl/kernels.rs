//! Loading and launching PTX kernels.

use std::{collections::BTreeMap, sync::Arc};

use super::ffi::{Function, Stream};
use crate::collective::{Cuda, Dtype, Error};

/// Kernels loaded by [`Gpu::load_module`](super::Gpu::load_module).
#[derive(Debug)]
pub struct Module {
    compute: Arc<Stream>,
    functions: BTreeMap<String, Function>,
}

impl Module {
    pub(super) fn load(compute: &Arc<Stream>, ptx: &str, kernels: &[&str]) -> Result<Self, Error> {
        let functions = compute.device().load(ptx, kernels)?;
        let functions = kernels.iter().map(ToString::to_string).zip(functions).collect();
        Ok(Self { compute: Arc::clone(compute), functions })
    }

    /// Queues a kernel on the default stream, on a 1-D grid. `threads` is rounded up to whole
    /// blocks; zero launches nothing. Fails with [`Error::Refused`] if the kernel was not loaded,
    /// or [`Error::System`] if the driver fails.
    ///
    /// # Safety
    /// The kernel takes exactly these 64-bit arguments, and all memory that it accesses is
    /// valid in default-stream order.
    pub unsafe fn launch(
        &self,
        kernel: &str,
        threads: usize,
        arguments: &[u64],
    ) -> Result<(), Error> {
        self.compute.device().enter()?;
        // SAFETY: guaranteed by the caller.
        unsafe { self.compute.launch(self.function(kernel)?, threads, arguments) }
    }

    fn function(&self, kernel: &str) -> Result<Function, Error> {
        let missing = || Error::refused(format!("kernel {kernel} was not named in load_module"));
        self.functions.get(kernel).copied().ok_or_else(missing)
    }
}

/// The kernels of the ordered reductions.
#[derive(Debug)]
pub(super) struct Kernels(Module);

/// One input per rank: equally spaced rows, where `own` replaces the row of `rank`.
pub(super) struct Inputs<'a> {
    pub(super) dtype: Dtype,
    pub(super) rows: Cuda<'a>,
    pub(super) own: Cuda<'a>,
    pub(super) rank: usize,
    pub(super) ranks: usize,
}

impl Kernels {
    pub(super) fn load(compute: &Arc<Stream>) -> Result<Self, Error> {
        let names = [
            "elastic_add",
            "elastic_sum_f32",
            "elastic_sum_bf16",
            "elastic_sum_f16",
            "elastic_sum_f64",
        ];
        Module::load(compute, include_str!("ffi/kernels.ptx"), &names).map(Self)
    }

    /// Queues `to = left + right` in `f32`. `to` may be one of the operands.
    pub(super) fn add(
        &self,
        stream: &Stream,
        to: Cuda,
        left: Cuda,
        right: Cuda,
    ) -> Result<(), Error> {
        assert!(to.bytes == left.bytes && to.bytes == right.bytes, "operands have one length");
        let count = to.bytes / size_of::<f32>();
        let arguments = [to.address, left.address, right.address, count as u64];
        // SAFETY: each view has `count` elements.
        unsafe { stream.launch(self.0.function("elastic_add")?, count, &arguments) }
    }

    /// Queues `to = sum(inputs) / divisor`, added in rank order. `to` may be this rank's input.
    pub(super) fn sum(
        &self,
        stream: &Stream,
        to: Cuda,
        inputs: &Inputs,
        divisor: usize,
    ) -> Result<(), Error> {
        let &Inputs { dtype, rows, own, rank, ranks } = inputs;
        let (stride, count) = (rows.bytes / ranks, to.bytes / dtype.size());
        assert!(to.bytes == own.bytes && to.bytes <= stride, "operands have one length");
        let mut arguments = vec![to.address, own.address, rows.address];
        arguments.extend([stride, rank, ranks, divisor, count].map(|number| number as u64));
        let function = self.0.function(&format!("elastic_sum_{dtype}"))?;
        // SAFETY: each view and each row has `count` elements.
        unsafe { stream.launch(function, count, &arguments) }
    }
}
