// A probe that is preloaded into elastic-worker. For each embedding lookup, it appends a
// line to the file PROBE_LOG: the table's width, 1 if autograd is on and else 0, the length of a
// sequence, and all token ids. It declares libtorch's types itself, whose headers compile slowly.

#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

// Programs without libtorch load the probe too, so it links against none of it.
#define FIND(type, name) reinterpret_cast<type>(dlsym(RTLD_NEXT, name))
#define EMBEDDING "_ZN2at4_ops9embedding4callERKNS_6TensorES4_N3c106SymIntEbb"

// The destructor makes it a value that is returned through a pointer, like at::Tensor.
struct Tensor {
  void *impl;
  ~Tensor() {}
};

static int64_t last_size(const Tensor &tensor) {
  int64_t dimensions, *sizes;
  FIND(int (*)(const Tensor *, int64_t *), "aoti_torch_get_dim")(&tensor, &dimensions);
  FIND(int (*)(const Tensor *, int64_t **), "aoti_torch_get_sizes")(&tensor, &sizes);
  return sizes[dimensions - 1];
}

static void record(const Tensor &table, const Tensor &ids) {
  int64_t count, *values;
  FIND(int (*)(const Tensor *, int64_t *), "aoti_torch_get_numel")(&ids, &count);
  FIND(int (*)(const Tensor *, int64_t **), "aoti_torch_get_data_ptr")(&ids, &values);
  const bool trains = FIND(bool (*)(), "aoti_torch_grad_mode_is_enabled")();

  char *line;
  size_t length;
  FILE *text = open_memstream(&line, &length);
  fprintf(text, "%ld %d %ld", last_size(table), trains, last_size(ids));
  for (int64_t i = 0; i < count; ++i) fprintf(text, " %ld", values[i]);
  fputc('\n', text);
  fclose(text);
  // One write, so that the lines of several workers do not mix.
  const int log = open(getenv("PROBE_LOG"), O_WRONLY | O_APPEND | O_CREAT, 0644);
  if (write(log, line, length) != ssize_t(length)) abort();
  close(log);
  free(line);
}

// at::_ops::embedding::call. Its c10::SymInt is passed through a pointer.
Tensor embedding(const Tensor &, const Tensor &, void *, bool, bool) asm(EMBEDDING);

Tensor embedding(const Tensor &table, const Tensor &ids, void *padding, bool scales, bool sparse) {
  record(table, ids);
  return FIND(decltype(&embedding), EMBEDDING)(table, ids, padding, scales, sparse);
}
