//! libtorch's autograd as far as tch does not bind it; the other half is
//! `gradient.cpp`.

use std::{
    cell::RefCell,
    ffi::{CStr, c_char, c_void},
    ptr,
};

use tch::Tensor;
use torch_sys::C_tensor;

use crate::model::Error;

/// From the gradient of an output to those of the inputs.
type Backward = Box<dyn Fn(&Tensor) -> Result<Vec<Tensor>, Error> + Send>;

type Call = unsafe extern "C" fn(*mut c_void, *mut C_tensor, *mut *mut C_tensor, usize) -> bool;

unsafe extern "C" {
    fn elastic_link(
        output: *const C_tensor,
        inputs: *const *const C_tensor,
        count: usize,
        state: *mut c_void,
        call: Call,
        drop: unsafe extern "C" fn(*mut c_void),
    ) -> *mut c_char;
    fn elastic_backward(
        output: *const C_tensor,
        gradient: *const C_tensor,
        inputs: *const *const C_tensor,
        count: usize,
        keep_graph: bool,
        results: *mut *mut C_tensor,
    ) -> *mut c_char;
}

thread_local! {
    /// Why a linked gradient failed: libtorch carries a text only.
    static FAILED: RefCell<Option<Error>> = const { RefCell::new(None) };
}

/// Makes `output`, which was computed without a graph, depend on `inputs`: `backward`
/// is given its gradient and returns theirs, of their shapes. It runs in the thread
/// of the backward pass, each time that one comes by. Without effect where no graph
/// is built.
pub(crate) fn link(
    output: &Tensor,
    inputs: &[&Tensor],
    backward: impl Fn(&Tensor) -> Result<Vec<Tensor>, Error> + Send + 'static,
) -> Result<(), Error> {
    let backward: Backward = Box::new(backward);
    let state = Box::into_raw(Box::new(backward)).cast();
    let inputs: Vec<_> = inputs.iter().map(|input| input.as_ptr()).collect();
    // SAFETY: tensors that live during the call; `state` is what `call` and `forget`
    // expect, and the other side gives it to `forget` once, in any case.
    let outcome = unsafe {
        elastic_link(output.as_ptr(), inputs.as_ptr(), inputs.len(), state, call, forget)
    };
    // SAFETY: what the function returned.
    unsafe { outcome_of(outcome) }
}

/// The gradients of `output` with respect to `inputs`, from that of the output; none
/// means that the output is a scalar. Never touches `.grad`.
pub(crate) fn backward(
    output: &Tensor,
    gradient: Option<&Tensor>,
    inputs: &[&Tensor],
    keep_graph: bool,
) -> Result<Vec<Tensor>, Error> {
    let inputs: Vec<_> = inputs.iter().map(|input| input.as_ptr()).collect();
    let mut results = vec![ptr::null_mut(); inputs.len()];
    let gradient = gradient.map_or(ptr::null(), Tensor::as_ptr);
    FAILED.take();
    // SAFETY: tensors that live during the call, and room for as many results.
    let outcome = unsafe {
        let (from, count) = (inputs.as_ptr(), inputs.len());
        elastic_backward(output.as_ptr(), gradient, from, count, keep_graph, results.as_mut_ptr())
    };
    // SAFETY: what the function returned.
    unsafe { outcome_of(outcome) }?;
    // SAFETY: new tensors that nobody else frees.
    Ok(results.into_iter().map(|result| unsafe { Tensor::from_ptr(result) }).collect())
}

/// # Safety
/// `call` returns a message allocated by C, or null after it has written `N` new tensors.
pub(super) unsafe fn tensors<const N: usize>(
    call: impl FnOnce(*mut *mut C_tensor) -> *mut c_char,
) -> Result<[Tensor; N], Error> {
    let mut out = [ptr::null_mut(); N];
    // SAFETY: as the caller promises.
    unsafe {
        outcome_of(call(out.as_mut_ptr()))?;
        Ok(out.map(|tensor| Tensor::from_ptr(tensor)))
    }
}

/// # Safety
/// `text` is null or allocated by C.
pub(super) unsafe fn outcome_of(text: *mut c_char) -> Result<(), Error> {
    if text.is_null() {
        return Ok(());
    }
    // SAFETY: a text that ends with a zero, and ours to free.
    let message = unsafe {
        let message = CStr::from_ptr(text).to_string_lossy().into_owned();
        libc::free(text.cast());
        message
    };
    Err(FAILED.take().unwrap_or_else(|| Error::torch(&message)))
}

/// # Safety
/// `state` comes from [`link`], `gradient` lives during the call, and `inputs` has
/// room for `count` tensors.
unsafe extern "C" fn call(
    state: *mut c_void,
    gradient: *mut C_tensor,
    inputs: *mut *mut C_tensor,
    count: usize,
) -> bool {
    // SAFETY: as the caller promises.
    let (backward, gradient, inputs) = unsafe {
        let backward = &*state.cast::<Backward>();
        let gradient = Tensor::clone_from_ptr(gradient);
        (backward, gradient, std::slice::from_raw_parts_mut(inputs, count))
    };
    match crate::error::catch_out_of_memory(|| backward(&gradient)) {
        Ok(gradients) => {
            for (to, gradient) in inputs.iter_mut().zip(gradients) {
                let gradient = std::mem::ManuallyDrop::new(gradient);
                *to = gradient.as_ptr().cast_mut();
            }
            true
        }
        Err(error) => {
            FAILED.set(Some(error));
            false
        }
    }
}

/// # Safety
/// `state` comes from [`link`] and is not used again.
unsafe extern "C" fn forget(state: *mut c_void) {
    // SAFETY: as the caller promises.
    drop(unsafe { Box::from_raw(state.cast::<Backward>()) });
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use tch::Kind;

    use super::*;

    #[test]
    fn a_linked_function_has_the_gradient_that_it_is_given() {
        let x = Tensor::from_slice(&[1.0_f32, 2.0, 3.0]).set_requires_grad(true);
        let square = |x: &Tensor| {
            let y = tch::no_grad(|| x * x);
            let kept = x.detach();
            link(&y, &[x], move |g| Ok(vec![g * &kept * 2.0])).unwrap();
            y
        };
        let y = square(&(&x * 2.0)).sum(Kind::Float);
        let both = backward(&y, None, &[&x], true).unwrap();
        assert_eq!(Vec::<f32>::try_from(&both[0]).unwrap(), [8.0, 16.0, 24.0]);
        let again = backward(&y, Some(&Tensor::from(0.5_f32)), &[&x], false).unwrap();
        assert_eq!(Vec::<f32>::try_from(&again[0]).unwrap(), [4.0, 8.0, 12.0]);
        assert!(!tch::no_grad(|| square(&x)).requires_grad());
    }

    #[test]
    fn why_a_gradient_failed_arrives() {
        let x = Tensor::from_slice(&[1.0_f32]).set_requires_grad(true);
        let y = tch::no_grad(|| &x * 2.0);
        link(&y, &[&x], |_| Err(Error::Aborted)).unwrap();
        assert!(matches!(backward(&y, None, &[&x], false), Err(Error::Aborted)));
        let other = Tensor::from_slice(&[1.0_f32]);
        let error = backward(&y, None, &[&other], false).unwrap_err();
        assert!(matches!(error, Error::Torch(_)), "{error}");
    }
}
