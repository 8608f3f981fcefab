// Linked into the test programs. Each test has a process of its own, in which libtorch's destructors
// would take 0.2 s to unregister its operators.

#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static void skip_destructors(int status, void *argument) {
    (void)argument;
    fflush(NULL);
    _exit(status);
}

// Handlers run in reverse order, and the libraries have registered theirs by now.
__attribute__((constructor)) static void install(void) { on_exit(skip_destructors, NULL); }
