// Flash and memory-efficient attention, with the preconditions and result shapes of the CUDA
// kernels. Tensors are [batch, heads, sequence, head dimension].
#pragma once

#include <ATen/SDPBackend.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu_backward.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/bucketize.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include "mirror.h"

namespace standin::attention {

inline Tensor optional(const IValue &value) { return value.isNone() ? Tensor() : value.toTensor(); }

struct Inputs {
  Tensor query, key, value, bias;
  double dropout;
  bool causal;
  std::optional<double> scale;

  bool is_dense() const {
    return query.dim() == 4 && query.stride(3) == 1 && key.stride(3) == 1 && value.stride(3) == 1 &&
           query.dtype() == key.dtype() && query.dtype() == value.dtype() && dropout == 0;
  }

  // Flash aligns a causal mask that is not square differently from all other kernels.
  bool suits_flash() const {
    return is_dense() && query.itemsize() == 2 && !bias.defined() && query.size(3) <= 256 &&
           (!causal || query.size(2) == key.size(2));
  }

  bool suits_efficient() const {
    return is_dense() && query.itemsize() <= 4 && query.size(1) == key.size(1) &&
           query.size(3) * query.itemsize() % 16 == 0;
  }

  void check_flash() const {
    TORCH_CHECK(suits_flash() && query.size(3) % 8 == 0, "FlashAttention does not support ",
                query.dtype(), " queries ", query.sizes(), " with keys ", key.sizes());
  }

  void check_efficient() const {
    TORCH_CHECK(suits_efficient(), "memory-efficient attention does not support ", query.dtype(),
                " queries ", query.sizes(), " with keys ", key.sizes());
    if (!bias.defined()) return;
    TORCH_CHECK(bias.dtype() == query.dtype(), "invalid dtype for bias - should match query's");
    TORCH_CHECK(bias.sizes().equals({query.size(0), query.size(1), query.size(2), key.size(2)}),
                "attn_bias: wrong shape ", bias.sizes());
    TORCH_CHECK(bias.stride(3) == 1, "attn_bias: last dimension must be contiguous");
    for (int dim = 0; dim < 3; ++dim)
      TORCH_CHECK(bias.size(dim) == 1 || bias.stride(dim) * bias.itemsize() % 16 == 0,
                  "attn_bias is not correctly aligned: its strides are ", bias.strides());
  }

  std::optional<Tensor> mask() const {
    return bias.defined() ? std::optional(bias.to(at::kFloat)) : std::nullopt;
  }
};

// The kernels write [batch, sequence, heads, head dimension].
inline Tensor result_like(const Tensor &input) {
  return at::empty(input.transpose(1, 2).sizes(), input.options()).transpose(1, 2);
}

inline Tensor widen(const Tensor &tensor) { return tensor.to(at::kFloat).contiguous(); }

inline int64_t padded_length(const Inputs &in) { return (in.query.size(2) + 31) / 32 * 32; }

// Returns the output and a logsumexp with `length` columns. A fully masked row gives 0 in both.
inline std::pair<Tensor, Tensor> forward(const Inputs &in, int64_t length) {
  Tensor output = result_like(in.query);
  Tensor logsumexp = at::empty({output.size(0), output.size(1), length},
                               output.options().dtype(at::kFloat));
  if (dry) return {output, logsumexp};
  auto [values, sums] = at::_scaled_dot_product_flash_attention_for_cpu(
      widen(in.query), widen(in.key), widen(in.value), 0, in.causal, in.mask(), in.scale);
  if (length > 0) logsumexp.fill_(INFINITY).narrow(2, 0, output.size(2)).copy_(sums);
  return {output.copy_(values), logsumexp};
}

inline Stack backward(const Inputs &in, const Tensor &gradient, const Tensor &output,
                      const Tensor &logsumexp, int64_t length) {
  TORCH_CHECK(gradient.dtype() == in.query.dtype() && output.dtype() == in.query.dtype(),
              "query, out and grad_out must have the same dtype");
  TORCH_CHECK(logsumexp.scalar_type() == at::kFloat && logsumexp.is_contiguous() &&
                  logsumexp.sizes().equals({output.size(0), output.size(1), length}),
              "logsumexp must be contiguous float32 with ", length, " columns, not ",
              logsumexp.sizes(), " with strides ", logsumexp.strides());
  // With `warn_only`, the CUDA kernels still accumulate with atomics.
  auto &context = at::globalContext();
  if (!context.deterministicAlgorithms() || context.deterministicAlgorithmsWarnOnly())
    ncclDoubleIncrement("nondeterministic");
  Tensor query = result_like(in.query), key = result_like(in.key), value = result_like(in.value);
  if (dry) return {query, key, value};
  auto [dq, dk, dv] = at::_scaled_dot_product_flash_attention_for_cpu_backward(
      widen(gradient), widen(in.query), widen(in.key), widen(in.value), widen(output),
      logsumexp.narrow(2, 0, output.size(2)), 0, in.causal, in.mask(), in.scale);
  return {query.copy_(dq), key.copy_(dk), value.copy_(dv)};
}

// The positions are those of the operator's schema.
inline Inputs inputs(const Stack &args, int query, Tensor bias, int dropout, int causal) {
  return {args[query].toTensor(),   args[query + 1].toTensor(), args[query + 2].toTensor(),
          std::move(bias),          args[dropout].toDouble(),   args[causal].toBool(),
          args.back().toOptional<double>()};
}

// For results that only dropout and variable lengths need.
inline Tensor unused() { return at::empty({0}, at::dtype(at::kLong).device(compute_device)); }

inline Stack flash(const Stack &args) {
  Inputs in = inputs(args, 0, {}, 3, 4);
  in.check_flash();
  int64_t queries = in.query.size(2), keys = in.key.size(2);
  auto [output, logsumexp] = forward(in, queries);
  return {output, logsumexp, Tensor(), Tensor(), queries, keys, unused(), unused(), unused()};
}

inline Stack flash_backward(const Stack &args) {
  Inputs in = inputs(args, 1, {}, 10, 11);
  in.check_flash();
  TORCH_CHECK(!optional(args[6]).defined(), "a defined cum_seq_q selects variable-length attention");
  return backward(in, args[0].toTensor(), args[4].toTensor(), args[5].toTensor(), in.query.size(2));
}

// Variable-length FlashAttention, causal only. Tensors are [tokens, heads, head dimension], and the
// logsumexp is [heads, tokens]. `at` is the position of `cum_seq_q`, and `window` that of the left size.
struct Packed {
  Inputs in;
  Tensor offsets;
  int64_t longest;
  std::optional<int64_t> left;

  Packed(const Stack &args, int query, int at, int window)
      : offsets(optional(args[at])), longest(args[at + 2].toInt()), left(args[window].toOptional<int64_t>()) {
    TORCH_CHECK(offsets.defined() && offsets.is_same(optional(args[at + 1])) && longest == args[at + 3].toInt(),
                "the stand-in needs the same offsets for queries and keys");
    TORCH_CHECK(offsets.scalar_type() == at::kInt && offsets.is_contiguous(), "cu_seqlens_q must have dtype int32");
    TORCH_CHECK(args[at + 5].toBool() || args[window + 1].toOptional<int64_t>() == 0, "the stand-in is causal");
    in = {dense(args[query]), dense(args[query + 1]), dense(args[query + 2]), {}, args[at + 4].toDouble(),
          true, args[window - 1].toOptional<double>()};
    in.check_flash();
  }

  static Tensor dense(const IValue &packed) { return packed.toTensor().transpose(0, 1).unsqueeze(0); }
  static Tensor packed(const Tensor &dense) { return dense.squeeze(0).transpose(0, 1); }

  // All sequences as one, with a mask.
  Inputs masked() const {
    if (dry) return in;
    int64_t tokens = in.query.size(2);
    TORCH_CHECK(offsets[0].item<int>() == 0 && offsets[-1].item<int>() == tokens &&
                    offsets.diff().max().item<int>() <= longest, "wrong offsets or max_q");
    Tensor sequence = at::bucketize(at::arange(tokens, at::kInt), offsets, false, true);
    Tensor seen = sequence.unsqueeze(1).eq(sequence).tril();
    if (left.value_or(-1) >= 0) seen = seen.triu(-*left);
    Inputs whole = in;
    whole.causal = false;
    whole.bias = at::zeros({1, 1, tokens, tokens}).masked_fill(seen.logical_not(), -INFINITY);
    return whole;
  }
};

inline Stack packed_flash(const Stack &args) {
  Packed all(args, 0, 3, 11);
  auto [output, logsumexp] = forward(all.masked(), all.in.query.size(2));
  return {Packed::packed(output), logsumexp.squeeze(0), unused(), unused(), unused()};
}

inline Stack packed_flash_backward(const Stack &args) {
  Packed all(args, 1, 6, 15);
  Stack results = backward(all.masked(), Packed::dense(args[0]), Packed::dense(args[4]),
                           args[5].toTensor().unsqueeze(0), all.in.query.size(2));
  for (IValue &result : results) result = Packed::packed(result.toTensor());
  return results;
}

inline Stack efficient(const Stack &args) {
  Inputs in = inputs(args, 0, optional(args[3]), 5, 6);
  in.check_efficient();
  auto [output, logsumexp] = forward(in, args[4].toBool() ? padded_length(in) : 0);
  return {output, logsumexp, unused(), unused()};
}

inline Stack efficient_backward(const Stack &args) {
  Inputs in = inputs(args, 1, optional(args[4]), 9, 11);
  in.check_efficient();
  TORCH_CHECK(!args[10].toBoolList().get(3), "the stand-in has no gradient for attn_bias");
  Stack results =
      backward(in, args[0].toTensor(), args[5].toTensor(), args[6].toTensor(), padded_length(in));
  results.emplace_back(Tensor());
  return results;
}

// `_fused_sdp_choice` without cuDNN.
inline int64_t choose(const Tensor &query, const Tensor &key, const Tensor &value,
                      const std::optional<Tensor> &mask, double dropout, bool causal,
                      std::optional<double> scale, bool /*enable_gqa*/) {
  Inputs in{query, key, value, mask.value_or(Tensor()), dropout, causal, scale};
  auto &context = at::globalContext();
  if (context.userEnabledFlashSDP() && in.suits_flash())
    return int64_t(at::SDPBackend::flash_attention);
  if (context.userEnabledMemEfficientSDP() && in.suits_efficient())
    return int64_t(at::SDPBackend::efficient_attention);
  return int64_t(at::SDPBackend::math);
}

}  // namespace standin::attention
