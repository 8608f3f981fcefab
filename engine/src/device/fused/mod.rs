//! Launches the engine's fused CUDA kernels, which are written in `fused.cu`.
//!
//! Kernels run on the default stream, which is libtorch's current one, so a tensor may be dropped
//! as soon as its launch is queued. Results are outside any autograd graph. The GPU tests compile
//! this module too, so it uses nothing else of the crate.

mod float8;
mod loss;
mod nf4;
mod rope;
mod sums;
mod swiglu;

use std::sync::Arc;

use tch::{Kind, TchError, Tensor};
use transport::collective::{self, Gpu, Module};

const PTX: &str = include_str!("../fused.ptx");

/// The number of 16-bit elements that a thread loads or stores at once.
pub(crate) const VECTOR: usize = 8;

type Result<T> = std::result::Result<T, TchError>;

/// The fused kernels of one GPU.
#[derive(Clone, Debug)]
pub(crate) struct Kernels(Arc<Module>);

/// Whether the kernels support `x`: 16-bit, on a GPU, and a multiple of [`VECTOR`] wide.
pub(crate) fn suits(x: &Tensor) -> bool {
    x.device().is_cuda()
        && matches!(x.kind(), Kind::BFloat16 | Kind::Half)
        && x.numel() > 0
        && x.size().last().is_some_and(|width| (*width as usize).is_multiple_of(VECTOR))
}

impl Kernels {
    pub(crate) fn load(gpu: &Gpu) -> std::result::Result<Self, collective::Error> {
        let entries = PTX.split(".entry ").skip(1);
        let names: Vec<_> = entries.filter_map(|entry| Some(entry.split_once('(')?.0)).collect();
        Ok(Self(Arc::new(gpu.load_module(PTX, &names)?)))
    }

    /// # Safety
    /// `arguments` must match the kernel's parameters, and the tensors must have the sizes passed.
    unsafe fn launch(&self, name: &str, threads: usize, arguments: &[&dyn Argument]) -> Result<()> {
        let words: Vec<_> = arguments.iter().map(|argument| argument.word()).collect();
        // SAFETY: guaranteed by the caller.
        let launched = unsafe { self.0.launch(name, threads, &words) };
        launched.map_err(|error| TchError::Torch(error.to_string()))
    }
}

trait Argument {
    fn word(&self) -> u64;
}

impl Argument for Tensor {
    fn word(&self) -> u64 {
        assert!(self.device().is_cuda() && self.is_contiguous(), "kernels take dense GPU tensors");
        self.data_ptr() as u64
    }
}

impl Argument for usize {
    fn word(&self) -> u64 {
        *self as u64
    }
}

impl Argument for f32 {
    fn word(&self) -> u64 {
        self.to_bits().into()
    }
}

/// The name of a kernel's instance for the dtype of `x`.
fn typed(name: &str, x: &Tensor) -> String {
    match x.kind() {
        Kind::BFloat16 => format!("{name}_bf16"),
        Kind::Half => format!("{name}_f16"),
        Kind::Float => format!("{name}_f32"),
        other => format!("{name}_{other:?}"),
    }
}

/// Whether `x` is contiguous and aligned for vector loads.
fn is_dense(x: &Tensor) -> bool {
    x.is_contiguous() && x.data_ptr().addr().is_multiple_of(16)
}

/// The values of `x`, copied unless [`is_dense`].
fn dense(x: &Tensor) -> Result<Tensor> {
    let x = x.f_detach()?;
    if is_dense(&x) {
        return Ok(x);
    }
    let mut copy = like(&x, x.kind())?;
    copy.f_copy_(&x)?;
    Ok(copy)
}

/// A new contiguous tensor with the shape of `x`.
fn like(x: &Tensor, kind: Kind) -> Result<Tensor> {
    Tensor::f_empty(x.size(), (kind, x.device()))
}

fn size2(matrix: &Tensor) -> Result<(usize, usize)> {
    matrix.size2().map(|(rows, width)| (rows as usize, width as usize))
}
