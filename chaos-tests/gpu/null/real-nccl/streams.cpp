// Streams and events that wait. They replace the null runtime's, for libtorch, elastic and NCCL.

#include <unistd.h>

#include <condition_variable>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

#include "real.h"

namespace {

constexpr int NOT_READY = 600;

// A piece of work on a stream.
struct Node;
using Ref = std::shared_ptr<Node>;
struct Node {
  Ref after[2];
  std::function<bool()> work;
  bool done = false;
};

struct State {
  std::mutex mutex;
  std::condition_variable has_work, has_advanced;
  std::list<Ref> pending;
  std::map<Handle, Ref> last; // of a stream or an event
  bool has_thread = false;
  // Held by a call that waits for the whole GPU, which so blocks launches and queries too.
  std::mutex driver;
} &gpu = *new State;

void enter_driver() { std::lock_guard lock(gpu.driver); }

bool is_done(const Ref &node) { return !node || node->done; }

void advance() {
  size_t finished = gpu.pending.remove_if([](const Ref &node) {
    if (!is_done(node->after[0]) || !is_done(node->after[1]) || (node->work && !node->work())) return false;
    *node = {{}, nullptr, true};
    return true;
  });
  if (finished) end_back_off(), gpu.has_advanced.notify_all();
}

// The thread that stands in for the GPU.
void run() {
  pthread_setname_np(pthread_self(), "gpu");
  for (;; back_off()) {
    std::unique_lock lock(gpu.mutex);
    gpu.has_work.wait(lock, [] { return !gpu.pending.empty(); });
    advance();
  }
}

void append(Handle stream, Ref also_after, std::function<bool()> work) {
  gpu.pending.push_back(gpu.last[stream] = Ref(new Node{{gpu.last[stream], also_after}, work}));
  if (!std::exchange(gpu.has_thread, true)) std::thread(run).detach();
  gpu.has_work.notify_one();
}

int wait(const std::vector<Ref> &nodes) {
  for (const Ref &node : nodes) {
    std::unique_lock lock(gpu.mutex);
    gpu.has_advanced.wait(lock, [&] { return is_done(node); });
  }
  return SUCCESS;
}

Ref last(Handle handle) {
  std::lock_guard lock(gpu.mutex);
  return gpu.last[handle];
}

int synchronize(Handle handle, bool by_nccl) {
  static const char *delay = getenv("REAL_NCCL_WAIT_MS");
  wait({last(handle)});
  if (delay && !by_nccl) usleep(1000 * atoi(delay));
  return SUCCESS;
}

int query(Handle handle) {
  enter_driver();
  std::lock_guard lock(gpu.mutex);
  return is_done(gpu.last[handle]) ? 0 : NOT_READY;
}

int forget(Handle handle) {
  std::lock_guard lock(gpu.mutex);
  return gpu.last.erase(handle), SUCCESS;
}

} // namespace

void enqueue(Handle stream, std::function<bool()> work, Handle started_event) {
  std::lock_guard driver(gpu.driver);
  std::lock_guard lock(gpu.mutex);
  if (started_event) gpu.last[started_event] = gpu.last[stream];
  append(stream, nullptr, work);
}

void wait_for_gpu() {
  std::lock_guard driver(gpu.driver);
  std::unique_lock lock(gpu.mutex);
  std::vector<Ref> nodes(gpu.pending.begin(), gpu.pending.end());
  lock.unlock();
  wait(nodes);
}

// Defines a function of the runtime and its counterpart in the driver.
#define BOTH(runtime, driver, parameters, ...) \
  API int runtime parameters __VA_ARGS__ API int driver parameters __VA_ARGS__

BOTH(cudaEventRecord, cuEventRecord, (Handle event, Handle stream), {
  enter_driver();
  std::lock_guard lock(gpu.mutex);
  gpu.last[event] = gpu.last[stream];
  return SUCCESS;
})
API int cudaEventRecordWithFlags(Handle event, Handle stream) { return cudaEventRecord(event, stream); }
BOTH(cudaStreamWaitEvent, cuStreamWaitEvent, (Handle stream, Handle event), {
  enter_driver();
  std::lock_guard lock(gpu.mutex);
  if (!is_done(gpu.last[event])) append(stream, gpu.last[event], nullptr);
  return SUCCESS;
})
BOTH(cudaEventQuery, cuEventQuery, (Handle event), { return query(event); })
BOTH(cudaStreamQuery, cuStreamQuery, (Handle stream), { return query(stream); })
BOTH(cudaEventSynchronize, cuEventSynchronize, (Handle event), {
  return note("wait event"), synchronize(event, CALLED_BY_NCCL);
})
BOTH(cudaStreamSynchronize, cuStreamSynchronize, (Handle stream), {
  return note("wait stream"), synchronize(stream, CALLED_BY_NCCL);
})
BOTH(cudaEventDestroy, cuEventDestroy_v2, (Handle event), { return forget(event); })
BOTH(cudaStreamDestroy, cuStreamDestroy_v2, (Handle stream), { return forget(stream); })
CREATES(cudaStreamCreateWithFlags)
API int cudaDeviceSynchronize() { return note("wait device"), wait_for_gpu(), SUCCESS; }
API int cudaFree(void *address) { return address ? wait_for_gpu(), release(address) : SUCCESS; }
