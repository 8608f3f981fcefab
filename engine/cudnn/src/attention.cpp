// Builds and runs cuDNN's causal attention through cudnn-frontend. `lib.rs` is the other half.
// Each function returns null, or an error message that the caller frees.

#include <dlfcn.h>

// cudnn-frontend must call the cuDNN and the CUDA runtime that libtorch has loaded. By itself, it
// opens every version of the runtime that it finds, and fails if there are two.
#undef RTLD_NOW
#define RTLD_NOW (RTLD_LAZY | RTLD_NOLOAD)
#define dlsym(library, name) dlsym(RTLD_DEFAULT, name)
#include <cudnn_frontend.h>

#include <cmath>
#include <cstring>

namespace fe = cudnn_frontend;

namespace {

// As `Shape` in lib.rs.
struct Shape {
  int64_t length, width, heads, groups, all_heads, all_groups;
  bool is_half, is_backward;
};

// The order of the addresses that a kernel gets. The forward pass has those up to LOGSUMEXP.
enum Operand { QUERY, KEY, VALUE, OUT, LOGSUMEXP, OF_OUT, OF_QUERY, OF_KEY, OF_VALUE, OPERANDS };

struct Kernel {
  fe::graph::Graph graph;
  int operands;
};

using Tensor = std::shared_ptr<fe::graph::Tensor_attributes>;

void check(fe::error_t status) {
  if (status.is_bad()) throw std::runtime_error(status.get_message());
}

template <typename Body> char *guarded(Body body) {
  try {
    body();
    return nullptr;
  } catch (const std::exception &error) {
    return strdup(error.what());
  }
}

// Says where an operand's elements lie. Identifiers start at 1.
fe::graph::Tensor_attributes &describe(fe::graph::Tensor_attributes &tensor, Operand operand, const Shape &shape) {
  auto [length, width, heads, groups, all_heads, all_groups, is_half, is_backward] = shape;
  tensor.set_uid(operand + 1);
  if (operand == LOGSUMEXP) {
    tensor.set_data_type(fe::DataType_t::FLOAT);
    return tensor.set_dim({1, heads, length, 1}).set_stride({heads * length, length, 1, 1});
  }
  bool is_shared = operand == KEY || operand == VALUE || operand == OF_KEY || operand == OF_VALUE;
  int64_t token = (is_shared ? all_groups : all_heads) * width;
  return tensor.set_dim({1, is_shared ? groups : heads, length, width}).set_stride({length * token, width, token, 1});
}

void add_attention(fe::graph::Graph &graph, const Shape &shape) {
  auto input = [&](Operand operand) {
    fe::graph::Tensor_attributes tensor;
    return graph.tensor(describe(tensor, operand, shape));
  };
  auto output = [&](Tensor tensor, Operand operand) { describe(tensor->set_output(true), operand, shape); };
  float scale = 1 / std::sqrt(double(shape.width));
  Tensor query = input(QUERY), key = input(KEY), value = input(VALUE);
  if (!shape.is_backward) {
    auto options = fe::graph::SDPA_attributes().set_causal_mask(true).set_attn_scale(scale);
    auto [out, logsumexp] = graph.sdpa(query, key, value, options.set_generate_stats(true));
    output(out, OUT), output(logsumexp, LOGSUMEXP);
    return;
  }
  auto options = fe::graph::SDPA_backward_attributes().set_causal_mask(true).set_attn_scale(scale);
  // libtorch never asks for this, which is why its own cuDNN operator cannot be used.
  options.set_deterministic_algorithm(true);
  auto [of_query, of_key, of_value] =
      graph.sdpa_backward(query, key, value, input(OUT), input(OF_OUT), input(LOGSUMEXP), options);
  output(of_query, OF_QUERY), output(of_key, OF_KEY), output(of_value, OF_VALUE);
}

} // namespace

extern "C" {

// A handle for the current GPU. It queues kernels on the default stream.
char *cudnn_attention_open(cudnnHandle_t *handle, size_t *version) {
  return guarded([&] {
    *version = fe::detail::get_backend_version();
    cudnnStatus_t status = fe::detail::create_handle(handle);
    if (status != CUDNN_STATUS_SUCCESS) throw std::runtime_error(fe::detail::get_error_string(status));
  });
}

// Compiles the first kernel that cuDNN's heuristics propose. They take no timings.
char *cudnn_attention_compile(cudnnHandle_t handle, const Shape *shape, Kernel **out, int64_t *workspace) {
  return guarded([&] {
    auto kernel = std::make_unique<Kernel>();
    kernel->operands = shape->is_backward ? OPERANDS : LOGSUMEXP + 1;
    fe::graph::Graph &graph = kernel->graph;
    graph.set_io_data_type(shape->is_half ? fe::DataType_t::HALF : fe::DataType_t::BFLOAT16);
    graph.set_intermediate_data_type(fe::DataType_t::FLOAT).set_compute_data_type(fe::DataType_t::FLOAT);
    add_attention(graph, *shape);
    check(graph.build(handle, {fe::HeurMode_t::A}));
    check(graph.get_workspace_size(*workspace));
    *out = kernel.release();
  });
}

char *cudnn_attention_launch(cudnnHandle_t handle, const Kernel *kernel, void *const *addresses, void *workspace) {
  return guarded([&] {
    std::unordered_map<int64_t, void *> operands;
    for (int operand = 0; operand < kernel->operands; ++operand) operands[operand + 1] = addresses[operand];
    check(kernel->graph.execute(handle, operands, workspace));
  });
}
}
