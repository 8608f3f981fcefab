// The errors that only a new process cures: a sticky error of the context, and CUDA in a process
// that was forked after CUDA had started. run.sh describes the file that arms the first.

#include <fcntl.h>
#include <pthread.h>
#include <sys/time.h>
#include <unistd.h>

#include <atomic>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <mutex>

#include "null.h"

namespace {

// In the order of `Call`.
const char *const CALLS[] = {"", "launch", "cublas", "query", "synchronize", "nccl"};
// The file is read at most this often, because a step makes thousands of calls.
constexpr double POLL_SECONDS = 1e-3;

std::atomic<bool> has_started, is_forked;
std::atomic<int> sticky;

__attribute__((constructor)) void watch_forks() {
  pthread_atfork(nullptr, nullptr, [] { is_forked = has_started.load(); });
}

// What `sticky.GPU` asks for.
struct Request {
  char call[16] = "", repeats[8] = "";
  int nth = 1, code = LAUNCH_FAILURE;
};

std::string request_path() { return path_of("sticky." + std::to_string(physical_gpu(current_gpu))); }

Request read_request() {
  Request request;
  if (FILE *file = fopen(request_path().c_str(), "re")) {
    if (fscanf(file, "%15s %d %d %7s", request.call, &request.nth, &request.code, request.repeats) < 1) request = {};
    fclose(file);
  }
  return request;
}

void fail_if_due(Call call) {
  static std::mutex mutex;
  static Request request;
  static double next_poll;
  static int calls;
  std::lock_guard lock(mutex);
  if (sticky) return;
  if (now() >= next_poll) {
    request = read_request();
    next_poll = now() + POLL_SECONDS;
    if (!*request.call) calls = 0;
  }
  if (strcmp(request.call, CALLS[int(call)]) || ++calls < request.nth) return;
  if (strcmp(request.repeats, "always")) unlink(request_path().c_str());
  report("fault sticky at %s", request.call);
  sticky = request.code;
}

struct Description {
  const char *name, *text;
};

Description describe(int status) {
  switch (status) {
  case SUCCESS: return {"cudaSuccess", "no error"};
  case INVALID_VALUE: return {"cudaErrorInvalidValue", "invalid argument"};
  case OUT_OF_MEMORY: return {"cudaErrorMemoryAllocation", "out of memory"};
  case NOT_INITIALIZED: return {"cudaErrorInitializationError", "initialization error"};
  case INVALID_DEVICE: return {"cudaErrorInvalidDevice", "invalid device ordinal"};
  case UNCORRECTABLE_ECC: return {"cudaErrorECCUncorrectable", "uncorrectable ECC error encountered"};
  case NOT_FOUND: return {"cudaErrorSymbolNotFound", "named symbol not found"};
  case NOT_READY: return {"cudaErrorNotReady", "device not ready"};
  case ILLEGAL_ADDRESS: return {"cudaErrorIllegalAddress", "an illegal memory access was encountered"};
  case LAUNCH_FAILURE: return {"cudaErrorLaunchFailure", "unspecified launch failure"};
  case NOT_SUPPORTED: return {"cudaErrorNotSupported", "operation not supported"};
  default: return {"unrecognized error code", "unrecognized error code"};
  }
}

} // namespace

int process_error() {
  has_started = true;
  return is_forked ? NOT_INITIALIZED : SUCCESS;
}

int context_error(Call call) {
  static const bool has_folder = !path_of("").empty();
  NEEDS_CUDA;
  if (has_folder && call != Call::Other) fail_if_due(call);
  return sticky;
}

API const char *cudaGetErrorString(int status) { return describe(status).text; }
API const char *cudaGetErrorName(int status) { return describe(status).name; }
API int cuGetErrorString(int status, const char **text) { return *text = cudaGetErrorString(status), SUCCESS; }

std::string path_of(const std::string &name) {
  const char *folder = getenv("NULL_CUDA_DIR");
  return folder ? folder + ("/" + name) : "";
}

void report(const char *format, ...) {
  static const int file = open(path_of("log").c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
  if (file < 0) return;
  char text[512];
  va_list arguments;
  va_start(arguments, format);
  vsnprintf(text, sizeof text, format, arguments);
  va_end(arguments);
  timeval time;
  gettimeofday(&time, nullptr);
  dprintf(file, "%ld.%03ld pid=%d gpu=%d %s\n", time.tv_sec, time.tv_usec / 1000, getpid(), physical_gpu(current_gpu), text);
}
