// Creating and copying device tensors.
#pragma once

#include <ATen/ops/empty.h>

#include "mirror.h"
#include "trace.h"

namespace standin {

inline constexpr c10::DispatchKeySet cuda_keys(c10::DispatchKey::CUDA);

inline Tensor empty(at::IntArrayRef sizes, std::optional<at::ScalarType> dtype,
                    std::optional<at::Layout>, std::optional<at::Device> device,
                    std::optional<bool> pinned, std::optional<at::MemoryFormat> format) {
  TORCH_CHECK(!pinned.value_or(false), "Only dense CPU tensors can be pinned");
  at::globalContext().lazyInitDevice(at::kCUDA);
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(sizes, device_allocator, cuda_keys, c10::dtype_or_default(dtype),
                                   format);
}

inline Tensor empty_strided(at::IntArrayRef sizes, at::IntArrayRef strides,
                            std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                            std::optional<at::Device> device, std::optional<bool>) {
  at::globalContext().lazyInitDevice(at::kCUDA);
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(sizes, strides, device_allocator, cuda_keys,
                                           c10::dtype_or_default(dtype));
}

// Whether one memcpy copies `from` to `to`.
inline bool same_layout(const Tensor &to, const Tensor &from) {
  if (to.dtype() != from.dtype() || to.sizes() != from.sizes()) return false;
  if (to.is_conj() != from.is_conj() || to.is_neg() != from.is_neg()) return false;
  return (to.is_contiguous() && from.is_contiguous()) ||
         (to.strides() == from.strides() && to.is_non_overlapping_and_dense());
}

inline Tensor &copy(Tensor &to, const Tensor &from, bool non_blocking) {
  if (to.numel() == 0) return to;
  at::AutoDispatchBelowADInplaceOrView below;
  const Tensor &on_device = to.is_cuda() ? to : from;
  c10::DeviceGuard guard(on_device.device());
  if (to.is_cuda() && from.is_cuda()) {
    TORCH_CHECK(to.device() == from.device(), "the stand-in does not copy between GPUs");
    ncclDoubleIncrement("launches");
    trace::copy(to, from);
    access("aten::copy_", from, false);
    access("aten::copy_", to, true);
    Mirror mirror;
    if (!dry) mirror.to_host(to).copy_(mirror.to_host(from));
  } else if (same_layout(to, from)) {
    check_storage("aten::copy_", on_device);
    TORCH_CHECK(ncclDoubleCopy(current_device, to.data_ptr(), from.const_data_ptr(), to.nbytes(),
                               !non_blocking),
                "CUDA error: an illegal memory access was encountered in aten::copy_");
  } else {
    // As in PyTorch's Copy.cu, a non-blocking copy converts on the device and a blocking one on
    // the host, through contiguous temporaries that are not pinned.
    auto dtype = (from.is_cuda() == non_blocking ? to : from).scalar_type();
    Tensor source = from.to(dtype).expand_as(to).resolve_conj().resolve_neg().contiguous();
    Tensor target = same_layout(to, source) ? to : at::empty(to.sizes(), to.options().dtype(dtype));
    copy(target, source, non_blocking);
    if (!target.is_same(to)) to.copy_(target);
  }
  return to;
}

// `Tensor::item`.
inline at::Scalar item(const Tensor &tensor) {
  Tensor host = at::empty(tensor.sizes(), at::dtype(tensor.dtype()).pinned_memory(true));
  return copy(host, tensor, /*non_blocking=*/false).item();
}

}  // namespace standin
