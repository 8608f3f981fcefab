//! cuDNN's causal attention with a deterministic backward pass, through cudnn-frontend.
//!
//! The crate takes device addresses and knows nothing of libtorch, so it is not among the bindings
//! that a user may have to compile for another torch. cuDNN itself is the one that torch has loaded.

use std::{
    collections::BTreeMap,
    ffi::{CStr, c_char, c_void},
    ptr,
};

/// A kernel for one sequence. Its tensors are `[length, all heads, width]`, of which it takes some
/// consecutive heads, and the logsumexp is float32 `[heads, length]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C)]
pub struct Shape {
    pub length: i64,
    pub width: i64,
    /// The kernel's query heads, and its heads of keys and values.
    pub heads: i64,
    pub groups: i64,
    /// Those of the tensors.
    pub all_heads: i64,
    pub all_groups: i64,
    /// float16 instead of bfloat16.
    pub is_half: bool,
    pub is_backward: bool,
}

/// cuDNN on one GPU, with the kernels that it has compiled. Errors are cuDNN's messages.
#[derive(Debug)]
pub struct Cudnn {
    handle: *mut c_void,
    version: usize,
    /// Each with the bytes of its workspace. They last as long as the process.
    kernels: BTreeMap<Shape, (*mut c_void, i64)>,
}

// SAFETY: cuDNN lets any thread use a handle, one at a time.
unsafe impl Send for Cudnn {}

unsafe extern "C" {
    fn cudnn_attention_open(handle: *mut *mut c_void, version: *mut usize) -> *mut c_char;
    fn cudnn_attention_compile(
        handle: *mut c_void,
        shape: *const Shape,
        kernel: *mut *mut c_void,
        workspace: *mut i64,
    ) -> *mut c_char;
    fn cudnn_attention_launch(
        handle: *mut c_void,
        kernel: *const c_void,
        addresses: *const *mut c_void,
        workspace: *mut c_void,
    ) -> *mut c_char;
}

impl Cudnn {
    /// Opens cuDNN on the calling thread's GPU.
    pub fn open() -> Result<Self, String> {
        let (mut handle, mut version) = (ptr::null_mut(), 0);
        // SAFETY: it writes a handle and a number.
        unsafe { outcome(cudnn_attention_open(&raw mut handle, &raw mut version)) }?;
        Ok(Self { handle, version, kernels: BTreeMap::new() })
    }

    /// As in 91900 for 9.19.0.
    #[must_use]
    pub fn version(&self) -> usize {
        self.version
    }

    /// The bytes that [`Self::launch`] needs. A new shape is compiled, which takes about a second.
    pub fn workspace(&mut self, shape: Shape) -> Result<i64, String> {
        Ok(self.kernel(shape)?.1)
    }

    /// Queues a kernel on the default stream. The forward pass takes the addresses of query, key,
    /// value, output and logsumexp. The backward pass also takes the gradients of output, query, key
    /// and value.
    ///
    /// # Safety
    /// The addresses are those of tensors of this shape on the GPU, and `workspace` has
    /// [`Self::workspace`] bytes there.
    pub unsafe fn launch(
        &mut self,
        shape: Shape,
        addresses: &[*mut c_void],
        workspace: *mut c_void,
    ) -> Result<(), String> {
        assert_eq!(addresses.len(), if shape.is_backward { 9 } else { 5 });
        let (kernel, _) = self.kernel(shape)?;
        // SAFETY: guaranteed by the caller.
        unsafe {
            outcome(cudnn_attention_launch(self.handle, kernel, addresses.as_ptr(), workspace))
        }
    }

    fn kernel(&mut self, shape: Shape) -> Result<(*mut c_void, i64), String> {
        if let Some(known) = self.kernels.get(&shape) {
            return Ok(*known);
        }
        let (mut kernel, mut bytes) = (ptr::null_mut(), 0);
        // SAFETY: it reads the shape, and writes a kernel and a number.
        unsafe {
            outcome(cudnn_attention_compile(self.handle, &shape, &raw mut kernel, &raw mut bytes))
        }?;
        self.kernels.insert(shape, (kernel, bytes));
        Ok((kernel, bytes))
    }
}

/// # Safety
/// `message` is null, or a string from `strdup`.
unsafe fn outcome(message: *mut c_char) -> Result<(), String> {
    if message.is_null() {
        return Ok(());
    }
    // SAFETY: guaranteed by the caller.
    unsafe {
        let text = CStr::from_ptr(message).to_string_lossy().into_owned();
        libc::free(message.cast());
        Err(text)
    }
}
