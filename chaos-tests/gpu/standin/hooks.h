// What libtorch_cpu asks its CUDA library.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/CUDAHooksInterface.h>

#include "allocators.h"

namespace standin {

struct Hooks final : at::CUDAHooksInterface {
  explicit Hooks(at::CUDAHooksArgs) {}

  void init() const override { TORCH_CHECK(hasCUDA(), "No CUDA GPUs are available"); }
  bool isBuilt() const override { return true; }
  bool hasCUDA() const override { return device_count() > 0; }
  bool isAvailable() const override { return hasCUDA(); }
  bool hasCUDART() const override { return true; }
  long versionCUDART() const override { return 13000; }
  std::string showConfig() const override { return "  - CUDA stand-in for tests\n"; }

  int getNumGPUs() const override { return device_count(); }
  c10::DeviceIndex deviceCount() const override { return device_count(); }
  c10::DeviceIndex getCurrentDevice() const override { return standin::current_device; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::Device getDeviceFromPtr(void *) const override { return Guard().getDevice(); }
  void deviceSynchronize(c10::DeviceIndex device) const override { synchronize(device); }

  c10::Allocator *getCUDADeviceAllocator() const override { return device_allocator; }
  c10::Allocator *getPinnedMemoryAllocator() const override { return pinned_allocator; }
  bool isPinnedPtr(const void *host) const override { return ncclDoubleIsPinned(host); }

  const at::Generator &getDefaultGenerator(c10::DeviceIndex) const override {
    return at::detail::getDefaultCPUGenerator();
  }
};

}  // namespace standin
