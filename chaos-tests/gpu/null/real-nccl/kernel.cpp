// NCCL's kernels, without values. They count steps on the connections that NCCL's host code made, so
// they wait for their peers and proxy threads until the abort flag is raised. The proxy threads send
// each step's true size. Only the Ring algorithm and the Simple protocol are modeled.

#include <algorithm>
#include <deque>
#include <map>
#include <vector>

#include <cuda.h>

#include "layout.h"
#include "real.h"

namespace {

size_t ceil_div(size_t a, size_t b) { return (a + b - 1) / b; }

size_t rest_of(size_t bytes, size_t offset) { return bytes - std::min(bytes, offset); }

// One direction of an operation on one channel.
struct Lane {
  Connection *connection;
  Link link;
  bool sends;
  // It moves `bytes` in pieces of at most `piece`, and each piece `hops` times.
  size_t bytes = 0, piece = 0, steps = 0, hops = 1;
  // It takes `slice` steps at a time, and begins at a multiple of `chunk`.
  size_t slice = 1, chunk = 1;
  // How far it may be ahead of the previous lane, whose data it forwards.
  size_t lead = SIZE_MAX / 2;
  size_t taken = 0;
  double arrival = 0;

  // The size of the current slice. As in prims_simple.h, a short piece fills the first slices.
  size_t slice_bytes() const {
    size_t own = std::min(piece, rest_of(bytes, taken / chunk / hops * piece));
    size_t slices = chunk / slice;
    size_t each = std::max(ceil_div(own, 16 * slices) * 16, piece / slices / 32);
    return std::min(each, rest_of(own, taken % chunk / slice * each));
  }

  // Whether the current slice has crossed a slow link.
  bool has_arrived() {
    if (!sends || !link.bytes_per_second) return true;
    double seconds = slice_bytes() / link.bytes_per_second;
    if (!arrival) arrival = *link.busy_until = std::max(*link.busy_until, now()) + seconds;
    if (now() < arrival) return false;
    arrival = 0;
    return true;
  }

  // Takes as many of the first `allowed` steps as the peer permits. Returns whether all are done.
  bool advance(size_t allowed) {
    if (link.is_mute) return false;
    int64_t &step = connection->step;
    if (!taken && step % chunk) {
      step += chunk - step % chunk;
      if (!sends) *connection->head = step;
    }
    for (; taken < steps && taken < allowed; taken += slice) {
      int64_t limit = sends ? *connection->head + SLOTS : *connection->tail;
      if (limit < int64_t(step + slice) || !has_arrived()) return false;
      if (sends && connection->slots) connection->slots[step % SLOTS].bytes = slice_bytes();
      end_back_off();
      step += slice;
      *(sends ? connection->tail : connection->head) = step;
    }
    return taken >= steps;
  }
};

// Lanes that advance together.
using Lanes = std::vector<Lane>;

// The work of one launch. Each channel has a block of threads, which does its work in order.
class Kernel {
public:
  explicit Kernel(const KernelArguments *arguments) : comm(arguments->comm) {
    auto batches = reinterpret_cast<const Batch *>(arguments + 1);
    for (int channel = 0; channel < 64; channel++)
      if (arguments->channels >> channel & 1) add_block(arguments, channel, batches++);
  }

  // A kernel that outlives its communicator faults here, as it would on a GPU.
  bool operator()() {
    if (*comm->abort_flag) return true;
    for (auto &block : blocks)
      while (!block.empty() && advance(block.front())) block.pop_front();
    return std::ranges::all_of(blocks, &std::deque<Lanes>::empty);
  }

private:
  KernelComm *comm;
  std::vector<std::deque<Lanes>> blocks;
  std::map<int, Link> links;

  static bool advance(Lanes &lanes) {
    bool done = true;
    size_t before = 0;
    for (Lane &lane : lanes) {
      done &= lane.advance(before + lane.lead);
      before = lane.taken;
    }
    return done;
  }

  void add_block(const KernelArguments *arguments, int channel, const Batch *batch) {
    auto &block = blocks.emplace_back();
    for (bool extends = false;; extends = batch->next_extends, batch += batch->jump) {
      if (!batch->is_collective && !extends) block.emplace_back();
      for (int bit = 0; bit < 64; bit++) {
        if (!(batch->works >> bit & 1)) continue;
        uint32_t offset = batch->offset + bit * (batch->is_collective ? sizeof(Collective) : sizeof(Transfer));
        const void *work = arguments->is_in_buffer ? arguments->buffer + (offset & arguments->buffer_mask)
                                                   : reinterpret_cast<const char *>(arguments) + offset;
        if (batch->is_collective) block.push_back(ring(channel, *static_cast<const Collective *>(work), batch->function));
        else add_transfer(block.back(), channel, *static_cast<const Transfer *>(work));
      }
      if (!batch->jump) return;
    }
  }

  Lane lane(int channel, int rank, bool sends, int index, size_t bytes, size_t piece, size_t steps) {
    Peer *peer = comm->channels[channel].peers[rank];
    Connection *connection = &(sends ? peer->send : peer->receive)[index];
    if (!connection->tail) die("a kernel", "uses a peer that is not connected");
    if (!links.contains(rank)) links[rank] = link_to(gpu_of_rank(comm, rank));
    return {connection, links[rank], sends, bytes, piece, steps};
  }

  void add_transfer(Lanes &lanes, int channel, const Transfer &work) {
    size_t part = (channel - work.first_channel) & (work.channels - 1);
    for (int side : {0, 1}) {
      size_t bytes = work.bytes[side], parts = work.parts[side];
      if (part >= parts || work.peer[side] == comm->rank) continue;
      // An 8-bit float.
      int code = work.chunk_code[side];
      size_t chunk = code < 8 ? code : size_t(8 + code % 8) << (code / 8 - 1);
      size_t each = ceil_div(ceil_div(bytes, parts), 4096) * 4096;
      size_t own = std::min((part + 1) * each, bytes) - std::min(part * each, bytes);
      lanes.push_back(lane(channel, work.peer[side], side == 0, 1, own, chunk, bytes ? ceil_div(own, chunk) : 1));
    }
  }

  // The first row of each collective in NCCL's table of device functions.
  enum Kind {
    GATHER = 1,
    BROADCAST = 13,
    ALL_REDUCE = IS_2_32 ? 19 : 16,
    REDUCE = ALL_REDUCE + 1080,
    SCATTER = REDUCE + 180
  };

  // The collective of a device function, and the size of its elements.
  static std::pair<Kind, size_t> describe(int function) {
    static const int *ids = static_cast<int *>(nccl_symbol("ncclDevFuncRowToId"));
    static const size_t SIZES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
    int row = 0;
    while (ids[row] != function) row++;
    // A reduction has this many rows for each type.
    for (auto [kind, rows] : {std::pair{SCATTER, 12}, {REDUCE, 3}, {ALL_REDUCE, 18}})
      if (row >= kind) return {kind, SIZES[(row - kind) / rows % std::size(SIZES)]};
    return {row >= BROADCAST ? BROADCAST : GATHER, 1};
  }

  Lanes ring(int channel, const Collective &work, int function) {
    auto [kind, size] = describe(function);
    int place = channel == work.first_channel ? 0 : channel == work.last_channel ? 2 : 1;
    size_t bytes = work.count[place] * size, chunk = (work.chunk_grains >> 21 * place & 0x1fffff) * 512;
    int previous = comm->channels[channel].previous, next = comm->channels[channel].next;
    Lanes lanes;
    if (kind == BROADCAST || kind == REDUCE) {
      size_t steps = ceil_div(bytes, chunk);
      bool receives = (kind == BROADCAST ? comm->rank : previous) != work.root;
      bool sends = (kind == BROADCAST ? next : comm->rank) != work.root;
      if (receives) lanes.push_back(lane(channel, previous, false, 0, bytes, chunk, steps));
      if (sends) lanes.push_back(lane(channel, next, true, 0, bytes, chunk, steps));
      if (sends && receives) lanes.back().lead = 0;
      return lanes;
    }
    // Each hop around the ring moves one rank's share, in chunks of four steps.
    size_t share = kind == ALL_REDUCE ? ceil_div(bytes, comm->ranks) : bytes;
    size_t hops = (comm->ranks - 1) * (kind == ALL_REDUCE ? 2 : 1);
    for (bool sends : {false, true}) {
      lanes.push_back(lane(channel, sends ? next : previous, sends, 0, share, chunk, hops * 4 * ceil_div(share, chunk)));
      lanes.back().hops = hops;
      lanes.back().slice = 2;
      lanes.back().chunk = 4;
    }
    lanes.back().lead = 4;
    return lanes;
  }
};

} // namespace

API int nccl_cuLaunchKernelEx(const CUlaunchConfig *config, void *, void **, void **extra) {
  NEEDS_CONTEXT(Call::Nccl);
  if (fails_at("cuLaunchKernelEx")) return CUDA_ERROR_LAUNCH_FAILED;
  Handle started = 0;
  for (auto attribute = config->attrs; attribute < config->attrs + config->numAttrs; attribute++)
    if (attribute->id == CU_LAUNCH_ATTRIBUTE_LAUNCH_COMPLETION_EVENT)
      started = Handle(attribute->value.launchCompletionEvent.event);
  note("launch %zx %u,1,1 nccl", Handle(config->hStream), config->gridDimX);
  return enqueue(Handle(config->hStream), Kernel(static_cast<KernelArguments *>(extra[1])), started);
}
