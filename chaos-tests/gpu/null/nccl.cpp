// NCCL. It checks ranks and buffers; no data moves, and no rank waits for another.

#include <cstdio>
#include <map>

#include "null.h"

API const char *cudaGetErrorString(int status);

namespace {

// What NCCL allocates at the first transfer with a peer on its node: 12 MiB on 32 channels.
constexpr size_t PEER_BYTES = 384 << 20;
// And for the ring, at the first collective.
constexpr size_t RING_BYTES = 288 << 20;
constexpr int RING = -1;

struct Comm {
  int size;
  std::map<int, void *> buffers{};

  ~Comm() {
    for (auto [peer, address] : buffers) release(address);
  }
};

constexpr int UNHANDLED_CUDA_ERROR = 1, INVALID_ARGUMENT = 4;

// As in NCCL, all threads share it, and nothing clears it.
char last_warning[128];

// NCCL allocates a connection's buffers with the driver. Only the driver's errors show their code.
int allocation_failed(int status) {
  snprintf(last_warning, sizeof last_warning, "Cuda failure %d '%s'", status, cudaGetErrorString(status));
  return UNHANDLED_CUDA_ERROR;
}

int runtime_failed(int status) {
  snprintf(last_warning, sizeof last_warning, "Cuda failure '%s'", cudaGetErrorString(status));
  return UNHANDLED_CUDA_ERROR;
}

struct UniqueId {
  char bytes[128];
};

// A split's size is known only to the ranks together, so a child keeps its parent's as a bound.
int create(Comm **comm, int size) {
  if (int status = context_error(Call::Nccl)) return runtime_failed(status);
  return *comm = new Comm{size}, note("nccl create"), 0;
}

// By ncclDataType_t.
size_t size_of(int dtype) {
  static const size_t SIZES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
  return SIZES[dtype];
}

int operate(const char *name, const void *buffer, size_t count, int dtype, Comm *comm, Handle stream, int peer = 0) {
  note("nccl %s %zx %zu", name, stream, count * size_of(dtype));
  expect_device(name, buffer, count * size_of(dtype));
  if (int status = occupy(stream, 0, Call::Nccl)) return runtime_failed(status);
  if (peer >= 0 && peer < comm->size) return 0;
  snprintf(last_warning, sizeof last_warning, "%s : invalid root %d (root should be in the 0..%d range)", name, peer, comm->size);
  return INVALID_ARGUMENT;
}

int transfer(const char *name, const void *buffer, size_t count, int dtype, Comm *comm, Handle stream, int peer) {
  void *&connection = comm->buffers[peer];
  if (int status = connection ? 0 : allocate("nccl", &connection, PEER_BYTES)) return allocation_failed(status);
  return operate(name, buffer, count, dtype, comm, stream, peer);
}

int collective(const char *name, const void *buffer, size_t count, int dtype, Comm *comm, Handle stream, int root = 0) {
  void *&connection = comm->buffers[RING];
  if (int status = comm->size == 1 || connection ? 0 : allocate("nccl", &connection, RING_BYTES)) return allocation_failed(status);
  return operate(name, buffer, count, dtype, comm, stream, root);
}

} // namespace

API int ncclGetVersion(int *version) { return *version = 22809, 0; }
API const char *ncclGetErrorString(int status) {
  if (status == INVALID_ARGUMENT) return "invalid argument (run with NCCL_DEBUG=WARN for details)";
  return status ? "unhandled cuda error (run with NCCL_DEBUG=INFO for details)" : "no error";
}
API const char *ncclGetLastError() { return last_warning; }
SUCCEEDS(ncclGetUniqueId)
SUCCEEDS(ncclGroupStart)
SUCCEEDS(ncclGroupEnd)
API int ncclCommInitRankConfig(Comm **comm, int size, UniqueId) { return create(comm, size); }
API int ncclCommSplit(Comm *parent, int, int, Comm **comm) { return create(comm, parent->size); }
API int ncclCommShrink(Comm *parent, int *, int gone, Comm **comm) { return create(comm, parent->size - gone); }
API int ncclCommGetAsyncError(Comm *, int *error) { return *error = 0; }
API int ncclCommAbort(Comm *comm) { return delete comm, note("nccl abort"), 0; }

API int ncclSend(void *from, size_t count, int dtype, int peer, Comm *comm, Handle stream) {
  return transfer("send", from, count, dtype, comm, stream, peer);
}
API int ncclRecv(void *to, size_t count, int dtype, int peer, Comm *comm, Handle stream) {
  return transfer("receive", to, count, dtype, comm, stream, peer);
}
API int ncclBroadcast(void *, void *to, size_t count, int dtype, int root, Comm *comm, Handle stream) {
  return collective("broadcast", to, count, dtype, comm, stream, root);
}
API int ncclReduce(void *from, void *, size_t count, int dtype, int, int root, Comm *comm, Handle stream) {
  return collective("reduce", from, count, dtype, comm, stream, root);
}
API int ncclAllGather(void *from, void *, size_t count, int dtype, Comm *comm, Handle stream) {
  return collective("all-gather", from, count, dtype, comm, stream);
}
API int ncclAllReduce(void *, void *to, size_t count, int dtype, int, Comm *comm, Handle stream) {
  return collective("all-reduce", to, count, dtype, comm, stream);
}
API int ncclReduceScatter(void *, void *to, size_t count, int dtype, int, Comm *comm, Handle stream) {
  return collective("reduce-scatter", to, count, dtype, comm, stream);
}
