// A network plugin for NCCL 2.28: its own TCP transport under another name.
// SOCKET_TRANSPORT is the offset of the private `ncclNetSocket` in the library.

#define _GNU_SOURCE
#include <dlfcn.h>

// ncclNet_v11_t.
struct Network {
  const char *name;
  void *functions[21];
} ncclNetPlugin_v11;

__attribute__((constructor)) static void borrow_transport(void) {
  Dl_info nccl;
  dladdr(dlsym(RTLD_DEFAULT, "ncclGetVersion"), &nccl);
  ncclNetPlugin_v11 = *(struct Network *)((char *)nccl.dli_fbase + SOCKET_TRANSPORT);
  ncclNetPlugin_v11.name = "TestPlugin";
}
