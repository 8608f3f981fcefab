// Logs when each of NCCL's aborts begins and returns. One in a group runs at the end of that group.

#include <vector>

#include "real.h"

namespace {

int (*real_abort)(void *), (*real_group_start)(), (*real_group_end)();

thread_local int group_depth;
thread_local std::vector<Handle> running;

int finish(int status) {
  if (group_depth) return status;
  for (Handle number : running) report("abort returns %zu", number);
  running.clear();
  return status;
}

int abort_comm(void *comm) {
  report("abort begins %zu", running.emplace_back(fresh()));
  return finish(real_abort(comm));
}

int group_start() { return group_depth++, real_group_start(); }

int group_end() {
  if (group_depth) group_depth--;
  return finish(real_group_end());
}

template <typename Function> Function *replace(const char *name, Function *function) {
  return reinterpret_cast<Function *>(replace_export(name, reinterpret_cast<void *>(function)));
}

__attribute__((constructor)) void log_aborts() {
  real_abort = replace("ncclCommAbort", abort_comm);
  real_group_start = replace("ncclGroupStart", group_start);
  real_group_end = replace("ncclGroupEnd", group_end);
}

} // namespace
