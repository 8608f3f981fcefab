// Streams and events. Work is complete as soon as it is queued, unless it takes time
// (NULL_CUDA_TIME) or follows one of NCCL's kernels, which wait for their peers.

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstdlib>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

#include "null.h"

namespace {

using namespace std::chrono_literals;

// A launch blocks while its stream holds this many, which is about the size of CUDA's queue.
constexpr int QUEUE_DEPTH = 1024;
// Consecutive kernels finish together, so that the GPU's thread wakes up less often.
constexpr int KERNELS_PER_NODE = 128;

// A piece of work on a stream.
struct Node;
using Ref = std::shared_ptr<Node>;
struct Node {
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
struct State {
  std::mutex mutex;
  std::condition_variable has_work, has_advanced;
  std::list<Ref> pending;
  std::map<Handle, Stream> streams;
  std::map<Handle, Event> events;
  bool has_thread = false;
  // Held by a call that waits for the whole GPU, which so blocks launches and queries too.
  std::mutex driver;
} &gpu = *new State;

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
}

} // namespace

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
}

// Defines a function of the runtime and its counterpart in the driver.
#define BOTH(runtime, driver, parameters, ...) \
  API int runtime parameters __VA_ARGS__ API int driver parameters __VA_ARGS__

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
