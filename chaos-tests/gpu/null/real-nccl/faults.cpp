// Faults, which files in NULL_CUDA_DIR ask for. ../run.sh describes the files.

#include <signal.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <map>
#include <mutex>

#include "real.h"

namespace {

constexpr int STALL_SECONDS = 5;

// Never destroyed, because NCCL's threads run while the process exits.
struct State {
  std::mutex mutex;
  // The armed fault, which is due after `calls_left` more calls.
  char call[64], action[8];
  int calls_left = 0;
  // By the name of a slow link's file.
  std::map<std::string, double> busy_until;
} &state = *new State;

bool waits_for_gpu(const char *call) {
  const char *calls = getenv("REAL_NCCL_WAITING_CALLS");
  std::string list = calls ? calls : "cudaFreeHost cudaHostUnregister cuMemUnmap";
  return (list + " ").find(call + std::string(" ")) != list.npos;
}

} // namespace

std::string due_fault(const char *call) {
  std::lock_guard lock(state.mutex);
  std::string path = path_of("fault." + std::to_string(physical_gpu(current_gpu)));
  if (FILE *file = fopen(path.c_str(), "re")) {
    State asked;
    bool is_whole = fscanf(file, "%63s %d %7s", asked.call, &asked.calls_left, asked.action) == 3;
    bool repeats = is_whole && !strcmp(asked.action, "break");
    fclose(file);
    if (is_whole && !(repeats && state.calls_left)) {
      strcpy(state.call, asked.call);
      strcpy(state.action, asked.action);
      state.calls_left = asked.calls_left;
      if (!repeats) unlink(path.c_str());
    }
  } else if (!strcmp(state.action, "break")) {
    state.calls_left = 0;
  }
  return state.calls_left && !strcmp(call, state.call) && !--state.calls_left ? state.action : "";
}

Link link_to(int gpu) {
  int own = physical_gpu(current_gpu);
  std::string pair = std::to_string(std::min(own, gpu)) + "-" + std::to_string(std::max(own, gpu));
  Link link;
  const char *no_p2p = getenv("NCCL_P2P_DISABLE");
  link.is_mute = !access(path_of("mute.p2p").c_str(), F_OK) && !(no_p2p && !strcmp(no_p2p, "1"));
  for (const std::string &name : {std::to_string(own), std::to_string(gpu), pair}) {
    link.is_mute |= !access(path_of("mute." + name).c_str(), F_OK);
    FILE *file = fopen(path_of("slow." + name).c_str(), "re");
    if (!file) continue;
    double rate = 0;
    if (fscanf(file, "%lf", &rate) == 1 && rate > 0 && (!link.bytes_per_second || rate < link.bytes_per_second)) {
      std::lock_guard lock(state.mutex);
      link.bytes_per_second = rate;
      link.busy_until = &state.busy_until[name];
    }
    fclose(file);
  }
  return link;
}

bool perform(const std::string &action, const char *call) {
  if (!action.empty()) report("fault %s at %s", action.c_str(), call);
  if (action == "kill") kill(getpid(), SIGKILL);
  // Unlike `kill`, `raise` stops this thread before it can go on with the call.
  if (action == "stop") raise(SIGSTOP);
  if (action == "stall") sleep(STALL_SECONDS);
  return action == "fail" || action == "break";
}

bool fails_at(const char *call) {
  bool fails = perform(due_fault(call), call);
  if (waits_for_gpu(call)) wait_for_gpu(Call::Nccl);
  return fails;
}
