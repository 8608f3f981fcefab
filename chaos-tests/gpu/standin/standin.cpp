// A test double of libtorch_cuda.so. It takes the CUDA dispatch key and computes with CPU kernels
// on the memory and default stream of nccl-double.
//
// It is strict where a GPU is: device addresses fault on the host, new memory holds NaNs, operands
// must be on one device, and an operator without a CUDA kernel is missing here too. An operator
// runs on the calling thread once the default stream is idle, as if the launch queue were full.
//
// It does not model speed, the rounding of CUDA kernels, their workspaces, or fragmentation.
//
// This is the only translation unit, because libtorch's headers dominate the compile time.

#include <ATen/native/transformers/attention.h>
#include <dlfcn.h>
#include <torch/library.h>

#include <filesystem>

#include "hooks.h"
#include "kernels.h"
#include "operator.h"
#include "tensors.h"

namespace standin {

// libtorch ships a header NAME_cuda_dispatch.h here for each operator with a CUDA kernel.
static std::string operator_headers() {
  Dl_info library;
  dladdr(reinterpret_cast<void *>(&at::globalContext), &library);
  auto folder = std::filesystem::path(library.dli_fname).parent_path() / "../include/ATen/ops/";
  TORCH_CHECK(std::filesystem::exists(folder), "the stand-in needs libtorch's headers in ", folder);
  return folder;
}

static bool has_cuda_kernel(std::string name) {
  static const std::string headers = operator_headers();
  // In-place operators share the header of the others, and `__lshift__` is in `lshift`.
  name.erase(name.find_last_not_of('_') + 1);
  if (name.rfind("__", 0) == 0) name.erase(0, name[2] == 'i' ? 3 : 2);
  return std::filesystem::exists(headers + name + "_cuda_dispatch.h");
}

static void register_operators(torch::Library &library) {
  library.impl("copy_", copy);
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("_local_scalar_dense", item);
  library.impl("_fused_sdp_choice", attention::choose);

  const std::string prefix = "aten::";
  Kernels kernels = own_kernels();
  auto &dispatcher = c10::Dispatcher::singleton();
  for (const auto &id : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(id);
    if (!op || id.name.rfind(prefix, 0) != 0) continue;
    if (op->hasKernelForDispatchKey(c10::DispatchKey::CUDA)) continue;
    std::string name = c10::toString(id).substr(prefix.size());
    Kernel own = kernels[name];
    bool computable = own || op->hasKernelForDispatchKey(c10::DispatchKey::CPU);
    if (!computable || !has_cuda_kernel(id.name.substr(prefix.size()))) continue;
    auto kernel = std::make_unique<Operator>(op->schema(), own);
    library.impl(name.c_str(), torch::CppFunction::makeFromBoxedFunctor(std::move(kernel)));
  }
}

C10_REGISTER_GUARD_IMPL(CUDA, Guard)

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  c10::SetAllocator(at::kCUDA, device_allocator);
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(attention::choose);
  register_operators(library);
}

}  // namespace standin

namespace at {
// libtorch_cpu looks the hooks up under this name.
C10_REGISTER_CLASS(CUDAHooksRegistry, CUDAHooks, standin::Hooks)
}  // namespace at
