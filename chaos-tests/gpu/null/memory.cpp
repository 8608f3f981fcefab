// Device and pinned memory. A process uses one GPU, so there is one capacity.

#include <sys/mman.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <atomic>
#include <mutex>

#include "null.h"

namespace {

constexpr size_t PAGE = 2 << 20;
// Of PCIe 4.0.
constexpr double HOST_BYTES_PER_SECOND = 25e9;

struct Block {
  size_t bytes;
  Memory kind;
};

// Never destroyed, because libtorch frees memory while the process exits.
struct State {
  std::mutex mutex;
  std::map<const char *, Block> blocks;
  size_t used = 0;
} &state = *new State;

// What remains of the block from `address` on.
Block rest(const void *address) {
  std::lock_guard lock(state.mutex);
  auto at = static_cast<const char *>(address);
  auto after = state.blocks.upper_bound(at);
  if (after == state.blocks.begin()) return {0, Memory::Pageable};
  auto [start, block] = *--after;
  size_t offset = at - start;
  return offset < block.bytes ? Block{block.bytes - offset, block.kind} : Block{0, Memory::Pageable};
}

char *reserve(size_t bytes) {
  void *mapped = mmap(nullptr, bytes + PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (mapped == MAP_FAILED) die("an allocation", "found no address space");
  return static_cast<char *>(mapped) + (-uintptr_t(mapped) & (PAGE - 1));
}

int charge(const char *who, size_t bytes) {
  // A thread that has selected no GPU makes a context on the first.
  if (int status = set_gpu(current_gpu)) return status;
  if (bytes > capacity() - state.used) return OUT_OF_MEMORY;
  state.used += bytes;
  return note("allocate %s %zu %zu", who, bytes, state.used), SUCCESS;
}

int refund(size_t bytes) { return state.used -= bytes, note("free %zu", bytes), SUCCESS; }

} // namespace

size_t capacity() {
  const char *bytes = getenv("NULL_CUDA_MEMORY");
  return bytes ? strtoull(bytes, nullptr, 10) : size_t(model().memory_mib) << 20;
}

size_t available() {
  std::lock_guard lock(state.mutex);
  return capacity() - state.used;
}

int allocate(const char *who, void **address, size_t bytes) {
  NEEDS_CONTEXT();
  std::lock_guard lock(state.mutex);
  if (int status = charge(who, bytes)) return status;
  char *start = reserve(bytes);
  state.blocks[start] = {bytes, Memory::Device};
  *address = start;
  return SUCCESS;
}

// The addresses stay reserved, so that a later use is noticed.
int release(void *address) {
  NEEDS_CONTEXT();
  if (!address) return SUCCESS;
  std::lock_guard lock(state.mutex);
  auto block = state.blocks.extract(static_cast<char *>(address));
  return block ? refund(block.mapped().bytes) : INVALID_VALUE;
}

// The virtual memory of libtorch's expandable segments. A page's handle is its size.
API int cuMemAddressReserve(char **address, size_t bytes) { return *address = reserve(bytes), context_error(); }
USES_CONTEXT(cuMemAddressFree)
USES_CONTEXT(cuMemSetAccess)
API int cuMemCreate(Handle *page, size_t bytes) {
  NEEDS_CONTEXT();
  std::lock_guard lock(state.mutex);
  return *page = bytes, charge("libtorch", bytes);
}
API int cuMemRelease(Handle page) {
  NEEDS_CONTEXT();
  std::lock_guard lock(state.mutex);
  return refund(page);
}
API int cuMemMap(char *address, size_t bytes) {
  NEEDS_CONTEXT();
  std::lock_guard lock(state.mutex);
  return state.blocks.emplace(address, Block{bytes, Memory::Device}).second ? SUCCESS : INVALID_VALUE;
}
API int cuMemUnmap(char *address) { return unpin(address); }

int pin(void *address, size_t bytes) {
  NEEDS_CONTEXT();
  note("pin %zu", bytes);
  std::lock_guard lock(state.mutex);
  bool is_new = state.blocks.emplace(static_cast<char *>(address), Block{bytes, Memory::Pinned}).second;
  return is_new ? SUCCESS : INVALID_VALUE;
}

int unpin(void *address) {
  NEEDS_CONTEXT();
  std::lock_guard lock(state.mutex);
  return state.blocks.erase(static_cast<char *>(address)) ? SUCCESS : INVALID_VALUE;
}

Memory kind_of(const void *address) { return rest(address).kind; }

void expect_device(const char *who, const void *address, size_t bytes) {
  // A tensor may span several pages of an expandable segment.
  for (size_t checked = 0; checked < bytes;) {
    Block block = rest(static_cast<const char *>(address) + checked);
    if (block.kind != Memory::Device) die(who, "is outside device memory");
    checked += block.bytes;
  }
}

static std::atomic<bool> is_spoiled;
void spoil_next_download() { is_spoiled = true; }

// Zeros, except for the one size that NULL_CUDA_DOWNLOAD names, and after NULL_CUDA_WRONG's kernel.
static void download(void *to, size_t bytes) {
  const char *wanted = getenv("NULL_CUDA_DOWNLOAD");
  size_t count = 0;
  int64_t value = 0;
  memset(to, is_spoiled.exchange(false) ? 0x3f : 0, bytes);
  if (wanted && sscanf(wanted, "%zux%ld", &count, &value) == 2 && bytes == count * sizeof value)
    std::fill_n(static_cast<int64_t *>(to), count, value);
}

int copy(void *to, const void *from, size_t bytes, Handle stream) {
  static const char *const NAMES[] = {"pageable", "pinned", "device"};
  NEEDS_CONTEXT();
  Memory target = kind_of(to), source = kind_of(from);
  note("copy %zx %s %s %zu", stream, NAMES[int(source)], NAMES[int(target)], bytes);
  if (source == Memory::Device || target != Memory::Device) expect_device("a copy's source", from, bytes);
  if (target == Memory::Device) expect_device("a copy's target", to, bytes);
  else download(to, bytes);
  double rate = source == target ? model().bytes_per_second / 2 : HOST_BYTES_PER_SECOND;
  if (int status = occupy(stream, bytes / rate, Call::Other)) return status;
  // A download into pageable memory is synchronous, whichever function asks for it.
  return target == Memory::Pageable ? synchronize(stream, Call::Synchronize) : SUCCESS;
}

int fill(void *address, size_t bytes, Handle stream) {
  NEEDS_CONTEXT();
  note("memset %zx %zu", stream, bytes);
  expect_device("a memset", address, bytes);
  return occupy(stream, bytes / model().bytes_per_second, Call::Other);
}
