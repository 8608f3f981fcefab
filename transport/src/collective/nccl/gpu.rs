//! A GPU, for the life of a process.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    CopyStream, DeviceAllocator, Module, NcclMesh, Pinned,
    connect::{Former, connect},
    fault,
    ffi::{Device, Library, Nccl, Stream},
    kernels::Kernels,
    memory::{Allocator, DeviceBuffer},
};
use crate::collective::{Buffer, Dtype, Error, HostMesh, Partition, Reduction};

/// An abort waits for all queued compute. Giving up costs the process its state, so this is only
/// meant to catch a hung GPU or driver.
const ABORT_TIMEOUT: Duration = Duration::from_secs(300);

const SCRATCH_LIMIT: usize = 256 << 20;

/// An estimate of the GPU memory that a communicator takes before it connects any peer.
pub(super) const COMMUNICATOR_BYTES: u64 = 512 << 20;

/// What the driver reports about a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuProperties {
    /// The model, such as `NVIDIA H100 80GB HBM3`.
    pub name: String,
    /// The number of streaming multiprocessors.
    pub multiprocessors: u32,
    /// The compute capability: major and minor.
    pub capability: (u32, u32),
    /// Total memory in bytes.
    pub memory: u64,
}

/// Where the two libraries are found: a path, or a name that the system's loader
/// knows. Where libtorch is loaded, it has brought its NCCL along.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Libraries {
    /// The CUDA driver.
    pub cuda: PathBuf,
    /// NCCL.
    pub nccl: PathBuf,
}

impl Default for Libraries {
    fn default() -> Self {
        Self { cuda: "libcuda.so.1".into(), nccl: "libnccl.so.2".into() }
    }
}

/// A GPU and NCCL. Opened once; each generation's mesh is made from it.
#[derive(Clone, Debug)]
pub struct Gpu {
    pub(super) context: Context,
    former: Arc<Mutex<Option<Former>>>,
}

/// What all generations on a GPU share.
#[derive(Clone, Debug)]
pub(super) struct Context {
    pub(super) nccl: Arc<Nccl>,
    pub(super) device: Arc<Device>,
    /// The stream on which the framework computes.
    pub(super) compute: Arc<Stream>,
    pub(super) kernels: Arc<Kernels>,
    pub(super) allocator: Allocator,
    pub(super) abort_timeout: Duration,
    pub(super) scratch_limit: usize,
    /// A link probe does not count in the [`SetupTimes`](super::SetupTimes) of a mesh.
    pub(super) is_probe: bool,
}

impl Gpu {
    /// Opens a GPU by its number.
    ///
    /// # Errors
    /// [`Error::Refused`] says what is missing or too old: the driver, NCCL, the GPU.
    pub fn open(device: u32) -> Result<Self, Error> {
        Self::open_with(&Libraries::default(), device)
    }

    /// [`Self::open`], with libraries from elsewhere.
    ///
    /// # Errors
    /// As there.
    pub fn open_with(libraries: &Libraries, device: u32) -> Result<Self, Error> {
        let cuda = Self::cuda(libraries)?;
        let nccl = Self::nccl(libraries)?;
        let device = Arc::new(Device::open(cuda, device)?);
        fault::register(&device);
        let compute = Stream::framework(&device);
        let context = Context {
            nccl: Arc::new(nccl),
            kernels: Arc::new(Kernels::load(&compute)?),
            allocator: Allocator::Driver,
            abort_timeout: ABORT_TIMEOUT,
            scratch_limit: SCRATCH_LIMIT,
            is_probe: false,
            device,
            compute,
        };
        Ok(Self { context, former: Arc::default() })
    }

    /// Takes scratch memory from the framework's allocator instead of the driver's pool.
    ///
    /// # Safety
    /// Each block is memory of this GPU, of the requested size and aligned to 8 bytes. In
    /// default-stream order, nothing else uses it until its owner is dropped.
    #[must_use]
    pub unsafe fn with_allocator(mut self, allocator: Arc<dyn DeviceAllocator>) -> Self {
        self.context.allocator = Allocator::Framework(allocator);
        self
    }

    /// Limits the scratch memory of a reduction; larger ones take several rounds. The default
    /// is 256 MiB, and all ranks must use the same value. Pending operations of a
    /// communicator share their scratch, and together hold less than twice the limit.
    #[must_use]
    pub fn with_scratch_limit(mut self, bytes: usize) -> Self {
        self.context.scratch_limit = bytes;
        self
    }

    /// Sets how long an abort may take before it is [`Error::Stuck`]. The default is 5 minutes.
    #[must_use]
    pub fn with_abort_timeout(mut self, timeout: Duration) -> Self {
        self.context.abort_timeout = timeout;
        self
    }

    /// The properties of this GPU.
    ///
    /// # Errors
    /// [`Error::System`] if the driver fails.
    pub fn properties(&self) -> Result<GpuProperties, Error> {
        self.context.device.properties()
    }

    /// The bytes of this GPU's memory that no process has allocated.
    ///
    /// # Errors
    /// [`Error::System`] if the driver fails.
    pub fn free_memory(&self) -> Result<u64, Error> {
        self.context.device.free_memory()
    }

    /// Whether the driver is a test double that computes nothing. The checks of kernels then expect
    /// zeros. Only the driver can say so, so no setting or variable weakens them on a real GPU.
    #[must_use]
    pub fn is_double_of_zeros(&self) -> bool {
        self.context.device.is_double_of_zeros()
    }

    /// The properties of all visible GPUs. Creates no context and needs no NCCL.
    ///
    /// # Errors
    /// As for [`Self::count`].
    pub fn list(libraries: &Libraries) -> Result<Vec<GpuProperties>, Error> {
        let cuda = Self::cuda(libraries)?;
        (0..Device::count(&cuda)?).map(|ordinal| Device::query(&cuda, ordinal)).collect()
    }

    /// Compiles PTX and loads the named kernels for the life of the process. Call it before
    /// connecting: loading a kernel may wait for the whole GPU.
    ///
    /// # Errors
    /// [`Error::System`] for invalid PTX, [`Error::Refused`] for a missing kernel.
    pub fn load_module(&self, ptx: &str, kernels: &[&str]) -> Result<Module, Error> {
        Module::load(&self.context.compute, ptx, kernels)
    }

    /// Zeros on this GPU, allocated and freed in the order of the default stream.
    ///
    /// # Errors
    /// [`Error::System`] if the driver fails, [`Error::Refused`] if the framework's allocator does.
    pub fn zeros(&self, dtype: Dtype, elements: usize) -> Result<Buffer, Error> {
        let memory = DeviceBuffer::zeroed(&self.context, elements * dtype.size())?;
        Ok(Buffer::on_device(dtype, memory))
    }

    /// Page-locks host memory, so that copies to and from it can be asynchronous.
    ///
    /// # Errors
    /// [`Error::System`] if the driver cannot lock it.
    ///
    /// # Safety
    /// The memory outlives the guard, and the guard outlives all copies.
    pub unsafe fn pin(&self, memory: &mut [u8]) -> Result<Pinned, Error> {
        // SAFETY: guaranteed by the caller.
        unsafe { Pinned::new(&self.context.device, memory) }
    }

    /// Creates a stream for copies to the host that overlap with compute.
    ///
    /// # Errors
    /// [`Error::System`] if the driver fails.
    pub fn copy_stream(&self) -> Result<CopyStream, Error> {
        CopyStream::new(&self.context)
    }

    /// How many GPUs this machine has.
    ///
    /// # Errors
    /// [`Error::Refused`] without a driver, [`Error::System`] when it does not work.
    pub fn count(libraries: &Libraries) -> Result<u32, Error> {
        Device::count(&Self::cuda(libraries)?)
    }

    /// The version of the NCCL that would be used, without a GPU: `2.28.9`.
    ///
    /// # Errors
    /// [`Error::Refused`] says that it is missing or too old.
    pub fn nccl_version(libraries: &Libraries) -> Result<String, Error> {
        Self::nccl(libraries).map(|nccl| nccl.version_text())
    }

    fn cuda(libraries: &Libraries) -> Result<Library, Error> {
        Library::open(libraries.cuda.as_os_str()).map_err(|why| {
            Error::refused(format!("no CUDA driver ({why}); a GPU needs NVIDIA's driver"))
        })
    }

    fn nccl(libraries: &Libraries) -> Result<Nccl, Error> {
        let library = Library::open(libraries.nccl.as_os_str()).map_err(|why| {
            let cure = "install nvidia-nccl-cu13 and name its lib folder in LD_LIBRARY_PATH";
            Error::refused(format!("no NCCL ({why}); {cure}"))
        })?;
        Nccl::new(library)
    }

    /// Makes the mesh of a generation one for tensors on GPUs as well. Every rank
    /// does so, each with a GPU of its own. The mesh's abort handle goes for both.
    ///
    /// # Errors
    /// [`Error`]: of a rank that did not come, or of NCCL.
    pub fn connect_with(
        &self,
        host: HostMesh,
        reduction: Reduction,
        deadline: Instant,
    ) -> Result<NcclMesh, Error> {
        connect(&self.context, &self.former, host, reduction, deadline)
    }

    /// [`Self::connect_with`] on another thread, while the previous generation still runs. It
    /// also creates the communicators that the first [`split`](super::super::Communicator::split)
    /// returns, if that asks for these `partitions`. It launches no collective on the GPU.
    ///
    /// Call [`Self::free_previous`] before using the mesh.
    ///
    /// # Errors
    /// As there, and [`Error::Refused`] if the communicators would leave too little free memory.
    pub fn connect_in_background(
        &self,
        host: HostMesh,
        reduction: Reduction,
        partitions: Vec<Partition>,
        deadline: Instant,
    ) -> Result<NcclMesh, Error> {
        // The world, its splits, and a margin of one more.
        let needed = (partitions.len() as u64 + 2) * COMMUNICATOR_BYTES;
        let free = self.free_memory()?;
        if free < needed {
            let [free, needed] = [free, needed].map(|bytes| bytes >> 20);
            return Err(Error::refused(format!(
                "a second set of communicators needs {needed} MiB of GPU memory, but {free} are free"
            )));
        }
        let mut mesh = self.connect_with(host, reduction, deadline)?;
        if !partitions.is_empty() {
            mesh.split_early(partitions, deadline)?;
        }
        Ok(mesh)
    }

    /// Frees the communicators of the mesh that was dropped last, which the next connect does
    /// otherwise. Its other ranks must have stopped too.
    ///
    /// # Errors
    /// [`Error::Stuck`].
    pub fn free_previous(&self) -> Result<(), Error> {
        let former = self.former.lock().take();
        former.map_or(Ok(()), |former| former.free())
    }
}

/// The code and the text of the error with which an installed driver fails to start.
#[must_use]
pub fn driver_error(libraries: &Libraries) -> Option<(u32, String)> {
    Device::init_error(&Gpu::cuda(libraries).ok()?).ok()?
}

/// The newest CUDA that the driver supports: 12080 for 12.8.
#[must_use]
pub fn driver_version(libraries: &Libraries) -> Option<u32> {
    Device::driver_version(&Gpu::cuda(libraries).ok()?).ok()
}
