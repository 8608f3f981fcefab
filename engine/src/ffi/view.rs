//! The memory behind tensors.

use tch::{Device, Kind, Tensor};
use transport::collective::{Dtype, Error, View, ViewMut};

/// A contiguous tensor on any device, as the input of a collective.
pub(crate) fn view(tensor: &Tensor) -> Result<View<'_>, Error> {
    let dtype = dtype(tensor)?;
    let Device::Cuda(index) = tensor.device() else {
        return View::from_bytes(dtype, bytes(tensor));
    };
    // SAFETY: the tensor's memory, which libtorch uses and frees in default-stream order.
    Ok(unsafe { View::from_cuda(dtype, tensor.data_ptr() as u64, tensor.numel(), index as u32) })
}

/// The same as its output.
pub(crate) fn view_mut(tensor: &mut Tensor) -> Result<ViewMut<'_>, Error> {
    let dtype = dtype(tensor)?;
    let Device::Cuda(index) = tensor.device() else {
        return ViewMut::from_bytes(dtype, bytes_mut(tensor));
    };
    // SAFETY: as in `view`.
    Ok(unsafe { ViewMut::from_cuda(dtype, tensor.data_ptr() as u64, tensor.numel(), index as u32) })
}

fn dtype(tensor: &Tensor) -> Result<Dtype, Error> {
    assert!(tensor.is_contiguous(), "collectives take contiguous tensors");
    Ok(match tensor.kind() {
        Kind::Float => Dtype::F32,
        Kind::BFloat16 => Dtype::Bf16,
        Kind::Half => Dtype::F16,
        Kind::Double => Dtype::F64,
        Kind::Int64 => Dtype::I64,
        Kind::Uint8 => Dtype::U8,
        other => {
            return Err(Error::Refused { what: format!("collectives do not support {other:?}") });
        }
    })
}

/// The bytes of a tensor in host memory, in C order.
///
/// # Panics
/// When it is elsewhere, or not contiguous.
fn bytes(tensor: &Tensor) -> &[u8] {
    let (start, length) = memory(tensor);
    // SAFETY: the tensor's own memory, which lives as long as it and is written
    // through `bytes_mut` of an unshared one alone.
    unsafe { std::slice::from_raw_parts(start, length) }
}

/// The same of a new tensor, to write.
///
/// # Panics
/// As [`bytes`].
pub(crate) fn bytes_mut(tensor: &mut Tensor) -> &mut [u8] {
    let (start, length) = memory(tensor);
    // SAFETY: as above; only for tensors whose memory nothing else views.
    unsafe { std::slice::from_raw_parts_mut(start, length) }
}

/// A type of elements.
pub(crate) trait Value: Copy {
    const KIND: Kind;
}

impl Value for f32 {
    const KIND: Kind = Kind::Float;
}

impl Value for f64 {
    const KIND: Kind = Kind::Double;
}

impl Value for i64 {
    const KIND: Kind = Kind::Int64;
}

/// The elements of a tensor in host memory, in C order.
///
/// # Panics
/// When it is elsewhere, of another type, or not contiguous.
pub(crate) fn values<T: Value>(tensor: &Tensor) -> &[T] {
    assert_eq!(tensor.kind(), T::KIND);
    let (start, length) = memory(tensor);
    // SAFETY: as of `bytes`, for elements of this type and so aligned to it.
    unsafe { std::slice::from_raw_parts(start.cast(), length / size_of::<T>()) }
}

/// The same of a new tensor, to write.
///
/// # Panics
/// As [`values`].
pub(crate) fn values_mut<T: Value>(tensor: &mut Tensor) -> &mut [T] {
    assert_eq!(tensor.kind(), T::KIND);
    let (start, length) = memory(tensor);
    // SAFETY: as of `bytes_mut`, for elements of this type and so aligned to it.
    unsafe { std::slice::from_raw_parts_mut(start.cast(), length / size_of::<T>()) }
}

fn memory(tensor: &Tensor) -> (*mut u8, usize) {
    assert!(tensor.device() == Device::Cpu && tensor.is_contiguous(), "{tensor:?}");
    let length = tensor.numel() * tensor.kind().elt_size_in_bytes();
    // An empty tensor may have no memory at all.
    let start =
        if length == 0 { std::ptr::without_provenance_mut(64) } else { tensor.data_ptr().cast() };
    (start, length)
}
