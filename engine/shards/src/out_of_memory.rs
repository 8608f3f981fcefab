//! Recognizes a failed allocation in the error of a foreign library.
//!
//! libtorch's exceptions arrive as text, and so do the errors of NCCL and the CUDA driver. No other
//! module reads that text to find out whether memory ran out.

use transport::collective;

use crate::Error;

const GPU: bool = true;
const HOST: bool = false;

/// What a line has if an allocation failed: the start of the cause, a later phrase, and whose memory
/// ran out. The first row that fits counts. A cause fits its row too, so it can be passed on as text.
///
/// A full `/dev/shm` and a refusal of `ibv_reg_mr` are absent: a limit of the container causes them.
const TEXTS: &[(&str, &str, bool)] = &[
    // libtorch's caching allocator. It calls NVML only to describe a failed allocation.
    ("CUDA out of memory", "", GPU),
    (NVML_ASSERTION, "CUDACachingAllocator.cpp", GPU),
    // Its cudaMallocAsync backend. The text may end here, with GPU 0 printed as a NUL character.
    ("Allocation on device", "", GPU),
    // libtorch's CPU allocator, its tensors' shapes, and C++.
    ("can't allocate memory", "", HOST),
    ("Could not allocate memory", "SizesAndStrides", HOST),
    ("std::bad_alloc", "", HOST),
    // NCCL, which returns only its last warning.
    ("Failed to CUDA calloc", "", GPU),
    ("Failed to CUDA malloc", "", GPU),
    ("Cuda failure", "'out of memory'", GPU),
    ("Failed to bind NVLink SHARP", "'out of memory'", GPU),
    ("Failed to CUDA host alloc", "", HOST),
    ("Failed to malloc", " bytes", HOST),
    ("unhandled system error", "): Allocation failed", HOST),
    ("Error while", "Cannot allocate memory (12)", HOST),
    // cuBLAS and cuBLASLt, cuSOLVER, cuFFT, and cuDNN.
    ("CUBLAS_STATUS_ALLOC_FAILED", "", GPU),
    ("CUSOLVER_STATUS_ALLOC_FAILED", "", GPU),
    ("CUFFT_ALLOC_FAILED", "", GPU),
    ("CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED", "", GPU),
    ("CUDNN_STATUS_INTERNAL_ERROR_HOST_ALLOCATION_FAILED", "", HOST),
    ("CUDA ran out of memory", "", GPU),
    // The driver, when it pins host memory.
    ("cuMemHost", ": out of memory", HOST),
    // The driver and the runtime, as libtorch quotes them, and as Triton and the transport do.
    // libtorch has the same words for pinned host memory.
    ("CUDA ", "error: out of memory", GPU),
    ("", ": out of memory", GPU),
];
const NVML_ASSERTION: &str = "NVML_SUCCESS ==";
/// Replaces the assertion, which asks for a bug report.
const NVML_CAUSE: &str = "CUDA out of memory. PyTorch gives no sizes, because NVML refused a query";
/// NCCL never clears its last warning, so one that follows this error may be an old one.
const PEER_FAILED: &str = "remote process exited";

/// A failed allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutOfMemory {
    /// Whether GPU memory ran out, rather than host memory.
    pub is_on_gpu: bool,
    /// The allocator's explanation, as one line without a full stop.
    pub cause: String,
}

impl OutOfMemory {
    /// The failed allocation that a library's error `text` reports, if any.
    #[must_use]
    pub fn classify(text: &str) -> Option<Self> {
        let found = |is_on_gpu, cause: &str| Self {
            is_on_gpu,
            cause: cause.trim_end_matches(['.', ' ']).to_owned(),
        };
        let lines = text.lines().filter(|line| !line.contains(PEER_FAILED));
        let quoted = TEXTS.iter().find_map(|&(start, phrase, is_on_gpu)| {
            let mut causes = lines.clone().filter_map(|line| Some(&line[line.find(start)?..]));
            let cause = causes.find(|cause| cause.contains(phrase))?;
            Some(found(is_on_gpu, if start == NVML_ASSERTION { NVML_CAUSE } else { cause }))
        });
        // CUDA's own words, with nothing before them.
        let bare = text.lines().next().filter(|line| line.starts_with("out of memory"));
        quoted.or(bare.map(|line| found(GPU, line)))
    }

    /// The failed allocation of this rank's NCCL or driver, if any. Other errors may quote a peer's.
    #[must_use]
    pub fn in_collective(error: &collective::Error) -> Option<Self> {
        use collective::Error::{Refused, System};
        matches!(error, Refused { .. } | System { .. })
            .then(|| Self::classify(&error.to_string()))?
    }
}

/// Whether the device's allocator failed, so that the rank may try again with less.
#[must_use]
pub fn is_device_full(error: &Error) -> bool {
    let Error::Device(text) = error else { return false };
    OutOfMemory::classify(text).is_some_and(|failure| failure.is_on_gpu)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NCCL_CUDA: &str = "ncclCommGetAsyncError failed on this machine: unhandled cuda error \
                             (run with NCCL_DEBUG=INFO for details): ";
    const NCCL_SYSTEM: &str = "unhandled system error (run with NCCL_DEBUG=INFO for details): ";
    const SEGMENT: &str = "Error while creating shared memory segment /dev/shm/nccl-a (size 8)";

    #[track_caller]
    fn check(text: &str, expected: Option<(bool, &str)>) {
        let found = OutOfMemory::classify(text);
        let found = found.as_ref().map(|found| (found.is_on_gpu, found.cause.as_str()));
        assert_eq!(found, expected, "{text}");
    }

    fn nvml_assertion(value: &str, file: &str) -> String {
        format!(
            "RuntimeError: NVML_SUCCESS == {value} INTERNAL ASSERT FAILED at \
             \"/pytorch/c10/cuda/{file}.cpp\":1165, please report a bug to PyTorch. "
        )
    }

    #[test]
    fn each_library_is_understood() {
        let nvls = "Failed to bind NVLink SHARP (NVLS) Multicast memory of size 8 : CUDA error 2 \
                    'out of memory'";
        for (is_on_gpu, before, cause, after) in [
            (GPU, "libtorch: ", "CUDA out of memory. Tried to allocate 2.00 GiB", ". \nframe #0"),
            (GPU, "", "Allocation on device 0 would exceed allowed memory. (out of memory)", "\n"),
            (GPU, "libtorch: ", "Allocation on device", " "),
            (GPU, "AcceleratorError: ", "CUDA error: out of memory", "\nSearch for"),
            (GPU, "RuntimeError: ", "CUDA driver error: out of memory", ""),
            (HOST, "DefaultCPUAllocator: ", "can't allocate memory: you tried to allocate 8", "."),
            (HOST, "", "Could not allocate memory for Tensor SizesAndStrides!", ""),
            (HOST, "", "std::bad_alloc", ""),
            (GPU, NCCL_CUDA, "Failed to CUDA calloc 10485760 bytes", ""),
            (GPU, NCCL_CUDA, "Failed to CUDA calloc async 608 bytes", ""),
            (GPU, NCCL_CUDA, "Failed to CUDA malloc 8 bytes", ""),
            (GPU, NCCL_CUDA, "Cuda failure 2 'out of memory'", ""),
            (GPU, NCCL_CUDA, "Cuda failure 'out of memory'", ""),
            (GPU, NCCL_CUDA, nvls, ".\nThis is usually caused by"),
            (HOST, NCCL_CUDA, "Failed to CUDA host alloc 8 bytes", ""),
            (HOST, NCCL_SYSTEM, "Failed to malloc 8 bytes", ""),
            (HOST, "", &format!("{NCCL_SYSTEM}Allocation failed"), ""),
            (HOST, NCCL_SYSTEM, &format!("{SEGMENT}, error: Cannot allocate memory (12)"), ""),
            (GPU, "CUDA error: ", "CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate`", ""),
            (GPU, "cusolver error: ", "CUSOLVER_STATUS_ALLOC_FAILED", ""),
            (GPU, "cuFFT error: ", "CUFFT_ALLOC_FAILED", ""),
            (GPU, "cuDNN error: ", "CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED", ""),
            (HOST, "cuDNN error: ", "CUDNN_STATUS_INTERNAL_ERROR_HOST_ALLOCATION_FAILED", ""),
            (
                GPU,
                "cuDNN SDPA execution failed: ",
                "CUDA ran out of memory outside PyTorch's allocator",
                "",
            ),
            (GPU, "", "Triton Error [CUDA]: out of memory", ""),
            (GPU, "", "cuMemAlloc failed on this machine: out of memory", ""),
            (GPU, "", "cuStreamCreate failed on this machine: out of memory", ""),
            (HOST, "", "cuMemHostRegister_v2 failed on this machine: out of memory", ""),
            (GPU, "", "refused: out of memory for 4096 bytes", ""),
            (GPU, "", "out of memory", ""),
        ] {
            check(&format!("{before}{cause}{after}"), Some((is_on_gpu, cause)));
            check(cause, Some((is_on_gpu, cause)));
        }
    }

    #[test]
    fn only_the_allocators_nvml_assertions_count() {
        for value in ["r", "DriverAPI::get()->nvmlInit_v2_()"] {
            check(&nvml_assertion(value, "CUDACachingAllocator"), Some((GPU, NVML_CAUSE)));
            check(&nvml_assertion(value, "PeerToPeerAccess"), None);
        }
        check(NVML_CAUSE, Some((GPU, NVML_CAUSE)));
    }

    #[test]
    fn other_errors_are_not_a_lack_of_memory() {
        for text in [
            "CUDA error: an illegal memory access was encountered",
            "CUDA error: too many resources requested for launch",
            "CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`",
            "OutOfResources: out of resource: shared memory, Required: 8, Hardware limit: 4",
            "RuntimeError: my queue is out of memory",
            "remote process exited or there was a network error: Failed to CUDA calloc 8 bytes",
            &format!("{NCCL_CUDA}Cuda failure 'unspecified launch failure'"),
            &format!("{NCCL_SYSTEM}{SEGMENT}, error: No space left on device (28)"),
            &format!("{NCCL_SYSTEM}Call to ibv_reg_mr failed with error Cannot allocate memory"),
            &format!("{NCCL_SYSTEM}NET/Socket : unable to allocate requests"),
        ] {
            check(text, None);
        }
    }

    #[test]
    fn only_the_device_is_worth_another_attempt() {
        assert!(is_device_full(&Error::device("CUDA out of memory")));
        assert!(is_device_full(&Error::device("out of memory")));
        assert!(is_device_full(&Error::device(nvml_assertion("r", "CUDACachingAllocator"))));
        assert!(!is_device_full(&Error::device("std::bad_alloc")));
        assert!(!is_device_full(&Error::device("Failed to CUDA host alloc 8 bytes")));
        assert!(!is_device_full(&Error::Sources("out of memory".into())));
    }
}
