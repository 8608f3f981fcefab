// The interface of nccl-double, which owns device memory, streams and counters.
#pragma once

#include <cstddef>
#include <cstdint>

extern "C" {
uint32_t cuDeviceGetCount(int *count);
uint32_t cuMemGetInfo_v2(size_t *free, size_t *total);

bool ncclDoubleIsDry();
uint64_t ncclDoubleCounter(const char *name);
void ncclDoubleIncrement(const char *name);
void ncclDoubleResetPeak();

// Allocates in default-stream order. Returns null if the device is full.
void *ncclDoubleAllocate(uint32_t device, size_t bytes);
void ncclDoubleFree(uint32_t device, void *address);
void ncclDoubleEmptyCache();
// Where the bytes of a device address are.
void *ncclDoubleHostPointer(const void *address);

bool ncclDoublePin(void *host, size_t bytes);
bool ncclDoubleUnpin(void *host);
bool ncclDoubleIsPinned(const void *host);

// Declares an access on the default stream, and returns when earlier work of that stream is done.
// `what` must live as long as the process. Returns false if the range is not allocated.
bool ncclDoubleAccess(uint32_t device, const char *what, const void *address, size_t bytes,
                      bool writes);
// Copies between host and device. Returns false unless exactly one side is device memory.
bool ncclDoubleCopy(uint32_t device, void *to, const void *from, size_t bytes, bool blocking);
void ncclDoubleSynchronizeStream(uint32_t device);
void ncclDoubleSynchronizeDevice(uint32_t device);
}
