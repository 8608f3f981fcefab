// Runs the real libnccl.so.2 on the null runtime. Its initialization, proxy threads, sockets, lazy
// connections and aborts are unchanged. Its kernels are replaced by a model that sends zeros.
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

// redirect.cpp: makes later lookups of one of NCCL's functions find this one. Returns NCCL's.
void *replace_export(const char *name, void *function);

// redirect.cpp
bool is_in_nccl(const void *code);
#define CALLED_BY_NCCL is_in_nccl(__builtin_return_address(0))

// GPU N is on PCI bus FIRST_BUS + N.
constexpr int FIRST_BUS = 0xa0;

// memory.cpp: the physical GPU of a communicator's rank.
struct KernelComm;
int gpu_of_rank(const KernelComm *comm, int rank);

// memory.cpp: whether NCCL has allocated this memory for transfers.
bool is_nccl_buffer(const void *address);

// faults.cpp: the action that is due at this call, if any.
std::string due_fault(const char *call);
// faults.cpp: returns whether the call has to fail.
bool perform(const std::string &action, const char *call);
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

#pragma GCC visibility pop
