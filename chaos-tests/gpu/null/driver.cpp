// The CUDA driver, which the engine and libtorch's runtime-compiled kernels call, and NVML.

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string>

#include "null.h"

// If it succeeds, elastic's checks of kernels expect zeros. NVIDIA's driver has no such function.
API int elasticDoubleGivesZeros() { return getenv("NULL_CUDA_NO_WAIVER") ? NOT_FOUND : SUCCESS; }

// A context is its GPU's number plus one.
API int cuInit() { return process_error(); }
API int cuDriverGetVersion(int *version) { return *version = 13000, SUCCESS; }
API int cuDeviceGetCount(int *count) { return *count = gpu_count(), process_error(); }
API int cuDeviceGet(int *gpu, int ordinal) { return *gpu = ordinal, ordinal < gpu_count() ? process_error() : INVALID_DEVICE; }
API int cuDeviceGetName(char *name, int room) { return snprintf(name, room, "%s", GPU_NAME), process_error(); }
API int cuDeviceGetAttribute(int *value, int which) { return *value = attribute(which), process_error(); }
API int cuDeviceTotalMem_v2(size_t *bytes) { return *bytes = capacity(), process_error(); }
API int cuDevicePrimaryCtxRetain(Handle *context, int gpu) { return *context = gpu + 1, process_error(); }
API int cuDevicePrimaryCtxGetState(int gpu, unsigned *flags, int *active) {
  return *flags = 0, *active = has_context(gpu), process_error();
}
API int cuCtxSetCurrent(Handle context) { return set_gpu(context - 1); }
API int cuCtxGetCurrent(Handle *context) { return *context = current_gpu + 1, process_error(); }
// Newer releases of libtorch add the driver's log to their errors. This one's is empty.
SUCCEEDS(cuLogsRegisterCallback)
SUCCEEDS(cuLogsUnregisterCallback)
// The copies of the runtime inside NVIDIA's other libraries stop here.
API int cuGetExportTable(void **table) { return *table = nullptr, NOT_FOUND; }

struct Function {
  std::string name;
};

// A module is its PTX, or empty for machine code.
API int cuModuleLoadData(std::string **module, const char *image) {
  return *module = new std::string(strncmp(image, "\177ELF", 4) ? image : ""), context_error();
}
API int cuModuleGetFunction(Function **function, const std::string *module, const char *name) {
  size_t at = module->find(".entry " + std::string(name) + "(");
  if (!module->empty() && at == module->npos) return NOT_FOUND;
  *function = new Function{name};
  return context_error();
}
API int cuLaunchKernel(const Function *function, unsigned x, unsigned y, unsigned z, unsigned block_x,
                       unsigned block_y, unsigned block_z, unsigned, Handle stream) {
  return launch(function->name.c_str(), {x, y, z}, {block_x, block_y, block_z}, stream);
}
USES_CONTEXT(cuFuncSetAttribute)
SUCCEEDS(cuTensorMapEncodeTiled)

// What Triton needs besides.
struct LaunchConfiguration {
  Dim grid, block;
  unsigned shared;
  Handle stream;
};
API int cuLaunchKernelEx(const LaunchConfiguration *configuration, const Function *function) {
  return launch(function->name.c_str(), configuration->grid, configuration->block, configuration->stream);
}
// Attribute 0 is the most threads in a block.
API int cuFuncGetAttribute(int *value, int which) { return *value = which == 0 ? 1024 : 0, context_error(); }
// Triton asks only for the address by which the GPU knows a tensor.
API int cuPointerGetAttribute(const void **value, int, const void *address) {
  return *value = address, kind_of(address) == Memory::Pageable ? INVALID_VALUE : context_error();
}
API int cuCtxGetLimit(size_t *value) { return *value = 0, context_error(); }
API int cuOccupancyMaxActiveClusters(int *clusters) { return *clusters = 1, context_error(); }
USES_CONTEXT(cuCtxSetLimit)
USES_CONTEXT(cuFuncSetCacheConfig)

API int cuMemGetInfo_v2(size_t *free, size_t *total) {
  NEEDS_CONTEXT();
  return *free = available(), *total = capacity(), SUCCESS;
}
API int cuMemAllocAsync(void **address, size_t bytes) { return allocate("driver", address, bytes); }
API int cuMemFreeAsync(void *address) { return release(address); }
API int cuMemHostRegister_v2(void *address, size_t bytes) { return pin(address, bytes); }
API int cuMemHostUnregister(void *address) { return unpin(address); }
API int cuMemsetD8Async(void *address, char, size_t bytes, Handle stream) { return fill(address, bytes, stream); }
#define COPIES(name) \
  API int name(void *to, const void *from, size_t bytes, Handle stream) { return copy(to, from, bytes, stream); }
COPIES(cuMemcpyDtoDAsync_v2)
COPIES(cuMemcpyDtoHAsync_v2)
COPIES(cuMemcpyHtoDAsync_v2)

// PyTorch counts GPUs with NVML, and lists other processes when it runs out of memory.
SUCCEEDS(nvmlInit)
SUCCEEDS(nvmlInit_v2)
SUCCEEDS(nvmlDeviceGetHandleByPciBusId_v2)
API int nvmlDeviceGetCount_v2(int *count) { return *count = 8, SUCCESS; }
API int nvmlDeviceGetComputeRunningProcesses(Handle, unsigned *count) { return *count = 0, SUCCESS; }
API int nvmlSystemGetCudaDriverVersion_v2(int *version) { return cuDriverGetVersion(version); }
