// The CUDA features of libtorch that tch does not bind. They are reached through libtorch_cpu's
// device-independent interfaces, so nothing links to CUDA. Each function returns null, or an
// error message that the caller frees.

#include <ATen/Context.h>
#include <ATen/DeviceAccelerator.h>
#include <ATen/SDPBackend.h>
#include <ATen/ops/_flash_attention_backward.h>
#include <ATen/ops/_flash_attention_forward.h>
#include <ATen/ops/_fused_sdp_choice.h>
#include <ATen/ops/_scaled_dot_product_efficient_attention.h>
#include <ATen/ops/_scaled_dot_product_efficient_attention_backward.h>
#include <ATen/ops/_scaled_dot_product_flash_attention.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_backward.h>
#include <ATen/ops/constant_pad_nd.h>
#include <ATen/ops/empty.h>
#include <caffe2/core/common.h>

#include <cstring>
#include <limits>

using at::Tensor;

namespace {

template <typename Body> char *guarded(Body body) {
  try {
    body();
    return nullptr;
  } catch (const std::exception &error) {
    return strdup(error.what());
  }
}

// FlashAttention takes 16-bit dtypes and no mask; memory-efficient attention takes the rest.
bool uses_flash(const Tensor &q, const Tensor &k, const Tensor &v, const Tensor *mask, bool causal) {
  if (mask) return false;
  bool grouped = q.size(1) != k.size(1);
  auto choice = at::SDPBackend(at::_fused_sdp_choice(q, k, v, {}, 0.0, causal, {}, grouped));
  return choice == at::SDPBackend::flash_attention || choice == at::SDPBackend::cudnn_attention;
}

Tensor pad_last(const Tensor &tensor, int64_t multiple, double value) {
  int64_t missing = (multiple - tensor.size(-1) % multiple) % multiple;
  return at::constant_pad_nd(tensor, {0, missing}, value).contiguous();
}

// Memory-efficient attention needs a bias for each head, with aligned rows.
Tensor bias(const Tensor &mask, const Tensor &q) {
  return pad_last(mask, 16, 0.0).narrow(-1, 0, mask.size(-1)).expand({-1, q.size(1), -1, -1});
}

// The backward kernels read `[batch, heads, time, dim]` stored as the forward kernels write it.
Tensor time_major(const Tensor &tensor) { return tensor.transpose(1, 2).contiguous().transpose(1, 2); }

// Between `[1, heads, tokens, dim]` and the `[tokens, heads, dim]` of variable-length attention.
Tensor packed(const Tensor *tensor) { return tensor->squeeze(0).transpose(0, 1); }
Tensor *unpacked(const Tensor &tensor) { return new Tensor(tensor.transpose(0, 1).unsqueeze(0)); }

} // namespace

extern "C" {

// Of the loaded libtorch, whose patch release may differ from that of the headers. Not to be freed.
const char *elastic_torch_version() {
  const auto &options = caffe2::GetBuildOptions();
  auto found = options.find("TORCH_VERSION");
  return found == options.end() ? "" : found->second.c_str();
}

char *elastic_cuda_select(int index, bool deterministic) {
  return guarded([&] {
    at::Context &context = at::globalContext();
    context.lazyInitDevice(at::kCUDA);
    at::accelerator::setDeviceIndex(index);
    context.setDeterministicCuDNN(deterministic);
    context.setBenchmarkCuDNN(false);
    context.setDeterministicFillUninitializedMemory(false);
    // With `warn_only`, the backward pass of fused attention would still use atomics.
    context.setDeterministicAlgorithms(deterministic, /*warn_only=*/false);
  });
}

// Waits for the compute stream only: a save may be downloading on another.
char *elastic_cuda_synchronize(int index) {
  return guarded([&] { at::accelerator::getCurrentStream(index).synchronize(); });
}

bool elastic_cuda_is_deterministic() { return at::globalContext().deterministicAlgorithms(); }

char *elastic_cuda_empty_cache() {
  return guarded([] { at::accelerator::emptyCache(); });
}

char *elastic_cuda_peak_memory(int index, uint64_t *bytes) {
  constexpr auto all = size_t(c10::CachingAllocator::StatType::AGGREGATE);
  return guarded([&] { *bytes = at::accelerator::getDeviceStats(index).reserved_bytes[all].peak; });
}

char *elastic_cuda_reserved_memory(int index, uint64_t *bytes) {
  constexpr auto all = size_t(c10::CachingAllocator::StatType::AGGREGATE);
  return guarded([&] { *bytes = at::accelerator::getDeviceStats(index).reserved_bytes[all].current; });
}

char *elastic_cuda_pinned(int64_t bytes, Tensor **out) {
  return guarded([&] { *out = new Tensor(at::empty({bytes}, at::dtype(at::kByte).pinned_memory(true))); });
}

// From query, key and value to the output and its logsumexp.
char *elastic_cuda_attention(const Tensor *const *in, const Tensor *mask, bool causal, Tensor **out) {
  return guarded([&] {
    const Tensor &q = *in[0], &k = *in[1], &v = *in[2];
    auto give = [&](const auto &results) {
      Tensor logsumexp = std::get<1>(results).narrow(2, 0, q.size(2));
      out[0] = new Tensor(std::get<0>(results));
      out[1] = new Tensor(logsumexp);
    };
    if (uses_flash(q, k, v, mask, causal)) {
      give(at::_scaled_dot_product_flash_attention(q, k, v, 0.0, causal));
    } else {
      auto added = mask ? std::optional(bias(*mask, q)) : std::nullopt;
      give(at::_scaled_dot_product_efficient_attention(q, k, v, added, true, 0.0, causal));
    }
  });
}

// From the output's gradient, query, key, value, output and logsumexp to three gradients.
char *elastic_cuda_attention_backward(const Tensor *const *in, const Tensor *mask, bool causal,
                                      Tensor **out) {
  return guarded([&] {
    const Tensor &q = *in[1], &k = *in[2], &v = *in[3];
    Tensor gradient = time_major(*in[0]), result = time_major(*in[4]);
    auto give = [&](const auto &results) {
      out[0] = new Tensor(std::get<0>(results));
      out[1] = new Tensor(std::get<1>(results));
      out[2] = new Tensor(std::get<2>(results));
    };
    // Without dropout the random state is not read.
    if (uses_flash(q, k, v, mask, causal)) {
      Tensor random = at::empty({2}, q.options().dtype(at::kUInt64));
      give(at::_scaled_dot_product_flash_attention_backward(gradient, q, k, v, result, in[5]->contiguous(),
                                                            {}, {}, q.size(2), k.size(2), 0.0, causal,
                                                            random, random));
    } else {
      Tensor random = at::empty({}, at::kLong);
      Tensor logsumexp = pad_last(*in[5], 32, std::numeric_limits<double>::infinity());
      give(at::_scaled_dot_product_efficient_attention_backward(
          gradient, q, k, v, mask ? bias(*mask, q) : Tensor(), result, logsumexp, random, random, 0.0,
          {true, true, true, false}, causal));
    }
  });
}

// Causal FlashAttention within the sequences that begin at `offsets`. A token sees `left` earlier
// ones, or all if that is -1. Tensors are as for the two functions above.
char *elastic_cuda_packed_attention(const Tensor *const *in, const Tensor *offsets, int64_t longest,
                                    int64_t left, Tensor **out) {
  return guarded([&] {
    auto results = at::_flash_attention_forward(packed(in[0]), packed(in[1]), packed(in[2]), *offsets,
                                                *offsets, longest, longest, 0.0, /*is_causal=*/left < 0,
                                                /*return_debug_mask=*/false, std::nullopt, left, /*right=*/0);
    out[0] = unpacked(std::get<0>(results));
    out[1] = new Tensor(std::get<1>(results).unsqueeze(0));
  });
}

char *elastic_cuda_packed_attention_backward(const Tensor *const *in, const Tensor *offsets,
                                             int64_t longest, int64_t left, Tensor **out) {
  return guarded([&] {
    Tensor random = at::empty({2}, offsets->options().dtype(at::kUInt64));
    auto [q, k, v] = at::_flash_attention_backward(
        packed(in[0]), packed(in[1]), packed(in[2]), packed(in[3]), packed(in[4]), in[5]->squeeze(0),
        *offsets, *offsets, longest, longest, 0.0, /*is_causal=*/left < 0, random, random, std::nullopt,
        left, /*right=*/0);
    out[0] = unpacked(q);
    out[1] = unpacked(k);
    out[2] = unpacked(v);
  });
}
}
