// What tch does not bind of libtorch: a function whose backward pass is the caller's, a
// backward pass that starts from a given gradient, and tensors that give their memory up.

#include <c10/core/AutogradState.h>
#include <torch/csrc/autograd/autograd.h>
#include <torch/csrc/autograd/function.h>
#include <torch/csrc/autograd/functions/utils.h>

#include <cstring>
#include <stdexcept>

using at::Tensor;
using torch::autograd::variable_list;

extern "C" {
// Takes the gradient of the output and fills in a new tensor for each input. False
// when it failed; the reason stays with the caller.
typedef bool (*Call)(void *state, const Tensor *gradient, Tensor **inputs, size_t count);
typedef void (*Drop)(void *state);
}

namespace {

struct State {
  void *state;
  Call call;
  Drop drop;
  State(void *state, Call call, Drop drop) : state(state), call(call), drop(drop) {}
  State(const State &) = delete;
  State &operator=(const State &) = delete;
  ~State() { drop(state); }
};

struct Linked final : torch::autograd::Node {
  std::shared_ptr<State> state;

  Linked(torch::autograd::edge_list &&edges, std::shared_ptr<State> state)
      : Node(std::move(edges)), state(std::move(state)) {}

  std::string name() const override { return "Linked"; }

  variable_list apply(variable_list &&gradients) override {
    std::vector<Tensor *> given(num_outputs(), nullptr);
    bool good = state->call(state->state, &gradients.at(0), given.data(), given.size());
    variable_list inputs;
    for (Tensor *gradient : given) {
      inputs.push_back(gradient ? *gradient : Tensor());
      delete gradient;
    }
    if (!good) throw std::runtime_error("a linked gradient failed");
    return inputs;
  }
};

char *text(const std::exception &error) { return strdup(error.what()); }

} // namespace

extern "C" {

// Makes `output` depend on the inputs, where a graph is being built for any of them.
// Owns `state` from now on. Null, or what went wrong, to be freed.
char *elastic_link(const Tensor *output, const Tensor *const *inputs, size_t count, void *state,
                   Call call, Drop drop) {
  try {
    auto owned = std::make_shared<State>(state, call, drop);
    variable_list from;
    bool any = false;
    for (size_t i = 0; i < count; ++i) {
      from.push_back(*inputs[i]);
      any = any || inputs[i]->requires_grad();
    }
    if (!any || !at::GradMode::is_enabled()) return nullptr;
    auto edges = torch::autograd::collect_next_edges(from);
    // The release that added this header also changed how nodes are owned.
#if __has_include(<torch/csrc/autograd/node.h>)
    auto node = c10::make_intrusive<Linked>(std::move(edges), std::move(owned));
#else
    std::shared_ptr<Linked> node(new Linked(std::move(edges), std::move(owned)), torch::autograd::deleteNode);
#endif
    torch::autograd::set_history(*output, node);
    return nullptr;
  } catch (const std::exception &error) {
    return text(error);
  }
}

// Exchanges the memory behind two tensors. For every graph they stay what they are.
void elastic_exchange(const Tensor *one, const Tensor *other) {
  c10::StorageImpl *first = one->storage().unsafeGetStorageImpl();
  c10::StorageImpl *second = other->storage().unsafeGetStorageImpl();
  size_t bytes = first->nbytes();
  at::DataPtr memory = first->set_data_ptr(second->set_data_ptr(at::DataPtr()));
  second->set_data_ptr(std::move(memory));
  first->set_nbytes(second->nbytes());
  second->set_nbytes(bytes);
}

// Whether anybody but the caller has a tensor, or another one over its memory.
bool elastic_is_shared(const Tensor *tensor) {
  return tensor->use_count() > 1 || tensor->storage().use_count() > 1;
}

// The gradients of `output` with respect to the inputs, each a new tensor, from the
// gradient of the output; null stands for that of a scalar. Returns as above.
char *elastic_backward(const Tensor *output, const Tensor *gradient, const Tensor *const *inputs,
                       size_t count, bool keep_graph, Tensor **results) {
  try {
    // GPUs have threads of their own for this. Here, errors and aborts stay where they belong.
    c10::AutogradState &state = c10::AutogradState::get_tls_state();
    state.set_multithreading_enabled(false);
    variable_list wanted;
    for (size_t i = 0; i < count; ++i) wanted.push_back(*inputs[i]);
    variable_list from;
    if (gradient) from.push_back(*gradient);
    auto found = torch::autograd::grad({*output}, wanted, from, keep_graph);
    for (size_t i = 0; i < count; ++i) results[i] = new Tensor(found[i]);
    return nullptr;
  } catch (const std::exception &error) {
    return text(error);
  }
}
}
