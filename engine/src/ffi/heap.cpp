// Host buffers that reuse each other's memory.
//
// libtorch's CPU allocator calls posix_memalign, which in glibc looks for a hole larger than the
// request. A buffer that FSDP has just freed is then too small for the next one of its size, and
// the heap grows. These buffers come from malloc and are aligned by hand.

#include <ATen/ops/from_blob.h>

#include <cstdlib>
#include <cstring>

// Returns null, or an error message that the caller frees.
extern "C" char *elastic_host_buffer(int64_t bytes, at::Tensor **out) {
  constexpr uintptr_t alignment = 64;
  try {
    char *block = static_cast<char *>(malloc(bytes + alignment));
    TORCH_CHECK(block, "can't allocate memory: tried to allocate ", bytes, " bytes");
    char *start = block + (alignment - uintptr_t(block) % alignment);
    auto options = at::dtype(at::kByte).device(at::kCPU);
    *out = new at::Tensor(at::for_blob(start, {bytes}).context(block, free).options(options).make_tensor());
    return nullptr;
  } catch (const std::exception &error) {
    return strdup(error.what());
  }
}
