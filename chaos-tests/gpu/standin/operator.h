// Runs one CUDA operator: checks its arguments, counts it, and calls the CPU or Meta kernel.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/zeros_like.h>

#include "mirror.h"
#include "trace.h"

namespace standin {

class Operator final : public c10::OperatorKernel {
 public:
  // `own` replaces the CPU kernel unless it is null.
  Operator(const c10::FunctionSchema &schema, Kernel own) : own_(own) {
    auto name = std::string_view(schema.name()).substr(std::strlen("aten::"));
    auto among = [&](std::initializer_list<std::string_view> names) {
      return std::find(names.begin(), names.end(), name) != names.end();
    };
    auto *alias = schema.returns().empty() ? nullptr : schema.returns().front().alias_info();
    bool is_view = alias && !alias->isWrite();
    launches_ = !is_view && !among({"resize_", "set_", "is_set_to"});
    resizes_ = name == "resize_";
    is_matmul_ = among({"mm", "bmm", "addmm", "addmm_", "baddbmm", "_scaled_mm"});
    synchronizes_ = among({"nonzero", "masked_select", "equal", "bincount", "repeat_interleave",
                           "_unique", "_unique2", "unique_dim", "unique_consecutive"});
    takes_host_indices_ = among({"index", "_index_put_impl_"});
    nondeterministic_ = among({"nll_loss2d_forward", "histc", "put_"});
  }

  void operator()(const c10::OperatorHandle &op, c10::DispatchKeySet, Stack *stack) const {
    at::AutoDispatchBelowADInplaceOrView below;
    const char *name = op.schema().name().c_str();
    if (nondeterministic_) at::globalContext().alertNotDeterministic(name);
    Stack values = torch::jit::pop(*stack, op.schema().arguments().size());
    c10::OptionalDeviceGuard guard(common_device(name, values));

    Mirror mirror;
    std::vector<Tensor> written;
    for (size_t i = 0; i < values.size(); ++i) {
      IValue &value = values[i];
      if (value.isDevice()) value = compute_device;
      if (value.isStorage()) value = mirror.to_host(value.toStorage());
      value = map_tensors(value, [&](const Tensor &tensor) {
        if (!tensor.is_cuda()) return tensor;
        bool writes = is_written(op, i);
        if (launches_ || (resizes_ && tensor.storage().nbytes())) access(name, tensor, writes);
        if (writes) written.push_back(tensor);
        return mirror.to_host(tensor);
      });
    }

    const Stack arguments = ncclDoubleIsTracing() ? values : Stack();
    if (launches_) ncclDoubleIncrement("launches");
    if (is_matmul_) ncclDoubleIncrement("matmuls");
    if (synchronizes_) ncclDoubleSynchronizeStream(current_device);
    if (own_) {
      values = own_(values);
    } else if (dry) {
      values = infer_shapes(op, values);
    } else {
      op.callBoxed(values);
    }

    if (launches_) trace::record(op.schema(), arguments, values);
    for (const Tensor &tensor : written) mirror.update(tensor);
    for (const IValue &value : values)
      stack->push_back(map_tensors(value, [&](const Tensor &t) { return mirror.to_device(t); }));
  }

 private:
  static bool is_written(const c10::OperatorHandle &op, size_t argument) {
    auto *alias = op.schema().arguments()[argument].alias_info();
    return alias && alias->isWrite();
  }

  std::optional<c10::Device> common_device(const char *name, const Stack &arguments) const {
    std::optional<c10::Device> device;
    for (const IValue &argument : arguments) {
      if (argument.isDevice() && !device) device = argument.toDevice();
      map_tensors(argument, [&](const Tensor &tensor) {
        if (tensor.is_cpu() && (tensor.dim() == 0 || takes_host_indices_)) return tensor;
        if (!device) device = tensor.device();
        TORCH_CHECK(tensor.device() == *device,
                    "Expected all tensors to be on the same device, but found at least two devices, ",
                    *device, " and ", tensor.device(), "! (in ", name, ")");
        return tensor;
      });
    }
    return device;
  }

  // Calls the Meta kernel, or the CPU kernel on zeros if libtorch has none in C++.
  static Stack infer_shapes(const c10::OperatorHandle &op, const Stack &arguments) {
    Stack values = arguments;
    try {
      op.callBoxed(values);
      return values;
    } catch (const c10::NotImplementedError &) {
      values.clear();
    }
    if (is_written(op, 0) && op.schema().returns().size() == 1) return {arguments[0]};
    std::vector<std::pair<Tensor, Tensor>> originals;
    for (const IValue &argument : arguments)
      values.push_back(map_tensors(argument, [&](const Tensor &meta) {
        return originals.emplace_back(at::zeros_like(meta, at::kCPU), meta).first;
      }));
    op.callBoxed(values);
    for (IValue &value : values)
      value = map_tensors(value, [&](const Tensor &result) -> Tensor {
        for (auto &[zeros, meta] : originals)
          if (zeros.is_same(result)) return meta.resize_(result.sizes());
        return at::empty_like(result, at::kMeta);
      });
    return values;
  }

  Kernel own_;
  bool launches_, resizes_, is_matmul_, synchronizes_, takes_host_indices_, nondeterministic_;
};

}  // namespace standin
