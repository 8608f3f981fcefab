// Runs the real libnccl.so.2 on the null runtime. Its initialization, proxy threads, sockets, lazy
// connections and aborts are unchanged. Its kernels are replaced by a model that moves no data.
// ../run.sh describes its use.

#pragma once

#include <cstdlib>
#include <functional>
#include <string>

#include "../null.h"

#pragma GCC visibility push(hidden)

// redirect.cpp: the address of one of NCCL's local symbols.
void *nccl_symbol(const char *name);

// redirect.cpp: what NCCL calls for a CUDA function: `nccl_NAME`, or else NAME, or else null.
void *replacement(const char *name);

// redirect.cpp
bool is_in_nccl(const void *code);
#define CALLED_BY_NCCL is_in_nccl(__builtin_return_address(0))

// polling.cpp: sleeps for a fraction of the time in which this thread has made no progress.
void back_off();
void end_back_off();

// streams.cpp: once earlier work is done, `work` is polled until it returns true.
void enqueue(Handle stream, std::function<bool()> work, Handle started_event);
void wait_for_gpu();

// device.cpp: a GPU's number in the machine, from its place in CUDA_VISIBLE_DEVICES.
int physical_gpu(int ordinal);
// GPU N is on PCI bus FIRST_BUS + N.
constexpr int FIRST_BUS = 0xa0;

// memory.cpp: the physical GPU of a communicator's rank.
struct KernelComm;
int gpu_of_rank(const KernelComm *comm, int rank);

// faults.cpp: every CUDA call of NCCL that allocates, frees or launches passes through here.
bool fails_at(const char *call);

// faults.cpp: the state of the link from this process's GPU to another.
struct Link {
  bool is_mute = false;
  // Zero is unlimited.
  double bytes_per_second = 0;
  // When the link has sent all that was queued on it. Only kernels use it.
  double *busy_until = nullptr;
};
Link link_to(int gpu);

// faults.cpp: appends a line to REAL_NCCL_DIR/log.
void report(const char *format, ...) __attribute__((format(printf, 1, 2)));

#pragma GCC visibility pop
