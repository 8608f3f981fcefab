// measure COMMAND...: runs one test, and appends `NAME<tab>CPU seconds<tab>wall seconds` to the
// file $ELASTIC_TEST_COSTS.
//
// time(1) misses the workers of a killed agent. This program adopts orphans, so that it counts every
// process of the test, and kills those that outlive it. The name is $ELASTIC_TEST_NAME, or else
// taken from nextest's arguments, `BINARY --exact NAME`.

#define _GNU_SOURCE
#include <dirent.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void kill_children(void) {
    DIR *all = opendir("/proc");
    for (struct dirent *entry; all && (entry = readdir(all));) {
        siginfo_t ignored;
        pid_t pid = atoi(entry->d_name);
        // This succeeds only for a child.
        if (pid > 0 && waitid(P_PID, pid, &ignored, WEXITED | WNOHANG | WNOWAIT) == 0)
            kill(pid, SIGKILL);
    }
    if (all) closedir(all);
}

// Reaps children until the test has exited, and returns its status. Any signal but SIGCHLD kills it.
static int wait_for(pid_t test, const sigset_t *signals) {
    for (int status;;) {
        int signal = sigwaitinfo(signals, NULL);
        if (signal > 0 && signal != SIGCHLD) kill(test, SIGKILL);
        for (pid_t exited; (exited = waitpid(-1, &status, WNOHANG)) > 0;)
            if (exited == test) return status;
    }
}

static void record(double wall) {
    const char *name = getenv("ELASTIC_TEST_NAME"), *path = getenv("ELASTIC_TEST_COSTS");
    FILE *costs = name && path ? fopen(path, "a") : NULL;
    if (!costs) return;
    struct rusage used;
    getrusage(RUSAGE_CHILDREN, &used);
    double cpu = used.ru_utime.tv_sec + used.ru_stime.tv_sec +
                 (used.ru_utime.tv_usec + used.ru_stime.tv_usec) / 1e6;
    fprintf(costs, "%s\t%.2f\t%.2f\n", name, cpu, wall);
    fclose(costs);
}

int main(int count, char **words) {
    if (count < 2) return fputs("usage: measure COMMAND...\n", stderr), 2;
    char *name, *package = getenv("CARGO_PKG_NAME");
    if (package && count > 3 && !strcmp(words[2], "--exact") &&
        asprintf(&name, "%s::%s", package, words[3]) > 0)
        setenv("ELASTIC_TEST_NAME", name, 0);

    sigset_t signals, before;
    sigemptyset(&signals);
    const int handled[] = {SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM};
    for (size_t i = 0; i < sizeof handled / sizeof *handled; i++) sigaddset(&signals, handled[i]);
    sigprocmask(SIG_BLOCK, &signals, &before);
    prctl(PR_SET_CHILD_SUBREAPER, 1);

    double began = now();
    pid_t test = fork();
    if (test < 0) return perror("measure: fork"), 2;
    if (test == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        sigprocmask(SIG_SETMASK, &before, NULL);
        execvp(words[1], words + 1);
        return perror(words[1]), 127;
    }
    int status = wait_for(test, &signals);
    // The children of each killed process become children of this one.
    for (pid_t exited; (exited = waitpid(-1, NULL, WNOHANG)) >= 0;)
        if (exited == 0) kill_children(), usleep(2000);
    record(now() - began);
    if (WIFEXITED(status)) return WEXITSTATUS(status);
    fprintf(stderr, "measure: the test ended by a signal: %s\n", strsignal(WTERMSIG(status)));
    return 128 + WTERMSIG(status);
}
