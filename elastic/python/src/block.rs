//! [`Block`], a [`Buffer`] in a PyTorch tensor. Python's `_model.blocks` does its arithmetic.
//!
//! Any thread may use a block, as long as it does not hold the GIL while it waits for another.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use pyo3::{call::PyCallArgs, conversion::FromPyObjectOwned, prelude::*, types::PyTuple};
use shards::{Buffer, Error, Kernels, Result};
use transport::collective::{self, DeviceAllocator, DeviceBlock, Dtype, Gpu, View, ViewMut};

/// A GPU's index, or `None` for the host.
pub(crate) type Device = Option<u32>;

/// The Python object that implements the calls of [`Blocks`].
static OPERATIONS: Mutex<Option<Py<PyAny>>> = Mutex::new(None);
/// A worker has one GPU.
static KERNELS: OnceLock<Arc<Kernels>> = OnceLock::new();

/// Python's `Memory`: the bytes of a contiguous tensor.
#[derive(FromPyObject)]
pub(crate) struct Memory {
    address: usize,
    nbytes: usize,
    gpu: Device,
    owner: Py<PyAny>,
}

/// A contiguous range of a tensor's elements. It keeps the tensor alive.
#[derive(Clone)]
pub(crate) struct Block {
    /// The tensor. If it is dropped without the GIL, it is freed before our next allocation.
    owner: Option<Arc<Py<PyAny>>>,
    /// The address of the owner, and the bytes from there to the first element.
    base: usize,
    offset: usize,
    length: usize,
    kind: Dtype,
    device: Device,
}

pub(crate) fn set_operations(operations: Py<PyAny>) {
    *OPERATIONS.lock() = Some(operations);
}

/// Python's `_model.blocks` module. `calls.rs` generates a method for each of its functions.
pub(crate) struct Blocks;

impl Blocks {
    pub(crate) fn call<R>(
        &self,
        ((), name): ((), &str), // `calls!` passes a target object, but there is only one here.
        arguments: impl for<'py> PyCallArgs<'py>,
    ) -> Result<R>
    where
        R: for<'py> FromPyObjectOwned<'py>,
    {
        Python::attach(|py| {
            let operations = OPERATIONS.lock().as_ref().map(|all| all.bind(py).clone());
            let operations =
                operations.ok_or_else(|| Error::device("the script has not called fit"))?;
            let result = operations.call_method1(name, arguments);
            let result = result.and_then(|value| value.extract::<R>().map_err(Into::<PyErr>::into));
            result.map_err(Error::device)
        })
    }
}

/// Waits for all kernels that are queued on `device`.
pub(crate) fn synchronize(device: Device) -> Result<()> {
    device.map_or(Ok(()), |gpu| Blocks.synchronize(gpu))
}

/// Gives collectives their scratch memory from PyTorch's cache, so that a GPU has one pool.
struct TorchAllocator(u32);

impl DeviceAllocator for TorchAllocator {
    fn allocate(&self, bytes: usize) -> Result<DeviceBlock, String> {
        let block = Block::empty(bytes, Dtype::U8, Some(self.0)).map_err(|why| why.to_string())?;
        Ok(DeviceBlock { address: block.base as u64, owner: Box::new(block) })
    }
}

impl Memory {
    /// Views the bytes as elements of `kind`. They must be aligned for that type.
    pub(crate) fn block(self, kind: Dtype) -> Block {
        let Self { address, nbytes, gpu, owner } = self;
        let (owner, length) = (Some(Arc::new(owner)), nbytes / kind.size());
        Block { owner, base: address, offset: 0, length, kind, device: gpu }
    }
}

impl Block {
    /// The same memory, byte by byte.
    pub(crate) fn bytes(&self) -> Self {
        Self { length: self.length * self.kind.size(), kind: Dtype::U8, ..self.clone() }
    }

    fn address(&self) -> usize {
        // An empty tensor may have a null address, but a slice needs an aligned, non-null one.
        if self.length == 0 { 64 } else { self.base + self.offset }
    }
}

/// Converts to Python's `Part`: the tensor, the offset and length in bytes, and the dtype.
impl<'py> IntoPyObject<'py> for Block {
    type Target = PyTuple;
    type Output = Bound<'py, PyTuple>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let owner = self.owner.as_ref().map(|owner| owner.clone_ref(py));
        (owner, self.offset, self.length * self.kind.size(), self.kind.to_string())
            .into_pyobject(py)
    }
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Block({} of {} on {:?})", self.length, self.kind, self.device)
    }
}

impl Buffer for Block {
    type Device = Device;
    type Kind = Dtype;

    const HOST: Device = None;
    const F32: Dtype = Dtype::F32;
    const F64: Dtype = Dtype::F64;

    fn empty(length: usize, kind: Dtype, device: Device) -> Result<Self> {
        if length == 0 {
            return Ok(Self { owner: None, base: 0, offset: 0, length, kind, device });
        }
        Ok(Blocks.empty(length * kind.size(), device)?.block(kind))
    }

    fn concat(parts: &[Self], kind: Dtype, device: Device) -> Result<Self> {
        let all = Self::empty(parts.iter().map(Self::len).sum(), kind, device)?;
        if !all.is_empty() {
            let parts: Vec<_> = parts.iter().filter(|part| !part.is_empty()).cloned().collect();
            Blocks.concat(all.clone(), parts)?;
        }
        Ok(all)
    }

    fn kernels(device: Device) -> Result<Option<Arc<Kernels>>> {
        let Some(index) = device else { return Ok(None) };
        if KERNELS.get().is_none() {
            let gpu = Gpu::open(index).map_err(Error::device)?;
            // SAFETY: PyTorch allocates and frees on this GPU in default-stream order.
            let gpu = unsafe { gpu.with_allocator(Arc::new(TorchAllocator(index))) };
            _ = KERNELS.set(Arc::new(Kernels::load(Arc::new(gpu))?));
        }
        Ok(KERNELS.get().cloned())
    }

    fn release_cached_memory(device: Device) -> Result<()> {
        // Taking the GIL frees the blocks that were dropped without it.
        Blocks.release(device)?;
        #[cfg(target_env = "gnu")]
        // SAFETY: it has no preconditions.
        unsafe {
            libc::malloc_trim(0);
        }
        Ok(())
    }

    fn word_sums(parts: &[Self]) -> Result<Vec<i64>> {
        if parts.is_empty() { Ok(Vec::new()) } else { Blocks.word_sums(parts.to_vec()) }
    }

    fn len(&self) -> usize {
        self.length
    }

    fn kind(&self) -> Dtype {
        self.kind
    }

    fn device(&self) -> Device {
        self.device
    }

    fn slice(&self, range: Range<usize>) -> Result<Self> {
        assert!(range.start <= range.end && range.end <= self.length, "{range:?} of {self:?}");
        let offset = self.offset + range.start * self.kind.size();
        Ok(Self { offset, length: range.len(), ..self.clone() })
    }

    fn zeroed(self) -> Result<Self> {
        if !self.is_empty() {
            Blocks.zero(self.clone())?;
        }
        Ok(self)
    }

    fn copy_from(&mut self, other: &Self) -> Result<()> {
        self.accumulate(other, false)
    }

    fn accumulate(&mut self, other: &Self, adds: bool) -> Result<()> {
        assert_eq!(self.length, other.length, "a copy does not broadcast");
        if self.is_empty() {
            return Ok(());
        }
        let operation = if adds { Blocks::add } else { Blocks::copy };
        operation(&Blocks, self.clone(), other.clone())
    }

    fn pair_sums(&self) -> Result<Self> {
        Ok(Blocks.pair_sums(self.clone())?.block(self.kind))
    }

    fn view(&self) -> Result<View<'_>, collective::Error> {
        let (start, kind) = (self.address(), self.kind);
        match self.device {
            // SAFETY: the owner has these elements, and PyTorch uses them in default-stream order.
            Some(gpu) => Ok(unsafe { View::from_cuda(kind, start as u64, self.length, gpu) }),
            // SAFETY: the owner has these bytes. `Buffer` rules out writes through another handle.
            None => View::from_bytes(kind, unsafe {
                std::slice::from_raw_parts(start as *const u8, self.length * kind.size())
            }),
        }
    }

    fn view_mut(&mut self) -> Result<ViewMut<'_>, collective::Error> {
        let (start, kind) = (self.address(), self.kind);
        match self.device {
            // SAFETY: as in `view`.
            Some(gpu) => Ok(unsafe { ViewMut::from_cuda(kind, start as u64, self.length, gpu) }),
            // SAFETY: as in `view`, and for reads too.
            None => ViewMut::from_bytes(kind, unsafe {
                std::slice::from_raw_parts_mut(start as *mut u8, self.length * kind.size())
            }),
        }
    }
}
