// Device memory and pinned host memory.
#pragma once

#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/alloc_cpu.h>

#include <cstring>

#include "guard.h"

namespace standin {

inline const bool dry = ncclDoubleIsDry();

// Declares an access to the race checker, and returns the host address of the bytes.
inline void *access(const char *what, const void *address, size_t bytes, bool writes) {
  TORCH_CHECK(ncclDoubleAccess(current_device, what, address, bytes, writes),
              "CUDA error: an illegal memory access was encountered in ", what);
  return ncclDoubleHostPointer(address);
}

class DeviceAllocator final : public c10::DeviceAllocator {
 public:
  c10::DataPtr allocate(size_t bytes) override {
    c10::Device device(c10::kCUDA, current_device);
    if (bytes == 0) return {nullptr, device};
    void *address = ncclDoubleAllocate(current_device, bytes);
    TORCH_CHECK_WITH(OutOfMemoryError, address, out_of_memory(bytes));
    auto release = [](void *block) { delete static_cast<Block *>(block); };
    return {address, new Block{current_device, address}, release, device};
  }

  void copy_data(void *to, const void *from, size_t bytes) const override {
    if (dry || bytes == 0) return;
    std::memcpy(access("copy", to, bytes, true), access("copy", from, bytes, false), bytes);
  }

  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    auto &total = stats.allocated_bytes[size_t(c10::CachingAllocator::StatType::AGGREGATE)];
    total.current = ncclDoubleCounter("allocated");
    total.peak = ncclDoubleCounter("peak_allocated");
    stats.active_bytes = stats.reserved_bytes = stats.allocated_bytes;
    return stats;
  }

  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex) override {
    size_t free = 0, total = 0;
    cuMemGetInfo_v2(&free, &total);
    return {free, total};
  }

  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override { ncclDoubleEmptyCache(); }
  void resetPeakStats(c10::DeviceIndex) override { ncclDoubleResetPeak(); }
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void recordStream(const c10::DataPtr &, c10::Stream) override {}

 private:
  struct Block {
    c10::DeviceIndex device;
    void *address;
    ~Block() { ncclDoubleFree(device, address); }
  };

  // The wording of PyTorch's CUDACachingAllocator.cpp.
  std::string out_of_memory(size_t bytes) {
    using c10::CachingAllocator::format_size;
    auto [free, total] = getMemoryInfo(current_device);
    auto used = format_size(ncclDoubleCounter("allocated"));
    return c10::str(
        "CUDA out of memory. Tried to allocate ", format_size(bytes), ". GPU ", int(current_device),
        " has a total capacity of ", format_size(total), " of which ", format_size(free),
        " is free. Including non-PyTorch memory, this process has ", used,
        " memory in use. Of the allocated memory ", used, " is allocated by PyTorch, and ",
        format_size(0),
        " is reserved by PyTorch but unallocated. If reserved but unallocated memory is large try "
        "setting PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True to avoid fragmentation.  See "
        "documentation for Memory Management  "
        "(https://docs.pytorch.org/docs/stable/notes/cuda.html"
        "#optimizing-memory-usage-with-pytorch-cuda-alloc-conf)");
  }
};

struct PinnedAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    if (bytes == 0) return {nullptr, c10::kCPU};
    void *host = c10::alloc_cpu(bytes);
    TORCH_CHECK(ncclDoublePin(host, bytes), "host memory was freed while it was still registered");
    auto release = [](void *host) {
      ncclDoubleUnpin(host);
      c10::free_cpu(host);
    };
    return {host, host, release, c10::kCPU};
  }

  void copy_data(void *to, const void *from, size_t bytes) const override {
    default_copy_data(to, from, bytes);
  }
};

// Never destroyed: other threads may still use them while the process exits.
inline auto *const device_allocator = new DeviceAllocator;
inline auto *const pinned_allocator = new PinnedAllocator;

}  // namespace standin
