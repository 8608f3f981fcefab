// The current device and its stream. libtorch only ever gets the default stream.
#pragma once

#include <c10/core/impl/DeviceGuardImplInterface.h>

#include "double.h"

namespace standin {

inline thread_local c10::DeviceIndex current_device = 0;

inline c10::DeviceIndex device_count() {
  int count = 0;
  cuDeviceGetCount(&count);
  return count;
}

inline void synchronize(c10::DeviceIndex device) {
  ncclDoubleSynchronizeDevice(device < 0 ? current_device : device);
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  using Device = c10::Device;
  using Stream = c10::Stream;

  c10::DeviceType type() const override { return c10::kCUDA; }
  c10::DeviceIndex deviceCount() const noexcept override { return device_count(); }
  Device getDevice() const override { return Device(c10::kCUDA, current_device); }
  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < device_count(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) current_device = device.index();
  }
  Device exchangeDevice(Device device) const override {
    Device previous = getDevice();
    setDevice(device);
    return previous;
  }

  Stream getDefaultStream(Device device) const override {
    return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
  }
  Stream getStream(Device device) const override { return getDefaultStream(device); }
  Stream exchangeStream(Stream stream) const override { return getStream(stream.device()); }
  // Autograd records and waits for events, which add no order within one stream.
  void record(void **, const Stream &, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void *, const Stream &) const override {}
  void synchronizeStream(const Stream &stream) const override {
    ncclDoubleSynchronizeStream(stream.device_index());
  }
  void synchronizeDevice(c10::DeviceIndex device) const override { synchronize(device); }
};

}  // namespace standin
