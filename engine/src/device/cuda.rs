//! The process-wide handles of each GPU: the driver, NCCL and the loaded kernels.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tch::{Kind, Tensor};
use transport::collective::{self, DeviceAllocator, DeviceBlock, Gpu, GpuProperties};

use super::{Flat, fused::Kernels, fused_check, self_check};
use crate::{ffi, model::Error};

/// An open GPU.
pub(crate) struct Context {
    pub(crate) gpu: Arc<Gpu>,
    pub(crate) properties: GpuProperties,
    pub(crate) kernels: Arc<shards::Kernels>,
    /// `None` if they are turned off, or have failed their check.
    fused: Option<Kernels>,
    /// The warning about that failure.
    fused_warning: Option<String>,
}

/// The context of GPU `index`, opened on first use.
pub(crate) fn context(index: usize) -> Result<Arc<Context>, Error> {
    open_once(index, /* wants_fused */ true)
}

/// Opens GPU `index` and checks its kernels. Call it before anything else uses that GPU.
///
/// Returns a warning if the fused kernels are wanted, but libtorch's operators replace them. If it
/// `checks_required` kernels, which have no fallback, it fails for a wrong one.
pub fn check_kernels(
    index: usize,
    wants_fused: bool,
    checks_required: bool,
) -> Result<Option<String>, Error> {
    crate::Device::Gpu(index).select(collective::Reduction::Ordered)?;
    let context = open_once(index, wants_fused)?;
    if checks_required {
        shards::check_kernels::<Flat>(tch::Device::Cuda(index))?;
    }
    Ok(context.fused_warning.clone())
}

fn open_once(index: usize, wants_fused: bool) -> Result<Arc<Context>, Error> {
    static OPEN: Mutex<BTreeMap<usize, Arc<Context>>> = Mutex::new(BTreeMap::new());
    let mut open = OPEN.lock();
    if let Some(context) = open.get(&index) {
        return Ok(Arc::clone(context));
    }
    let context = Arc::new(Context::open(index, wants_fused)?);
    open.insert(index, Arc::clone(&context));
    Ok(context)
}

/// Whether `x` is on a GPU without FlashAttention and bfloat16 kernels, such as a T4.
pub(crate) fn predates_ampere(x: &Tensor) -> Result<bool, Error> {
    let tch::Device::Cuda(index) = x.device() else { return Ok(false) };
    Ok(context(index)?.properties.capability < (8, 0))
}

/// The dtype for fused attention: the query's, or float32 where the GPU lacks bfloat16.
pub(crate) fn attention_kind(query: &Tensor) -> Result<tch::Kind, Error> {
    let widens = query.kind() == tch::Kind::BFloat16 && predates_ampere(query)?;
    Ok(if widens { tch::Kind::Float } else { query.kind() })
}

/// The fused kernels for `x`, if it `suits` them and is on a GPU that uses them.
pub(crate) fn fused(
    x: &Tensor,
    suits: impl FnOnce(&Tensor) -> bool,
) -> Result<Option<Kernels>, Error> {
    match x.device() {
        tch::Device::Cuda(index) if suits(x) => Ok(context(index)?.fused.clone()),
        _ => Ok(None),
    }
}

impl Context {
    fn open(index: usize, wants_fused: bool) -> Result<Self, Error> {
        let allocator = Arc::new(TorchAllocator(tch::Device::Cuda(index)));
        // SAFETY: libtorch allocates and frees on this GPU in default-stream order.
        let gpu =
            Arc::new(unsafe { Gpu::open(index as u32).map_err(local)?.with_allocator(allocator) });
        let kernels = Arc::new(shards::Kernels::load(Arc::clone(&gpu))?);
        let properties = gpu.properties().map_err(local)?;
        let mut context = Self { gpu, properties, kernels, fused: None, fused_warning: None };
        if wants_fused {
            context.load_fused(index)?;
        }
        Ok(context)
    }

    fn load_fused(&mut self, index: usize) -> Result<(), Error> {
        let checked = Kernels::load(&self.gpu).map_err(local).and_then(|kernels| {
            fused_check::check(&kernels, &self.gpu, tch::Device::Cuda(index)).map(|()| kernels)
        });
        let problem = match checked {
            Ok(kernels) => {
                self.fused = Some(kernels);
                return Ok(());
            }
            Err(Error::Torch(text)) => text,
            Err(error) => return Err(error),
        };
        // A shortage may pass, and says nothing about the kernels.
        if shards::OutOfMemory::classify(&problem).is_some() {
            return Err(Error::Torch(problem));
        }
        // After an illegal address, libtorch's operators would fail too.
        if ffi::cuda::synchronize(index).is_err() {
            return Err(Error::Torch(format!(
                "the GPU failed during the check of the fused kernels ({problem}): if it is \
                 healthy, set elastic.fused_kernels = false on all nodes"
            )));
        }
        let fallback = "libtorch's slower operators";
        self.fused_warning = Some(self_check::warn("a fused kernel", &problem, fallback));
        Ok(())
    }
}

/// A failure of this rank's own GPU, which a new mesh would not cure.
fn local(error: collective::Error) -> Error {
    Error::Torch(error.to_string())
}

/// Gives collectives their scratch memory from libtorch's cache, so that a GPU has one pool.
struct TorchAllocator(tch::Device);

impl DeviceAllocator for TorchAllocator {
    fn allocate(&self, bytes: usize) -> Result<DeviceBlock, String> {
        let block = Flat::empty(bytes, Kind::Uint8, self.0).map_err(|error| error.to_string())?;
        Ok(DeviceBlock { address: block.address(), owner: Box::new(block) })
    }
}
