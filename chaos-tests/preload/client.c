// The test double of `python`: see run.sh, which defines PYTHON and SOCKET.
//
// It sends its descriptors to server.py, which reads everything else from /proc. The answers are the
// fork's process ID and its wait status. A server that hangs up instead asks for the real interpreter.

#define _GNU_SOURCE
#include <dirent.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

// The most that one message can carry.
enum { MAX_FDS = 253 };

// The ID is 0 once the fork has ended.
struct answer {
    int pid, status;
};

static int fds[MAX_FDS], fd_count;
static pid_t interpreter;

static int list_descriptors(void) {
    DIR *all = opendir("/proc/self/fd");
    if (!all) return 0;
    for (struct dirent *entry; fd_count < MAX_FDS && (entry = readdir(all));)
        if (entry->d_name[0] != '.' && atoi(entry->d_name) != dirfd(all))
            fds[fd_count++] = atoi(entry->d_name);
    closedir(all);
    // The list is sorted, so this checks that the standard streams are open.
    return fd_count < MAX_FDS && fds[2] == 2;
}

static int send_descriptors(int server) {
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof fds)] = {0};
    size_t size = fd_count * sizeof *fds;
    struct iovec numbers = {fds, size};
    struct msghdr message = {.msg_iov = &numbers, .msg_iovlen = 1,
                             .msg_control = control, .msg_controllen = CMSG_SPACE(size)};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    *header = (struct cmsghdr){
        .cmsg_len = CMSG_LEN(size), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS};
    memcpy(CMSG_DATA(header), fds, size);
    return sendmsg(server, &message, MSG_NOSIGNAL) > 0;
}

static struct answer receive(int server) {
    struct answer answer;
    return read(server, &answer, sizeof answer) > 0 ? answer : (struct answer){0, SIGKILL};
}

// Returns the connection, or -1 if there is no fork.
static int request_fork(void) {
    const char *cold = getenv("ELASTIC_TEST_COLD");
    if ((cold && *cold) || !list_descriptors()) return -1;
    struct sockaddr_un address = {AF_UNIX, SOCKET};
    int server = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    if (connect(server, (struct sockaddr *)&address, sizeof address) < 0) return -1;
    if (send_descriptors(server)) interpreter = receive(server).pid;
    return interpreter > 0 ? server : -1;
}

static void forward(int number) { kill(interpreter, number); }

int main(int count, char **words) {
    int server = request_fork();
    if (server < 0) {
        execv(words[0] = PYTHON, words);
        return perror(PYTHON), 127;
    }
    for (int number = 1; number < NSIG; number++) signal(number, forward);
    sigset_t none;
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    // A pipe must close when the interpreter closes it.
    for (int i = 0; i < fd_count; i++) close(fds[i]);
    // Lets the interpreter start. A message might still raise the signal that it arms next.
    kill(interpreter, SIGCONT);

    int status = receive(server).status;
    if (WIFEXITED(status)) return WEXITSTATUS(status);
    prctl(PR_SET_DUMPABLE, 0);
    signal(WTERMSIG(status), SIG_DFL);
    return raise(WTERMSIG(status));
}
