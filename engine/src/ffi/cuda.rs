//! The CUDA features of libtorch that tch does not bind; the other half is `cuda.cpp`.

use std::{
    ffi::{CStr, CString, OsStr, c_char, c_int, c_void},
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    ptr,
};

use tch::{Kind, Tensor};
use torch_sys::C_tensor;

use super::gradient::{outcome_of, tensors};
use crate::model::Error;

/// The libraries that `import torch` takes from NVIDIA's wheels, each after those that it needs.
const PRELOADED: [&str; 15] = [
    "cublasLt",
    "cublas",
    "cudnn",
    "nvrtc",
    "cudart",
    "cupti",
    "nvJitLink",
    "cufft",
    "curand",
    "cusparse",
    "cusparseLt",
    "cusolver",
    "nccl",
    "nvshmem_host",
    "cufile",
];

type Inputs = *const *const C_tensor;
type Outputs = *mut *mut C_tensor;

unsafe extern "C" {
    fn elastic_torch_version() -> *const c_char;
    fn elastic_cuda_select(index: c_int, deterministic: bool) -> *mut c_char;
    fn elastic_cuda_synchronize(index: c_int) -> *mut c_char;
    fn elastic_cuda_empty_cache() -> *mut c_char;
    fn elastic_cuda_peak_memory(index: c_int, bytes: *mut u64) -> *mut c_char;
    fn elastic_cuda_reserved_memory(index: c_int, bytes: *mut u64) -> *mut c_char;
    fn elastic_cuda_pinned(bytes: i64, out: Outputs) -> *mut c_char;
    fn elastic_cuda_attention(
        inputs: Inputs,
        mask: *const C_tensor,
        causal: bool,
        out: Outputs,
    ) -> *mut c_char;
    fn elastic_cuda_attention_backward(
        inputs: Inputs,
        mask: *const C_tensor,
        causal: bool,
        out: Outputs,
    ) -> *mut c_char;
}

/// Loads libtorch's CUDA backend, and NCCL with it. Call it before anything else uses libtorch.
///
/// Programs do not link to that library, so one binary serves machines with and without GPUs.
/// Fails with the dynamic loader's message, which names the missing library.
pub fn load_cuda() -> Result<(), String> {
    let load = || open(c"libtorch_cuda.so", libc::RTLD_NOW | libc::RTLD_GLOBAL);
    let library = load().or_else(|_| {
        // As in `import torch`. A library that was found on the library path may be that of an
        // older toolkit (pytorch#152783), and one that is already loaded takes its place.
        let linked = open(c"libtorch_cpu.so", libc::RTLD_LAZY)?;
        for path in wheel_libraries(linked, &PRELOADED) {
            let _ = open(&path, libc::RTLD_LAZY);
        }
        load()
    })?;
    // cuDNN's attention and some operators are compiled at run time. They open NVRTC and its
    // builtins by name and without a run path, which only works if those are already loaded.
    for path in wheel_libraries(library, &["nvrtc", "nvrtc-builtins"]) {
        open(&path, libc::RTLD_LAZY)?;
    }
    Ok(())
}

fn open(library: &CStr, flags: c_int) -> Result<*mut c_void, String> {
    // SAFETY: Python loads the same libraries beside the linked libtorch, and they are never
    // unloaded. After a failure `dlerror` returns this thread's message.
    unsafe {
        let handle = libc::dlopen(library.as_ptr(), flags);
        if handle.is_null() {
            return Err(CStr::from_ptr(libc::dlerror()).to_string_lossy().into_owned());
        }
        Ok(handle)
    }
}

/// The libraries with these `names`, in that order, in NVIDIA's wheels beside a `library` of torch.
fn wheel_libraries(library: *mut c_void, names: &[&str]) -> Vec<CString> {
    let mut origin = [0_u8; libc::PATH_MAX as usize + 1];
    // SAFETY: it writes the library's folder, which is a path.
    unsafe { libc::dlinfo(library, libc::RTLD_DI_ORIGIN, origin.as_mut_ptr().cast()) };
    let origin = CStr::from_bytes_until_nul(&origin).unwrap_or_default();
    let wheels = Path::new(OsStr::from_bytes(origin.to_bytes())).join("../../nvidia");
    let list = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let files = Vec::from_iter(list(wheels).flat_map(|wheel| list(wheel.path().join("lib"))));
    let named = names.iter().flat_map(|name| {
        let start = format!("lib{name}.so.");
        files.iter().filter(move |file| file.file_name().as_bytes().starts_with(start.as_bytes()))
    });
    named.filter_map(|file| CString::new(file.path().as_os_str().as_bytes()).ok()).collect()
}

/// Major, minor and patch version of the loaded cuBLAS; `None` if it is linked statically.
pub(crate) fn cublas_version() -> Option<[c_int; 3]> {
    type GetProperty = Option<unsafe extern "C" fn(c_int, *mut c_int) -> c_int>;
    // SAFETY: null, or `cublasStatus_t cublasGetProperty(libraryPropertyType, int *)`.
    let get = unsafe {
        let symbol = libc::dlsym(libc::RTLD_DEFAULT, c"cublasGetProperty".as_ptr());
        std::mem::transmute::<*mut c_void, GetProperty>(symbol)
    }?;
    Some([0, 1, 2].map(|property| {
        let mut value = 0;
        // SAFETY: it writes one integer.
        unsafe { get(property, &raw mut value) };
        value
    }))
}

/// The version of the loaded libtorch, such as `2.11.0`.
pub(crate) fn torch_version() -> &'static [u8] {
    // SAFETY: it returns a string that lives as long as the process.
    unsafe { CStr::from_ptr(elastic_torch_version()) }.to_bytes()
}

/// Sets the thread's current GPU and the process's choice of kernels.
pub(crate) fn select(index: usize, deterministic: bool) -> Result<(), Error> {
    // SAFETY: plain arguments, and a message allocated by C.
    unsafe { outcome_of(elastic_cuda_select(index as c_int, deterministic)) }
}

pub(crate) fn synchronize(index: usize) -> Result<(), Error> {
    // SAFETY: as in `select`.
    unsafe { outcome_of(elastic_cuda_synchronize(index as c_int)) }
}

pub(crate) fn empty_cache() -> Result<(), Error> {
    // SAFETY: as in `select`.
    unsafe { outcome_of(elastic_cuda_empty_cache()) }
}

/// The most bytes that the caching allocator has reserved.
pub(crate) fn peak_memory(index: usize) -> Result<u64, Error> {
    let mut bytes = 0;
    // SAFETY: it writes one integer.
    unsafe { outcome_of(elastic_cuda_peak_memory(index as c_int, &raw mut bytes)) }?;
    Ok(bytes)
}

impl crate::Device {
    /// The bytes of a GPU that this process's tensors can use: what libtorch has reserved, and
    /// what the CUDA context, NCCL and other processes leave free. `None` for the CPU.
    pub fn usable_gpu_memory(self) -> Result<Option<u64>, Error> {
        let Self::Gpu(index) = self else { return Ok(None) };
        let free = crate::device::cuda::context(index)?.gpu.free_memory();
        let (free, mut reserved) = (free.map_err(|error| Error::Torch(error.to_string()))?, 0);
        // SAFETY: it writes one integer.
        unsafe { outcome_of(elastic_cuda_reserved_memory(index as c_int, &raw mut reserved)) }?;
        Ok(Some(free + reserved))
    }
}

/// An uninitialized 1-D tensor in pinned host memory. libtorch does not reuse the memory before
/// the copies that were queued on it have run.
pub(crate) fn pinned(length: usize, kind: Kind) -> Result<Tensor, Error> {
    let bytes = (length * kind.elt_size_in_bytes()) as i64;
    // SAFETY: it returns one tensor.
    let [tensor] = unsafe { tensors(|out| elastic_cuda_pinned(bytes, out)) }?;
    Ok(tensor.f_view_dtype(kind)?)
}

/// Fused attention of query, key and value: the output and its logsumexp.
pub(crate) fn attention(
    inputs: [&Tensor; 3],
    mask: Option<&Tensor>,
    causal: bool,
) -> Result<[Tensor; 2], Error> {
    let (inputs, mask) = (inputs.map(Tensor::as_ptr), mask.map_or(ptr::null(), Tensor::as_ptr));
    // SAFETY: it takes three live tensors and returns two.
    unsafe { tensors(|out| elastic_cuda_attention(inputs.as_ptr(), mask, causal, out)) }
}

/// The gradients of [`attention`]'s inputs, from its output's gradient, inputs and results.
pub(crate) fn attention_backward(
    inputs: [&Tensor; 6],
    mask: Option<&Tensor>,
    causal: bool,
) -> Result<[Tensor; 3], Error> {
    let (inputs, mask) = (inputs.map(Tensor::as_ptr), mask.map_or(ptr::null(), Tensor::as_ptr));
    // SAFETY: it takes six live tensors and returns three.
    unsafe { tensors(|out| elastic_cuda_attention_backward(inputs.as_ptr(), mask, causal, out)) }
}
