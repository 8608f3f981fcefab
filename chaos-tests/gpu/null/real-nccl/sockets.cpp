// NCCL's calls into libc. Other callers of these functions are not affected.
//
// NCCL's threads spin while they wait for a peer or a kernel, which takes a CPU for each. Here they
// sleep when their polls find nothing. Network cards seem to be a cloud's, and a send can be cut short.

#include <dlfcn.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <string_view>

#include "real.h"

namespace {

// A thread may serve many sockets in turn, and must not sleep for each.
constexpr int POLLS_PER_SLEEP = 32;

thread_local int empty_polls;

ssize_t polled(bool by_nccl, ssize_t result) {
  if (!by_nccl) return result;
  if (result >= 0) {
    empty_polls = 0;
    end_back_off();
  } else if (errno == EAGAIN && ++empty_polls >= POLLS_PER_SLEEP) {
    empty_polls = 0;
    back_off();
    errno = EAGAIN;
  }
  return result;
}

// A file with the PCI vendor of the network card, from which NCCL chooses its socket threads.
std::string vendor_file() {
  const char *setting = getenv("REAL_NCCL_CLOUD");
  std::string_view cloud = setting ? setting : "aws";
  const char *vendor = cloud == "aws" ? "0x1d0f" : cloud == "gcp" ? "0x1ae0" : cloud == "none" ? "0x0000" : nullptr;
  if (!vendor) die(setting, "is not a known cloud");
  int file = memfd_create("vendor", MFD_CLOEXEC);
  if (write(file, vendor, strlen(vendor)) < 0) die("the network card", "has no memfd");
  return "/proc/self/fd/" + std::to_string(file);
}

} // namespace

#define LIBC(name) static const auto libc = reinterpret_cast<decltype(&name)>(dlsym(RTLD_NEXT, #name))

char *realpath(const char *path, char *resolved) noexcept {
  LIBC(realpath);
  std::string_view name = path && CALLED_BY_NCCL ? path : "";
  if (!name.starts_with("/sys/class/net/") || !name.ends_with("/device/vendor")) return libc(path, resolved);
  static const std::string &file = *new std::string(vendor_file());
  return resolved ? strcpy(resolved, file.c_str()) : strdup(file.c_str());
}
int sched_yield() noexcept {
  LIBC(sched_yield);
  return CALLED_BY_NCCL ? back_off(), 0 : libc();
}
int usleep(useconds_t time) {
  LIBC(usleep);
  return CALLED_BY_NCCL && time == 1 ? back_off(), 0 : libc(time);
}
int accept(int socket, sockaddr *address, socklen_t *length) {
  LIBC(accept);
  return polled(CALLED_BY_NCCL, libc(socket, address, length));
}
ssize_t recv(int socket, void *to, size_t bytes, int flags) {
  LIBC(recv);
  return polled(CALLED_BY_NCCL, libc(socket, to, bytes, flags));
}
ssize_t recvmsg(int socket, msghdr *message, int flags) {
  LIBC(recvmsg);
  return polled(CALLED_BY_NCCL, libc(socket, message, flags));
}
ssize_t send(int socket, const void *from, size_t bytes, int flags) {
  LIBC(send);
  bool by_nccl = CALLED_BY_NCCL;
  std::string action = by_nccl && bytes > 1 && is_nccl_buffer(from) ? due_fault("send") : "";
  if (action.empty()) return polled(by_nccl, libc(socket, from, bytes, flags));
  ssize_t sent = libc(socket, from, bytes / 2, flags);
  int error = errno;
  if (perform(action, "send")) return errno = ECONNRESET, -1;
  return errno = error, sent;
}
