// Preloaded beside the null runtime, this traces any trainer on libtorch, be it a script or the
// engine. Each process appends JSON lines to FINETUNE_TRACE/PID.trace. A step lasts from the start
// of one optimizer update to the next, and all steps must have the same batch.
//
// The runtime computes nothing, but scripts choose kernels by their masks and labels. Operators on
// integers and booleans therefore also run on the CPU, and downloads give those values.
//
// The first whole step gives an event for each operator, as roofline.py reads it, with the `lines`
// that the runtime logged meanwhile. Watching operators doubles the host's time, so later steps are
// only timed, and their downloads repeat those of the first.

#include <fcntl.h>
#include <unistd.h>

#include <atomic>
#include <cstring>
#include <ctime>
#include <mutex>
#include <unordered_map>

#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/count_nonzero.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/zeros.h>
#include <ATen/record_function.h>
#include <c10/core/CachingDeviceAllocator.h>

namespace {

using at::Tensor;
using c10::IValue;
using std::string;
using std::to_string;

// The largest tensor that has values, and the longest whose values are in the trace.
constexpr size_t MAX_SHADOW_BYTES = 1 << 28;
constexpr int64_t MAX_LISTED = 256;
// The engine first tests its GPU with a model whose vocabulary is smaller.
constexpr int64_t MIN_VOCABULARY = 10'000;
constexpr int TRACED_STEP = 1;

// An operator that is running. What it launches through another belongs to that one.
struct Call : at::ObserverContext {
  string name, lines;
  std::vector<IValue> arguments;
  Call *outer;
};

thread_local Call *innermost;
// The arguments of this thread's next PTX kernel.
thread_local string next_arguments;

std::atomic<bool> has_begun, has_multiplied;
std::atomic<int> step;
// Of the current step. The time is the CPU time of the threads that launch.
std::atomic<int64_t> launches, nanoseconds;

// The traced step's downloads of one size, and how many of them later steps have repeated.
struct Downloads {
  std::vector<string> contents;
  size_t repeated = 0;
};
std::mutex downloads_mutex;
auto &downloads = *new std::unordered_map<size_t, Downloads>;

void count_time() {
  thread_local int64_t last;
  timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  int64_t now = time.tv_sec * 1'000'000'000 + time.tv_nsec;
  nanoseconds += now - std::exchange(last, now);
}

void append(string &list, const string &item) { list += (list.empty() ? "" : ",") + item; }

string field(const string &name, const string &value) { return ",\"" + name + "\":" + value; }
string field(const string &name, int64_t value) { return field(name, to_string(value)); }

void emit(const string &name, const string &fields) {
  static const int file = open((getenv("FINETUNE_TRACE") + ("/" + to_string(getpid()) + ".trace")).c_str(),
                               O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
  string line = "{\"name\":\"" + name + "\"" + fields + "}\n";
  if (write(file, line.data(), line.size()) != ssize_t(line.size())) abort();
}

// The weak reference keeps another storage from getting the same address.
struct Shadow {
  c10::weak_intrusive_ptr<c10::StorageImpl> of;
  Tensor bytes;
};

// Never destroyed, because operators run while the process exits.
struct Shadows {
  std::mutex mutex;
  std::unordered_map<const c10::StorageImpl *, Shadow> all;
} &shadows = *new Shadows;

bool can_have_values(const Tensor &tensor) {
  auto type = tensor.scalar_type();
  bool is_index = type == at::kBool || type == at::kInt || type == at::kLong;
  return is_index && tensor.is_cuda() && tensor.storage().nbytes() <= MAX_SHADOW_BYTES;
}

// A view of a GPU tensor's values. It is undefined if they are unknown, unless `create` is set.
Tensor values_of(const Tensor &tensor, bool create = false) {
  if (!can_have_values(tensor)) return {};
  std::lock_guard lock(shadows.mutex);
  const c10::Storage &storage = tensor.storage();
  auto found = shadows.all.find(storage.unsafeGetStorageImpl());
  if (found == shadows.all.end()) {
    if (!create) return {};
    std::erase_if(shadows.all, [](const auto &entry) { return entry.second.of.expired(); });
    Shadow shadow{storage.getWeakStorageImpl(), at::zeros({int64_t(storage.nbytes())}, at::kByte)};
    found = shadows.all.emplace(storage.unsafeGetStorageImpl(), shadow).first;
  }
  Tensor view = at::empty({0}, tensor.scalar_type());
  return view.set_(found->second.bytes.storage(), tensor.storage_offset(), tensor.sizes(), tensor.strides());
}

// Replaces GPU tensors by their values. Returns whether all are known.
bool move_to_cpu(IValue &value, bool is_overwritten) {
  if (value.isDevice()) value = at::Device(at::kCPU);
  if (value.isTensor() && value.toTensor().defined() && value.toTensor().is_cuda()) {
    value = values_of(value.toTensor(), is_overwritten);
    return value.toTensor().defined();
  }
  if (!value.isList()) return true;
  c10::impl::GenericList items(value.toList().elementType());
  for (IValue item : value.toListRef()) {
    if (!move_to_cpu(item, is_overwritten)) return false;
    items.push_back(item);
  }
  value = items;
  return true;
}

// Repeats an operator on the CPU if it gives integers, and its inputs are known.
void repeat(const c10::FunctionSchema &schema, std::vector<IValue> stack, const std::vector<IValue> &results) {
  const string &name = schema.name();
  auto has_integers = [](const IValue &of) {
    return of.isTensor() && of.toTensor().defined() && can_have_values(of.toTensor());
  };
  if (std::ranges::none_of(results, has_integers)) return;
  bool overwrites_self = name == "aten::copy_" || name == "aten::fill_" || name == "aten::zero_";
  // What is overwritten gets values only after all inputs have been found.
  for (size_t at = stack.size(); at--;)
    if (!schema.arguments()[at].is_out() && !move_to_cpu(stack[at], at == 0 && overwrites_self)) return;
  for (size_t at = 0; at < stack.size(); at++)
    if (schema.arguments()[at].is_out() && !move_to_cpu(stack[at], true)) return;
  c10::Dispatcher::singleton().findSchemaOrThrow(name.c_str(), schema.overload_name().c_str()).callBoxed(stack);
  for (size_t at = 0; at < results.size(); at++)
    if (has_integers(results[at]) && !schema.returns()[at].alias_info())
      values_of(results[at].toTensor(), true).copy_(stack[at].toTensor());
}

string join(at::IntArrayRef numbers) {
  string list;
  for (int64_t number : numbers) append(list, to_string(number));
  return "[" + list + "]";
}

string describe(const IValue &value) {
  if (value.isBool()) return value.toBool() ? "true" : "false";
  if (value.isInt()) return to_string(value.toInt());
  if (value.isList()) {
    string list;
    for (const IValue &item : value.toListRef()) append(list, describe(item));
    return "[" + list + "]";
  }
  if (!value.isTensor() || !value.toTensor().defined()) return "null";
  const Tensor &tensor = value.toTensor();
  string fields = "\"item\":" + to_string(tensor.itemsize()) + ",\"shape\":" + join(tensor.sizes()) +
                  ",\"strides\":" + join(tensor.strides());
  // Attention gets the offsets of its documents as int32.
  if (tensor.scalar_type() == at::kInt && tensor.dim() == 1 && tensor.numel() <= MAX_LISTED) {
    if (Tensor values = values_of(tensor); values.defined()) {
      values = values.to(at::kLong);
      fields += ",\"values\":" + join({values.data_ptr<int64_t>(), size_t(values.numel())});
    }
  }
  return "{" + fields + "}";
}

// The tracer's own operators are not traced, and reach neither autograd nor Python.
struct Unseen {
  at::RecordFunctionGuard untraced{false};
  at::AutoDispatchBelowADInplaceOrView below_autograd;
  c10::impl::ExcludeDispatchKeyGuard without_python{c10::python_ks};
};

int64_t peak_bytes() { return c10::getDeviceAllocator(at::kCUDA)->getDeviceStats(0).allocated_bytes[0].peak; }

// Token 0 is padding.
void count_tokens(const Tensor &table, const Tensor &tokens) {
  if (!table.is_cuda() || table.size(0) < MIN_VOCABULARY) return;
  has_begun = true;
  if (step != TRACED_STEP) return;
  Unseen unseen;
  int64_t useful = at::count_nonzero(values_of(tokens)).item<int64_t>();
  emit("tokens", field("computed", tokens.numel()) + field("useful", useful) + field("peak", peak_bytes()));
}

// What this operator downloads, if that is known.
string downloaded(const Call &call) {
  bool is_nonzero = call.name == "aten::nonzero", is_copy = call.name == "aten::copy_";
  if (!is_nonzero && !is_copy && call.name != "aten::_local_scalar_dense") return "";
  Unseen unseen;
  const Tensor &source = call.arguments[is_copy ? 1 : 0].toTensor();
  Tensor values = values_of(source);
  // A replicated script counts in floats which parameters have a gradient, and updates only those.
  if (has_begun && is_copy && source.dim() == 1 && source.scalar_type() == at::kFloat)
    values = at::ones(source.sizes(), at::kFloat);
  if (!values.defined() || !(is_nonzero || values.is_non_overlapping_and_dense())) return "";
  if (is_nonzero) values = at::count_nonzero(values).to(at::kInt);
  return {static_cast<const char *>(values.const_data_ptr()), values.nbytes()};
}

std::unique_ptr<at::ObserverContext> begin(const at::RecordFunction &function) {
  if (!function.operator_name()) return nullptr;
  auto call = std::make_unique<Call>();
  call->name = function.name();
  call->arguments.assign(function.inputs().begin(), function.inputs().end());
  if (call->name == "aten::embedding") count_tokens(call->arguments[0].toTensor(), call->arguments[1].toTensor());
  call->outer = std::exchange(innermost, call.get());
  return call;
}

void end(const at::RecordFunction &function, at::ObserverContext *context) {
  auto call = static_cast<Call *>(context);
  if (!call) return;
  innermost = call->outer;
  if (call->lines.empty()) return;
  Unseen unseen;
  c10::FunctionSchema schema = function.operator_schema().value();
  try {
    repeat(schema, call->arguments, function.outputs());
  } catch (const c10::Error &) {
    append(call->lines, "\"unrepeatable\"");
  }
  if (step != TRACED_STEP) return;
  string arguments, results;
  for (size_t at = 0; at < call->arguments.size(); at++) {
    const c10::Argument &argument = schema.arguments()[at];
    bool is_written = argument.alias_info() && argument.alias_info()->isWrite();
    if (is_written && schema.returns().empty()) append(results, describe(call->arguments[at]));
    if (!argument.is_out()) append(arguments, "\"" + argument.name() + "\":" + describe(call->arguments[at]));
  }
  for (const IValue &result : function.outputs()) append(results, describe(result));
  emit(call->name, field("arguments", "{" + arguments + "}") + field("results", "[" + results + "]") +
                       field("lines", "[" + call->lines + "]") +
                       field("deterministic", describe(at::globalContext().deterministicAlgorithms())));
}

const at::CallbackHandle callbacks = at::addGlobalCallback(
    at::RecordFunctionCallback(begin, end).needsInputs(true).needsOutputs(true).scopes({at::RecordScope::FUNCTION}));

void end_step() {
  emit("step", field("launches", launches.exchange(0)) + field("nanoseconds", nanoseconds.exchange(0)) +
                   field("peak", peak_bytes()));
  if (++step > TRACED_STEP) at::disableCallback(callbacks);
}

} // namespace

extern "C" void null_cuda_on_line(const char *text) {
  std::string_view line = text;
  bool is_kernel = line.starts_with("launch") || line.starts_with("library");
  if (!is_kernel && !line.starts_with("copy") && !line.starts_with("memset") && !line.starts_with("wait")) return;
  count_time();
  if (has_begun && line.starts_with("library cublas")) has_multiplied = true;
  if ((line.ends_with(" adam") || strstr(text, "FusedAdam")) && has_multiplied.exchange(false)) end_step();
  launches += is_kernel;
  if (step > TRACED_STEP) return;
  string quoted = "\"" + string(line) + "\"";
  if (innermost) append(innermost->lines, quoted);
  else if (step == TRACED_STEP) emit("", field("words", "[" + next_arguments + "]") + field("lines", "[" + quoted + "]"));
}

extern "C" void null_cuda_on_arguments(const uint64_t *const *arguments, size_t count) {
  if (step > TRACED_STEP) return;
  next_arguments.clear();
  for (size_t at = 0; at < count; at++) append(next_arguments, to_string(*arguments[at]));
}

extern "C" void null_cuda_on_download(void *to, size_t bytes) {
  string content = innermost ? downloaded(*innermost) : "";
  std::lock_guard lock(downloads_mutex);
  auto &[contents, repeated] = downloads[bytes];
  if (step == TRACED_STEP) contents.push_back(content);
  if (step > TRACED_STEP && !contents.empty()) content = contents[repeated++ % contents.size()];
  if (content.size() == bytes) memcpy(to, content.data(), bytes);
}
