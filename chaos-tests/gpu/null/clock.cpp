// Time, and the pauses of threads that would spin.

#include <algorithm>
#include <chrono>
#include <thread>

#include "null.h"

namespace {

// In seconds. A thread that takes longer than GAP between two polls has done something else.
constexpr double SHORTEST = 20e-6, LONGEST = 5e-3, GAP = 1e-3;

thread_local double idle_since, last_poll;

} // namespace

double now() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

void back_off() {
  double time = now();
  if (time - last_poll > GAP) idle_since = time;
  std::this_thread::sleep_for(std::chrono::duration<double>(std::clamp((time - idle_since) / 16, SHORTEST, LONGEST)));
  last_poll = now();
}

void end_back_off() { last_poll = 0; }
