// NCCL links CUDA's runtime statically, but keeps its symbol table. Each of those functions gets
// a jump to its replacement. Only this process's memory changes.

#include <dlfcn.h>
#include <elf.h>
#include <fcntl.h>
#include <link.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstdio>
#include <cstring>

#include "layout.h"
#include "real.h"

#ifndef __x86_64__
#error "the jumps are x86-64 code"
#endif

API int ncclGetVersion(int *);

// Calls `visit` with the name, address and type of each symbol of NCCL.
static void for_each_symbol(const std::function<void(const char *, char *, int)> &visit) {
  Dl_info library;
  dladdr(reinterpret_cast<void *>(ncclGetVersion), &library);
  int file = open(library.dli_fname, O_RDONLY | O_CLOEXEC);
  size_t bytes = lseek(file, 0, SEEK_END);
  auto image = static_cast<char *>(mmap(nullptr, bytes, PROT_READ, MAP_PRIVATE, file, 0));
  close(file);
  auto header = reinterpret_cast<Elf64_Ehdr *>(image);
  auto sections = reinterpret_cast<Elf64_Shdr *>(image + header->e_shoff);
  for (auto table = sections; table < sections + header->e_shnum; table++) {
    if (table->sh_type != SHT_SYMTAB) continue;
    auto symbols = reinterpret_cast<Elf64_Sym *>(image + table->sh_offset);
    for (auto symbol = symbols; symbol < symbols + table->sh_size / sizeof *symbols; symbol++)
      visit(image + sections[table->sh_link].sh_offset + symbol->st_name,
            static_cast<char *>(library.dli_fbase) + symbol->st_value, ELF64_ST_TYPE(symbol->st_info));
  }
  munmap(image, bytes);
}

void *nccl_symbol(const char *wanted) {
  void *found = nullptr;
  for_each_symbol([&](const char *name, char *address, int) { found = strcmp(name, wanted) ? found : address; });
  if (!found) die(wanted, "is not in NCCL's symbol table");
  return found;
}

void *replacement(const char *name) {
  Dl_info own;
  dladdr(reinterpret_cast<void *>(nccl_symbol), &own);
  static void *self = dlopen(own.dli_fname, RTLD_LAZY | RTLD_NOLOAD);
  void *special = dlsym(self, ("nccl_" + std::string(name)).c_str());
  return special ? special : dlsym(self, name);
}

// The bounds of NCCL's functions.
static const char *first, *last;

bool is_in_nccl(const void *code) { return first <= code && code <= last; }

static void missing(const char *name) { die(name, "is not implemented for NCCL"); }

static void patch(char *address, const void *bytes, size_t count) {
  char *page = address - uintptr_t(address) % 4096;
  mprotect(page, address + count - page, PROT_READ | PROT_WRITE);
  memcpy(address, bytes, count);
  mprotect(page, address + count - page, PROT_READ | PROT_EXEC);
}

// A program that opens NCCL itself bypasses preloaded functions, so NCCL's own export has to change.
void *replace_export(const char *name, void *function) {
  Dl_info library;
  link_map *map;
  dladdr1(reinterpret_cast<void *>(ncclGetVersion), &library, reinterpret_cast<void **>(&map), RTLD_DL_LINKMAP);
  Elf64_Sym *symbol = nullptr;
  const char *names = nullptr;
  for (Elf64_Dyn *entry = map->l_ld; entry->d_tag; entry++) {
    if (entry->d_tag == DT_SYMTAB) symbol = reinterpret_cast<Elf64_Sym *>(entry->d_un.d_ptr);
    if (entry->d_tag == DT_STRTAB) names = reinterpret_cast<const char *>(entry->d_un.d_ptr);
  }
  while (strcmp(names + symbol->st_name, name)) symbol++;
  void *original = reinterpret_cast<void *>(map->l_addr + symbol->st_value);
  uintptr_t value = reinterpret_cast<uintptr_t>(function) - map->l_addr;
  patch(reinterpret_cast<char *>(&symbol->st_value), &value, sizeof value);
  return original;
}

__attribute__((constructor)) static void redirect() {
  int version = 0;
  if (ncclGetVersion(&version) || version != NCCL_VERSION) {
    fprintf(stderr, "null CUDA runtime: found NCCL %d, but real-nccl/layout.h describes the internals of %d\n", version,
            NCCL_VERSION);
    _exit(1);
  }
  for_each_symbol([&](const char *name, char *address, int type) {
    if (type != STT_FUNC) return;
    if (!first || address < first) first = address;
    if (address > last) last = address;
    if (strncmp(name, "cuda", 4) || !isupper(name[4])) return;
    void *target = replacement(name);
    std::string code;
    auto append = [&](const char *opcode, const void *value) {
      code.append(opcode).append(reinterpret_cast<char *>(&value), sizeof value);
    };
    if (!target) append("\x48\xbf", strdup(name));                             // mov rdi, name
    append("\x49\xbb", target ? target : reinterpret_cast<void *>(missing));  // mov r11, target
    code += "\x41\xff\xe3";                                                   // jmp r11
    patch(address, code.data(), code.size());
  });
}
