/* Preloaded to imitate a file system. ELASTIC_FS_FAULT selects the fault. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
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

/* Reads of the training tokens hang, or fail, while a file of the fault's name exists. */
ssize_t pread64(int fd, void *into, size_t length, off64_t at) {
    const char *switches = getenv("ELASTIC_FS_SWITCHES");
    char link[32], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (switches && readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/train.tok")) {
        snprintf(path, sizeof path, "%s/reads-hang", switches);
        while (access(path, F_OK) == 0) usleep(20000);
        snprintf(path, sizeof path, "%s/reads-are-denied", switches);
        if (access(path, F_OK) == 0) return errno = EACCES, -1;
    }
    return syscall(SYS_pread64, fd, into, length, at);
}

int symlink(const char *target, const char *link) {
    return fails("no-symlinks", EIO) ? -1 : syscall(SYS_symlinkat, target, AT_FDCWD, link);
}

int flock(int fd, int operation) {
    return fails("no-locks", ENOSYS) ? -1 : syscall(SYS_flock, fd, operation);
}
