// cuBLAS and cuDNN. They accept every problem, and need no workspace.

#include <dlfcn.h>

#include <cmath>
#include <cstring>

#include <cudnn_graph.h>

#include "null.h"

namespace {

// cublasStatus_t.
constexpr int CUBLAS_NOT_INITIALIZED = 1, EXECUTION_FAILED = 13;

// libtorch sets a handle's stream before each use.
thread_local Handle current_stream;

// Every type is taken to be as fast as the 16-bit ones.
int multiply(Handle stream, double products) {
  return occupy(stream, 2 * products / model().flops, Call::Cublas) ? EXECUTION_FAILED : 0;
}

int multiply(const char *name, int m, int n, int k, int batches) {
  note("library %s %d,%d,%d", name, m, n, k);
  return multiply(current_stream, double(m) * n * k * batches);
}

// An integer or a pointer that is not read.
using Word = uintptr_t;

} // namespace

#define MULTIPLIES(name) \
  API int name(Handle, int, int, int m, int n, int k) { return multiply(#name, m, n, k, 1); }
// The arguments are the parameters between `k` and the number of batches.
#define MULTIPLIES_BATCHES(name, ...) \
  API int name(Handle, int, int, int m, int n, int k, __VA_ARGS__, int batches) { return multiply(#name, m, n, k, batches); }
#define SCALARS_AND_MATRICES Word, Word, Word, Word, Word, Word, Word, Word, Word, Word, Word
#define LAUNCHES(name) \
  API int name() { return note("library %s", #name), multiply(current_stream, 0); }
#define DESCRIBES(name) \
  API int name(Handle *descriptor) { return *descriptor = fresh(), 0; }

API int cublasCreate_v2(Handle *handle) { return *handle = fresh(), context_error() ? CUBLAS_NOT_INITIALIZED : 0; }
SUCCEEDS(cublasDestroy_v2)
SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasSetPointerMode_v2)
API int cublasSetStream_v2(Handle, Handle stream) { return current_stream = stream, 0; }
SUCCEEDS(cublasSetWorkspace_v2)
API int cublasGetMathMode(Handle, int *mode) { return *mode = 0; }
API int cublasGetPointerMode_v2(Handle, int *mode) { return *mode = 0; }
MULTIPLIES(cublasGemmEx)
MULTIPLIES(cublasSgemmEx)
MULTIPLIES(cublasSgemm_v2)
MULTIPLIES(cublasDgemm_v2)
MULTIPLIES_BATCHES(cublasGemmStridedBatchedEx, SCALARS_AND_MATRICES, Word, Word, Word)
MULTIPLIES_BATCHES(cublasSgemmStridedBatched, SCALARS_AND_MATRICES)
MULTIPLIES_BATCHES(cublasDgemmStridedBatched, SCALARS_AND_MATRICES)
LAUNCHES(cublasSgemv_v2)
LAUNCHES(cublasDgemv_v2)
LAUNCHES(cublasSdot_v2)
LAUNCHES(cublasDdot_v2)
LAUNCHES(cublasDotEx)
LAUNCHES(cublasStrsmBatched)

DESCRIBES(cublasLtMatmulDescCreate)
DESCRIBES(cublasLtMatmulPreferenceCreate)
// A layout's handle is its number of elements plus one, so that it is never null.
API int cublasLtMatrixLayoutCreate(Handle *layout, int, uint64_t rows, uint64_t columns) { return *layout = rows * columns + 1, 0; }
SUCCEEDS(cublasLtMatmulDescDestroy)
SUCCEEDS(cublasLtMatmulDescSetAttribute)
SUCCEEDS(cublasLtMatmulPreferenceDestroy)
SUCCEEDS(cublasLtMatmulPreferenceSetAttribute)
SUCCEEDS(cublasLtMatrixLayoutDestroy)
SUCCEEDS(cublasLtMatrixLayoutSetAttribute)
API int cublasLtMatmul(Handle, Handle, Word, Word, Handle a, Word, Handle b, Word, Word, Handle, Word, Handle d, Word, Word,
                       size_t, Handle stream) {
  note("library cublasLtMatmul");
  // The three sizes multiply to the square of m * n * k.
  return multiply(stream, std::sqrt(double(a - 1) * (b - 1) * (d - 1)));
}
API size_t cublasLtGetVersion() { return 130100; }
API int cublasLtMatmulAlgoGetHeuristic(Handle, Handle, Handle, Handle, Handle, Handle, Handle, int, void *,
                                       int *found) {
  return *found = 1, 0;
}

// cuDNN's graph API, which attention uses. Its header fixes the signatures.

static constexpr cudnnStatus_t OK = CUDNN_STATUS_SUCCESS;

// cuDNN compiles its attention kernels with the real NVRTC, which it opens by name.
static bool nvrtc_compiles() {
  void *nvrtc = dlopen("libnvrtc.so.13", RTLD_LAZY), *program;
  if (!nvrtc) return false;
  auto create = (int (*)(void **, const char *, const char *, int, void *, void *))dlsym(nvrtc, "nvrtcCreateProgram");
  auto compile = (int (*)(void *, int, void *))dlsym(nvrtc, "nvrtcCompileProgram");
  return !create(&program, "__global__ void empty() {}", "empty.cu", 0, nullptr, nullptr) && !compile(program, 0, nullptr);
}

cudnnStatus_t cudnnCreate(cudnnHandle_t *handle) {
  static const bool compiles = nvrtc_compiles();
  if (!compiles) die("cuDNN", "cannot compile with NVRTC");
  return *handle = cudnnHandle_t(fresh()), OK;
}
static thread_local Handle cudnn_stream;
cudnnStatus_t cudnnSetStream(cudnnHandle_t, cudaStream_t stream) { return cudnn_stream = Handle(stream), OK; }
cudnnStatus_t cudnnGetStream(cudnnHandle_t, cudaStream_t *stream) { return *stream = nullptr, OK; }
size_t cudnnGetVersion() { return CUDNN_VERSION; }
size_t cudnnGetCudartVersion() { return 13000; }
const char *cudnnGetErrorString(cudnnStatus_t status) { return status == OK ? "CUDNN_STATUS_SUCCESS" : "CUDNN_STATUS_EXECUTION_FAILED"; }
void cudnnGetLastErrorString(char *message, size_t room) { memset(message, 0, room); }
cudnnStatus_t cudnnBackendCreateDescriptor(cudnnBackendDescriptorType_t, cudnnBackendDescriptor_t *descriptor) {
  return *descriptor = cudnnBackendDescriptor_t(fresh()), OK;
}
cudnnStatus_t cudnnBackendDestroyDescriptor(cudnnBackendDescriptor_t) { return OK; }
cudnnStatus_t cudnnBackendFinalize(cudnnBackendDescriptor_t) { return OK; }
cudnnStatus_t cudnnBackendSetAttribute(cudnnBackendDescriptor_t, cudnnBackendAttributeName_t,
                                       cudnnBackendAttributeType_t, int64_t, const void *) {
  return OK;
}
// Every graph has one engine. Numbers are zero, and other lists are empty.
cudnnStatus_t cudnnBackendGetAttribute(cudnnBackendDescriptor_t, cudnnBackendAttributeName_t name,
                                       cudnnBackendAttributeType_t type, int64_t room, int64_t *count,
                                       void *values) {
  size_t number = type == CUDNN_TYPE_INT64 ? 8 : type == CUDNN_TYPE_INT32 ? 4 : 0;
  if (number && room > 0) memset(values, 0, number);
  if (count) *count = number || name == CUDNN_ATTR_ENGINEHEUR_RESULTS || name == CUDNN_ATTR_ENGINECFG_ENGINE;
  return OK;
}
cudnnStatus_t cudnnBackendExecute(cudnnHandle_t, cudnnBackendDescriptor_t, cudnnBackendDescriptor_t) {
  note("library cudnnBackendExecute");
  return occupy(cudnn_stream, 0, Call::Launch) ? CUDNN_STATUS_EXECUTION_FAILED : OK;
}
