/* Preloaded to imitate a file system. ELASTIC_FS_FAULT selects the fault. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(const char *fault, int error) {
    const char *chosen = getenv("ELASTIC_FS_FAULT");
    if (!chosen || strcmp(chosen, fault) != 0) return 0;
    errno = error;
    return 1;
}

int linkat(int from_dir, const char *from, int to_dir, const char *to, int flags) {
    if (fails("no-links", EPERM)) return -1;
    int result = syscall(SYS_linkat, from_dir, from, to_dir, to, flags);
    return fails("retransmitted-link", EEXIST) ? -1 : result;
}

int flock(int fd, int operation) {
    return fails("no-locks", ENOSYS) ? -1 : syscall(SYS_flock, fd, operation);
}
