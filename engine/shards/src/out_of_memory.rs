//! Recognizes a failed allocation in the error of a foreign library.
//!
//! libtorch's exceptions arrive as text, and so do the errors of NCCL and the CUDA driver. No other
//! module reads that text to find out whether memory ran out.

use crate::Error;

/// How the GPU's allocators report it: those of libtorch, NCCL and the driver.
const DEVICE_FULL: &str = "out of memory";
/// How libtorch's CPU allocator and C++ report it.
const HOST_FULL: [&str; 2] = ["can't allocate memory", "std::bad_alloc"];
/// libtorch, NCCL and the driver name the GPU by one of these.
const GPU_NAMES: [&str; 3] = ["CUDA", "Cuda failure", "cuMem"];
/// What precedes these in libtorch's text is of no use to the reader.
const CAUSE_STARTS: [&str; 2] = ["CUDA out of memory", "can't allocate"];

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
        if !text.contains(DEVICE_FULL) && !HOST_FULL.iter().any(|phrase| text.contains(phrase)) {
            return None;
        }
        let start = CAUSE_STARTS.iter().find_map(|phrase| text.find(phrase)).unwrap_or(0);
        let line = text[start..].lines().next().unwrap_or_default();
        Some(Self {
            is_on_gpu: GPU_NAMES.iter().any(|name| text.contains(name)),
            cause: line.trim_end_matches(['.', ' ']).to_owned(),
        })
    }
}

/// Whether the device's allocator failed, so that the rank may try again with less.
#[must_use]
pub fn is_device_full(error: &Error) -> bool {
    matches!(error, Error::Device(text) if text.contains(DEVICE_FULL))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: Option<(bool, &str)>) {
        let found = OutOfMemory::classify(text);
        assert_eq!(found.as_ref().map(|found| (found.is_on_gpu, found.cause.as_str())), expected);
    }

    #[test]
    fn each_library_is_understood() {
        let torch = "libtorch: CUDA out of memory. Tried to allocate 2.00 GiB. \nframe #0";
        check(torch, Some((true, "CUDA out of memory. Tried to allocate 2.00 GiB")));
        let driver = "cuMemAlloc failed on this machine: out of memory";
        check(driver, Some((true, driver)));
        let host = "DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes.";
        check(host, Some((false, "can't allocate memory: you tried to allocate 8 bytes")));
        check("std::bad_alloc", Some((false, "std::bad_alloc")));
        check("CUDA error: an illegal memory access was encountered", None);
    }

    #[test]
    fn only_the_device_is_worth_another_attempt() {
        assert!(is_device_full(&Error::device("CUDA out of memory")));
        assert!(!is_device_full(&Error::device("std::bad_alloc")));
        assert!(!is_device_full(&Error::Sources("out of memory".into())));
    }
}
