// A test double of NVML, and of the CUDA driver's functions that name GPUs.
#include <stdio.h>
#include <stdlib.h>

typedef unsigned long long u64;
typedef struct { int xid, ecc, action, status; } Gpu;
typedef struct { u64 types[3]; } Set;
typedef struct { Gpu *device; u64 type, data; unsigned instances[2]; } Event;
typedef struct { unsigned id, scope; long long time, latency; int type, status; u64 value; } Field;
static Gpu gpus[3];

int double_set(int gpu, int xid, int ecc, int action, int status) {
  return gpus[gpu] = (Gpu){xid, ecc, action, status}, 0;
}
int cuInit(unsigned flags) { return 0; }
int cuDeviceGet(int *gpu, int ordinal) { return *gpu = ordinal, 0; }
int cuDeviceGetPCIBusId(char *id, int size, int gpu) { return snprintf(id, size, "0000:%02d:00.0", gpu), 0; }
int nvmlInit_v2(void) { return 0; }
int nvmlDeviceGetHandleByPciBusId_v2(const char *id, Gpu **gpu) { return *gpu = &gpus[id[6] - '0'], 0; }
int nvmlEventSetCreate(Set **set) { return *set = calloc(1, sizeof(Set)), 0; }
int nvmlEventSetFree(Set *set) { return free(set), 0; }
int nvmlDeviceRegisterEvents(Gpu *gpu, u64 types, Set *set) { return set->types[gpu - gpus] = types, 0; }
int nvmlEventSetWait_v2(Set *set, Event *event, unsigned timeout) {
  for (Gpu *gpu = gpus; gpu < gpus + 3; gpu++)
    if (gpu->xid && set->types[gpu - gpus] & 8) return *event = (Event){gpu, 8, gpu->xid}, gpu->xid = 0;
  return 10;
}
int nvmlDeviceGetTotalEccErrors(Gpu *gpu, int type, int counter, u64 *count) {
  return *count = type == 1 && counter == 0 ? gpu->ecc : 0, gpu->status;
}
int nvmlDeviceGetFieldValues(Gpu *gpu, int count, Field *field) {
  field->type = 1; // unsigned int
  return field->value = gpu->action, field->status = field->id == 230 ? gpu->status : 3, 0;
}
