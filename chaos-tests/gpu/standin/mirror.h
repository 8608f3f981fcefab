// Presents device tensors to CPU kernels (Meta kernels in a dry run), and takes their results back.
#pragma once

#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/stack.h>
#include <c10/core/DeviceGuard.h>

#include "allocators.h"

namespace standin {

using at::Tensor;
using c10::IValue;
using torch::jit::Stack;

// Replaces the mirrored arguments of an operator with its results.
using Kernel = Stack (*)(const Stack &);
using Kernels = std::unordered_map<std::string, Kernel>;

inline const c10::Device compute_device = dry ? at::kMeta : at::kCPU;

inline void check_storage(const char *what, const Tensor &tensor) {
  size_t end = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize(),
                                                tensor.storage_offset());
  TORCH_CHECK(end <= tensor.storage().nbytes(), what, ": the tensor's storage was freed");
}

// Declares an access to everything between the first and the last element.
inline void access(const char *what, const Tensor &tensor, bool writes) {
  if (tensor.numel() == 0) return;
  check_storage(what, tensor);
  auto span = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize());
  access(what, tensor.const_data_ptr(), span, writes);
}

inline IValue map_tensors(const IValue &value, c10::function_ref<Tensor(const Tensor &)> map) {
  if (value.isTensor() && value.toTensor().defined()) return map(value.toTensor());
  if (value.isTensorList() || value.isOptionalTensorList()) {
    c10::impl::GenericList mapped(value.toList().elementType());
    for (const IValue &item : value.toListRef()) mapped.push_back(map_tensors(item, map));
    return mapped;
  }
  return value;
}

// The tensors of one operator call. It preserves identity and aliasing in both directions.
class Mirror {
 public:
  c10::Storage to_host(const c10::Storage &device) {
    for (auto &pair : storages_)
      if (pair.device.is_alias_of(device)) return pair.host;
    void *bytes = dry ? nullptr : ncclDoubleHostPointer(device.data());
    c10::Storage host({}, device.nbytes(), c10::DataPtr(bytes, compute_device),
                      c10::GetAllocator(compute_device.type()), /*resizable=*/true);
    storages_.push_back({device, host});
    return host;
  }

  Tensor to_host(const Tensor &device) {
    for (auto &pair : tensors_)
      if (pair.device.is_same(device)) return pair.host;
    tensors_.push_back({device, with_storage(device, to_host(device.storage()))});
    return tensors_.back().host;
  }

  Tensor to_device(const Tensor &host) {
    for (auto &pair : tensors_)
      if (pair.host.is_same(host)) return pair.device;
    return with_storage(host, to_device(host.storage()));
  }

  // Applies what `resize_`, `set_` and `out=` kernels did to the mirror of this argument.
  void update(const Tensor &device) {
    Tensor host = to_host(device);
    auto *impl = device.unsafeGetTensorImpl();
    c10::Storage storage = to_device(host.storage());
    if (!storage.is_alias_of(device.storage())) impl->set_storage_keep_dtype(storage);
    bool same_view = host.sizes() == device.sizes() && host.strides() == device.strides() &&
                     host.storage_offset() == device.storage_offset();
    if (!same_view) impl->set_sizes_and_strides(host.sizes(), host.strides(), host.storage_offset());
  }

 private:
  template <typename T>
  struct Pair {
    T device, host;
  };

  static Tensor with_storage(const Tensor &view, c10::Storage storage) {
    c10::DispatchKeySet keys(view.options().device(storage.device()).computeDispatchKey());
    auto impl = c10::make_intrusive<c10::TensorImpl>(std::move(storage), keys, view.dtype());
    impl->set_sizes_and_strides(view.sizes(), view.strides(), view.storage_offset());
    impl->_set_conj(view.is_conj());
    impl->_set_neg(view.is_neg());
    return Tensor(std::move(impl));
  }

  c10::Storage to_device(const c10::Storage &host) {
    auto pair = std::find_if(storages_.begin(), storages_.end(),
                             [&](auto &pair) { return pair.host.is_alias_of(host); });
    if (pair == storages_.end())
      pair = storages_.insert(pair, {c10::Storage({}, 0, device_allocator, true), host});
    if (size_t bytes = host.nbytes(); bytes > pair->device.nbytes()) {
      c10::DataPtr grown = device_allocator->allocate(bytes);
      if (!dry) std::memcpy(access("a result", grown.get(), bytes, true), host.data(), bytes);
      pair->device.set_data_ptr_noswap(std::move(grown));
      pair->device.set_nbytes(bytes);
    }
    return pair->device;
  }

  std::vector<Pair<c10::Storage>> storages_;
  std::vector<Pair<Tensor>> tensors_;
};

}  // namespace standin
