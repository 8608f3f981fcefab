// Lists the files that NCCL creates in /dev/shm. A process that is killed leaves them behind, 33 MB for
// each communicator, so the test removes them.

#include <dlfcn.h>

#include <cstdlib>

#include "real.h"

int mkstemp(char *path) {
  static const auto libc = reinterpret_cast<int (*)(char *)>(dlsym(RTLD_NEXT, "mkstemp"));
  int file = libc(path);
  if (file >= 0 && CALLED_BY_NCCL) report("shared file %s", path);
  return file;
}
