<<<<<<< Updated upstream
// Streams and events that wait. They replace the null runtime's, for libtorch, elastic and NCCL.

#include <unistd.h>

#include <condition_variable>
=======
// Streams and events. Work is complete as soon as it is queued, unless it takes time
// (NULL_CUDA_TIME) or follows one of NCCL's kernels, which wait for their peers.

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstdlib>
>>>>>>> Stashed changes
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

<<<<<<< Updated upstream
#include "real.h"

namespace {

constexpr int NOT_READY = 600;
=======
#include "null.h"

namespace {

using namespace std::chrono_literals;

// A launch blocks while its stream holds this many, which is about the size of CUDA's queue.
constexpr int QUEUE_DEPTH = 1024;
// Consecutive kernels finish together, so that the GPU's thread wakes up less often.
constexpr int KERNELS_PER_NODE = 128;
>>>>>>> Stashed changes

// A piece of work on a stream.
struct Node;
using Ref = std::shared_ptr<Node>;
struct Node {
<<<<<<< Updated upstream
  Ref after[2];
  std::function<bool()> work;
  bool done = false;
};

=======
  Handle stream;
  Ref after[2];
  // One of NCCL's kernels. It is polled until it returns true.
  std::function<bool()> poll;
  // When it begins, or a lower bound while earlier work is pending.
  double start = now();
  double seconds = 0;
  int kernels = 0;
  // No event marks its end, so further kernels may join it.
  bool is_open = false;
  bool done = false;

  double end() const { return start + seconds; }
};

struct Stream {
  Ref last;
  int queued = 0;
};

struct Event {
  Ref after;
  double recorded = 0;

  double time() const { return std::max(recorded, after ? after->end() : 0); }
};

// Never destroyed, because libtorch uses streams while the process exits.
>>>>>>> Stashed changes
struct State {
  std::mutex mutex;
  std::condition_variable has_work, has_advanced;
  std::list<Ref> pending;
<<<<<<< Updated upstream
  std::map<Handle, Ref> last; // of a stream or an event
=======
  std::map<Handle, Stream> streams;
  std::map<Handle, Event> events;
>>>>>>> Stashed changes
  bool has_thread = false;
  // Held by a call that waits for the whole GPU, which so blocks launches and queries too.
  std::mutex driver;
} &gpu = *new State;

<<<<<<< Updated upstream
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
=======
using Lock = std::unique_lock<std::mutex>;

Lock enter_driver() {
  { Lock driver(gpu.driver); }
  return Lock(gpu.mutex);
}

bool is_done(const Ref &node) { return !node || node->done; }

// Finishes what is due. Returns the seconds until there may be more: zero if a kernel needs polls.
double advance() {
  double time = now(), pause = 1;
  size_t finished = gpu.pending.remove_if([&](const Ref &node) {
    if (!std::ranges::all_of(node->after, is_done)) return false;
    for (Ref &earlier : node->after)
      if (earlier) node->start = std::max(node->start, std::exchange(earlier, nullptr)->end());
    if (node->poll) {
      if (!node->poll()) return pause = 0, false;
      node->poll = nullptr;
      node->start = time;
    } else if (node->end() > time) {
      return pause = std::min(pause, node->end() - time), false;
    }
    gpu.streams[node->stream].queued -= node->kernels;
    return node->done = true;
  });
  if (finished) end_back_off(), gpu.has_advanced.notify_all();
  return pause;
}

// The thread that stands in for the GPU. A sticky error stops all kernels.
void run() {
  pthread_setname_np(pthread_self(), "gpu");
  for (;;) {
    Lock lock(gpu.mutex);
    gpu.has_work.wait(lock, [] { return !gpu.pending.empty(); });
    if (context_error()) return;
    if (double pause = advance()) {
      gpu.has_work.wait_for(lock, pause * 1s);
    } else {
      lock.unlock();
      back_off();
    }
  }
}

Node &append(Handle stream, Ref also_after = nullptr) {
  Ref &last = gpu.streams[stream].last;
  gpu.pending.push_back(last = Ref(new Node{stream, {last, also_after}}));
  if (!std::exchange(gpu.has_thread, true)) std::thread(run).detach();
  gpu.has_work.notify_one();
  return *last;
}

// Blocks until `is_over`, or until the context fails.
int wait(Lock &lock, Call call, const std::function<bool()> &is_over) {
  while (!gpu.has_advanced.wait_for(lock, 50ms, is_over)) NEEDS_CONTEXT(call);
  return SUCCESS;
}

int wait_for_room(Lock &lock, Handle stream, Call call) {
  return wait(lock, call, [&] { return gpu.streams[stream].queued < QUEUE_DEPTH; });
}

void record(Handle event, Handle stream) {
  Ref last = gpu.streams[stream].last;
  if (last) last->is_open = false;
  gpu.events[event] = {last, now()};
}

// What a stream or an event waits for. Their handles are distinct.
Ref last_of(Handle handle) {
  auto event = gpu.events.find(handle);
  return event == gpu.events.end() ? gpu.streams[handle].last : event->second.after;
>>>>>>> Stashed changes
}

} // namespace

<<<<<<< Updated upstream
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
=======
int occupy(Handle stream, double estimate, Call call) {
  static const char *setting = getenv("NULL_CUDA_TIME");
  static const double factor = setting ? atof(setting) : 0;
  NEEDS_CONTEXT(call);
  Lock lock = enter_driver();
  if (int status = wait_for_room(lock, stream, call)) return status;
  Ref last = gpu.streams[stream].last;
  if (!factor && is_done(last)) return SUCCESS;
  bool joins = !is_done(last) && last->is_open && last->kernels < KERNELS_PER_NODE;
  Node &node = joins ? *last : append(stream);
  node.is_open = true;
  node.seconds += factor * std::max(estimate, SHORTEST_KERNEL);
  node.kernels++;
  gpu.streams[stream].queued++;
  return SUCCESS;
}

int enqueue(Handle stream, std::function<bool()> poll, Handle started_event) {
  Lock lock = enter_driver();
  if (int status = wait_for_room(lock, stream, Call::Nccl)) return status;
  if (started_event) record(started_event, stream);
  Node &node = append(stream);
  node.poll = poll;
  node.kernels = 1;
  gpu.streams[stream].queued++;
  return SUCCESS;
}

int query(Handle handle, Call call) {
  NEEDS_CONTEXT(call);
  Lock lock = enter_driver();
  return is_done(last_of(handle)) ? SUCCESS : NOT_READY;
}

int synchronize(Handle handle, Call call) {
  NEEDS_CONTEXT(call);
  Lock lock(gpu.mutex);
  Ref last = last_of(handle);
  return wait(lock, call, [&] { return is_done(last); });
}

int wait_for_gpu(Call call) {
  NEEDS_CONTEXT(call);
  Lock driver(gpu.driver), lock(gpu.mutex);
  std::vector<Ref> nodes(gpu.pending.begin(), gpu.pending.end());
  return wait(lock, call, [&] { return std::ranges::all_of(nodes, is_done); });
>>>>>>> Stashed changes
}

// Defines a function of the runtime and its counterpart in the driver.
#define BOTH(runtime, driver, parameters, ...) \
  API int runtime parameters __VA_ARGS__ API int driver parameters __VA_ARGS__

<<<<<<< Updated upstream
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
=======
CREATES(cudaStreamCreate)
CREATES(cudaStreamCreateWithFlags)
CREATES(cudaStreamCreateWithPriority)
CREATES(cudaEventCreate)
CREATES(cudaEventCreateWithFlags)
CREATES(cuStreamCreate)
CREATES(cuEventCreate)
BOTH(cudaEventRecord, cuEventRecord, (Handle event, Handle stream), {
  NEEDS_CONTEXT();
  Lock lock = enter_driver();
  return record(event, stream), SUCCESS;
})
API int cudaEventRecordWithFlags(Handle event, Handle stream) { return cudaEventRecord(event, stream); }
BOTH(cudaStreamWaitEvent, cuStreamWaitEvent, (Handle stream, Handle event), {
  NEEDS_CONTEXT();
  Lock lock = enter_driver();
  if (Ref after = gpu.events[event].after; !is_done(after)) append(stream, after);
  return SUCCESS;
})
BOTH(cudaEventQuery, cuEventQuery, (Handle event), { return query(event, Call::Query); })
BOTH(cudaStreamQuery, cuStreamQuery, (Handle stream), { return query(stream, Call::Query); })
BOTH(cudaEventSynchronize, cuEventSynchronize, (Handle event), {
  return note("wait event"), synchronize(event, Call::Synchronize);
})
BOTH(cudaStreamSynchronize, cuStreamSynchronize, (Handle stream), {
  return note("wait stream"), synchronize(stream, Call::Synchronize);
})
BOTH(cudaDeviceSynchronize, cuCtxSynchronize, (), { return note("wait device"), wait_for_gpu(Call::Synchronize); })
BOTH(cudaEventDestroy, cuEventDestroy_v2, (Handle event), {
  NEEDS_CONTEXT();
  Lock lock(gpu.mutex);
  return gpu.events.erase(event), SUCCESS;
})
BOTH(cudaStreamDestroy, cuStreamDestroy_v2, (Handle stream), {
  NEEDS_CONTEXT();
  Lock lock(gpu.mutex);
  if (is_done(gpu.streams[stream].last)) gpu.streams.erase(stream);
  return SUCCESS;
})
API int cudaEventElapsedTime(float *milliseconds, Handle start, Handle end) {
  NEEDS_CONTEXT();
  Lock lock(gpu.mutex);
  if (!is_done(gpu.events[start].after) || !is_done(gpu.events[end].after)) return NOT_READY;
  return *milliseconds = 1000 * (gpu.events[end].time() - gpu.events[start].time()), SUCCESS;
}
>>>>>>> Stashed changes
