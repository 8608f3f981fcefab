// Operators whose CPU or Meta kernel is missing or cannot stand in for the CUDA kernel.
#pragma once

#include <ATen/TensorOperators.h>
#include <ATen/ops/_log_softmax.h>
#include <ATen/ops/_log_softmax_backward_data.h>
#include <ATen/ops/_softmax.h>
#include <ATen/ops/_softmax_backward_data.h>
#include <ATen/ops/promote_types.h>

#include "attention.h"

namespace standin {

inline Stack rms_norm(const Stack &args) {
  TORCH_CHECK(args[1].toListRef().size() == 1, "the stand-in normalizes the last dimension only");
  Tensor input = args[0].toTensor(), weight = attention::optional(args[2]);
  Tensor wide = input.to(at::promote_types(input.scalar_type(), at::kFloat));
  double eps = args[3].toOptional<double>().value_or(std::numeric_limits<float>::epsilon());
  Tensor rstd = (wide.square().mean(-1, true) + eps).rsqrt();
  Tensor output = weight.defined() ? wide * rstd * weight : wide * rstd;
  return {output.to(input.dtype()).contiguous(), rstd};
}

inline Stack rms_norm_backward(const Stack &args) {
  Tensor input = args[1].toTensor(), rstd = args[3].toTensor();
  Tensor weight = attention::optional(args[4]), weight_gradient;
  Tensor gradient = args[0].toTensor().to(rstd.dtype()), normalized = input * rstd;
  if (weight.defined()) {
    weight_gradient = (gradient * normalized).sum_to_size(weight.sizes()).to(weight.dtype());
    gradient = gradient * weight;
  }
  Tensor projection = normalized * (gradient * normalized).mean(-1, true);
  return {((gradient - projection) * rstd).to(input.dtype()).contiguous(), weight_gradient};
}

// Accumulates in float32 as cuBLAS does. The CPU's 16-bit kernels are also very slow.
inline Stack mm(const Stack &args) {
  Tensor left = args[0].toTensor(), right = args[1].toTensor();
  TORCH_CHECK(left.dtype() == right.dtype(), "expected mat1 and mat2 to have the same dtype");
  if (left.itemsize() != 2) return {left.mm(right)};
  return {left.to(at::kFloat).mm(right.to(at::kFloat)).to(left.dtype())};
}

// The CPU kernel has no rowwise scales.
inline Stack scaled_mm(const Stack &args) {
  Tensor left = args[0].toTensor(), right = args[1].toTensor();
  TORCH_CHECK(left.stride(1) == 1 && right.stride(0) == 1,
              "Only multiplication of row-major and column-major matrices is supported");
  Tensor product = left.to(at::kFloat).mm(right.to(at::kFloat));
  return {(product * args[2].toTensor() * args[3].toTensor()).to(args[6].toScalarType())};
}

// Only the CUDA kernels convert between float16 and float32.
template <Tensor (*kernel)(const Tensor &, int64_t, bool)>
Stack softmax(const Stack &args) {
  Tensor input = args[0].toTensor();
  return {kernel(args[2].toBool() ? input.to(at::kFloat) : input, args[1].toInt(), false)};
}

template <Tensor (*kernel)(const Tensor &, const Tensor &, int64_t, at::ScalarType)>
Stack softmax_backward(const Stack &args) {
  Tensor output = args[1].toTensor();
  Tensor gradient = kernel(args[0].toTensor(), output, args[2].toInt(), output.scalar_type());
  return {gradient.to(args[3].toScalarType())};
}

inline Stack index_select_shape(const Stack &args) {
  Tensor input = args[0].toTensor();
  auto sizes = input.sizes().vec();
  sizes[c10::maybe_wrap_dim(args[1].toInt(), input.dim())] = args[2].toTensor().numel();
  return {input.new_empty(sizes)};
}

inline Stack embedding_backward_shape(const Stack &args) {
  Tensor gradient = args[0].toTensor();
  return {gradient.new_empty({args[2].toInt(), gradient.size(-1)})};
}

inline Stack scaled_mm_shape(const Stack &args) {
  Tensor left = args[0].toTensor(), right = args[1].toTensor();
  auto dtype = args[6].toOptional<at::ScalarType>().value_or(left.scalar_type());
  return {left.new_empty({left.size(0), right.size(1)}, left.options().dtype(dtype))};
}

inline Stack abs_shape(const Stack &args) {
  Tensor input = args[0].toTensor(), out = args[1].toTensor();
  return {out.resize_as_(input, at::MemoryFormat::Preserve)};
}

inline Stack max_shape(const Stack &args) { return {args[0].toTensor().new_empty({})}; }

inline Kernels own_kernels() {
  Kernels kernels{
      {"_scaled_dot_product_flash_attention", attention::flash},
      {"_scaled_dot_product_flash_attention_backward", attention::flash_backward},
      {"_flash_attention_forward", attention::packed_flash},
      {"_flash_attention_backward", attention::packed_flash_backward},
      {"_scaled_dot_product_efficient_attention", attention::efficient},
      {"_scaled_dot_product_efficient_attention_backward", attention::efficient_backward},
      {"_fused_rms_norm", rms_norm},
      {"_fused_rms_norm_backward", rms_norm_backward},
      {"_softmax", softmax<at::_softmax>},
      {"_log_softmax", softmax<at::_log_softmax>},
      {"_scaled_mm", scaled_mm},
      {"_softmax_backward_data", softmax_backward<at::_softmax_backward_data>},
      {"_log_softmax_backward_data", softmax_backward<at::_log_softmax_backward_data>},
      {"mm", mm},
  };
  if (dry) {
    // Their Meta kernels are written in Python, and their tensors are too large for the CPU.
    kernels["_scaled_mm"] = scaled_mm_shape;
    kernels["abs.out"] = abs_shape;
    kernels["max"] = max_shape;
    kernels["index_select"] = index_select_shape;
    kernels["embedding_dense_backward"] = embedding_backward_shape;
  }
  return kernels;
}

}  // namespace standin
