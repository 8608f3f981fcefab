// Preloaded into the worker PROGRAM, this replaces the engine's AVX2 and AVX-512 kernel tables with
// one chosen table. The engine picks a table by CPUID alone, and a released program cannot be
// given a switch. driver.py defines the tables' addresses and size from the program's symbols.

#define _GNU_SOURCE
#include <link.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

// The first object is the program.
static int replace_tables(struct dl_phdr_info *program, size_t size, void *unused) {
  const size_t page = sysconf(_SC_PAGESIZE), tables[] = {AVX2, AVX512};
  for (int i = 0; i < 2; ++i) {
    const size_t table = program->dlpi_addr + tables[i], start = table / page * page;
    if (mprotect((void *)start, table + SIZE - start, PROT_READ | PROT_WRITE) != 0) {
      perror("pin_kernels.c: mprotect");
      abort();
    }
    memmove((void *)table, (void *)(program->dlpi_addr + CHOSEN), SIZE);
  }
  return 1;
}

__attribute__((constructor)) static void pin(void) {
  char path[4096] = {0};
  if (readlink("/proc/self/exe", path, sizeof path - 1) > 0 &&
      strcmp(basename(path), PROGRAM) == 0)
    dl_iterate_phdr(replace_tables, NULL);
}
