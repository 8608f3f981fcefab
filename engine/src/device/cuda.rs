//! The process-wide handles of each GPU: the driver, NCCL and the loaded kernels.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tch::{Kind, Tensor};
use transport::collective::{self, DeviceAllocator, DeviceBlock, Gpu, GpuProperties};

use super::{Flat, fused::Kernels};
use crate::model::Error;

/// An open GPU.
pub(crate) struct Context {
    pub(crate) gpu: Arc<Gpu>,
    pub(crate) properties: GpuProperties,
    pub(crate) kernels: Arc<shards::Kernels>,
    fused: Kernels,
}

/// The context of GPU `index`, opened on first use.
pub(crate) fn context(index: usize) -> Result<Arc<Context>, Error> {
    static OPEN: Mutex<BTreeMap<usize, Arc<Context>>> = Mutex::new(BTreeMap::new());
    let mut open = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(context) = open.get(&index) {
        return Ok(Arc::clone(context));
    }
    let context = Arc::new(Context::open(index)?);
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

/// The fused kernels for `x`, if it is on a GPU and `suits` them.
pub(crate) fn fused(
    x: &Tensor,
    suits: impl FnOnce(&Tensor) -> bool,
) -> Result<Option<Kernels>, Error> {
    match x.device() {
        tch::Device::Cuda(index) if suits(x) => Ok(Some(context(index)?.fused.clone())),
        _ => Ok(None),
    }
}

impl Context {
    fn open(index: usize) -> Result<Self, Error> {
        let allocator = Arc::new(TorchAllocator(tch::Device::Cuda(index)));
        // SAFETY: libtorch allocates and frees on this GPU in default-stream order.
        let gpu =
            Arc::new(unsafe { Gpu::open(index as u32).map_err(local)?.with_allocator(allocator) });
        let kernels = Arc::new(shards::Kernels::load(Arc::clone(&gpu))?);
        let properties = gpu.properties().map_err(local)?;
        let fused = Kernels::load(&gpu).map_err(local)?;
        Ok(Self { gpu, properties, kernels, fused })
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
