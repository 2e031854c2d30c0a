// Let one real GPU pose as several. This library is preloaded below torch's build for CUDA 13.
//
// It replaces those functions of CUDA that take or return the number of a device. Each posed GPU
// has a number and a UUID of its own, and all its work runs on the real GPU.
//
// NCCL has CUDA's runtime linked in, and so sees only the real GPU. It refuses two ranks on one GPU
// of one host. So each posed GPU is a host of its own to NCCL, which then connects them by sockets.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

// These values come from CUDA's driver_types.h, which a machine need not have.
enum {
  SUCCESS = 0,
  ERROR_INVALID_DEVICE = 101,
  MEMCPY_DEVICE_TO_DEVICE = 3,
  MEMORY_TYPE_DEVICE = 2,
};

struct DeviceProperties {
  char name[256];
  unsigned char uuid[16];
};

struct PointerAttributes {
  int type;
  int device;
};

enum { REAL_DEVICE = 0, MAX_DEVICES = 16 };

static int device_count;
// The host's number of each device, whatever CUDA_VISIBLE_DEVICES is.
static int physical_devices[MAX_DEVICES];
static bool has_context[MAX_DEVICES];
static __thread int current_device;

typedef void* (*Dlsym)(void* library, const char* name);

// Return the C library's `dlsym`, which this library hides.
static Dlsym find_real_dlsym(void) {
  Dlsym found = dlvsym(RTLD_NEXT, "dlsym", "GLIBC_2.34");
  if (found == NULL) {
    found = dlvsym(RTLD_NEXT, "dlsym", "GLIBC_2.2.5");
  }
  return found;
}

// Return a function that this library hides. A library that is preloaded later comes first, so that
// the posing can be tested above the emulated driver.
static void* find_real_function(const char* library, const char* name) {
  Dlsym real_dlsym = find_real_dlsym();
  void* function = real_dlsym(RTLD_NEXT, name);
  if (function == NULL) {
    function = real_dlsym(dlopen(library, RTLD_LAZY), name);
  }
  return function;
}

// Evaluate to the real function that has the name and the type of `name`, and look for it once.
#define REAL(library, name)                          \
  ({                                                 \
    static typeof(name)* function;                   \
    if (function == NULL) {                          \
      function = find_real_function(library, #name); \
    }                                                \
    function;                                        \
  })
#define RUNTIME(name) REAL("libcudart.so.13", name)
#define DRIVER(name) REAL("libcuda.so.1", name)

// These are used before their definition, or have none here.
int cudaGetDeviceCount(int* count);
int cudaMemcpyAsync(void* target, const void* source, size_t size, int kind, void* stream);
int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active);
int cuDevicePrimaryCtxRetain(void** context, int device);

// Select the visible devices. As in CUDA, the mask ends before its first invalid entry.
static void read_mask(const char* mask) {
  int installed_count = atoi(getenv("PYTHON_POSED_GPUS"));
  const char* entry = mask;
  while (device_count < installed_count) {
    if (mask == NULL) {
      physical_devices[device_count] = device_count;
    } else {
      char* end;
      long number = strtol(entry, &end, 10);
      if (end == entry || number < 0 || number >= installed_count) {
        return;
      }
      physical_devices[device_count] = number;
      entry = *end == ',' ? end + 1 : end;
    }
    device_count += 1;
  }
}

// Name this process's host for NCCL. Processes that see only one and the same GPU get the same
// name, so that NCCL refuses them. NCCL reads the name once, so any other process is a host.
static void name_host(void) {
  const char* given_name = getenv("NCCL_HOSTID");
  const char* prefix = given_name == NULL ? "posed" : given_name;
  char name[256];
  if (device_count == 1) {
    snprintf(name, sizeof name, "%s-gpu-%d", prefix, physical_devices[0]);
  } else {
    snprintf(name, sizeof name, "%s-process-%d", prefix, getpid());
  }
  setenv("NCCL_HOSTID", name, true);
}

// Start CUDA while the mask names the real GPU. The driver reads the mask only then.
static void start_cuda(void) {
  const char* mask = getenv("CUDA_VISIBLE_DEVICES");
  char* saved_mask = mask == NULL ? NULL : strdup(mask);
  read_mask(saved_mask);
  name_host();

  const char* real_mask = device_count > 0 ? getenv("PYTHON_POSING_GPU") : "";
  setenv("CUDA_VISIBLE_DEVICES", real_mask, true);
  int real_count;
  RUNTIME(cudaGetDeviceCount)(&real_count);

  if (saved_mask == NULL) {
    unsetenv("CUDA_VISIBLE_DEVICES");
  } else {
    setenv("CUDA_VISIBLE_DEVICES", saved_mask, true);
  }
  free(saved_mask);
}

static void start_cuda_once(void) {
  static pthread_once_t once = PTHREAD_ONCE_INIT;
  pthread_once(&once, start_cuda);
}

static bool is_visible(int device) {
  start_cuda_once();
  return 0 <= device && device < device_count;
}

int cudaGetDeviceCount(int* count) {
  start_cuda_once();
  int error = RUNTIME(cudaGetDeviceCount)(count);
  if (error == SUCCESS) {
    *count = device_count;
  }
  return error;
}

int cudaGetDevice(int* device) {
  start_cuda_once();
  int error = RUNTIME(cudaGetDevice)(device);
  if (error == SUCCESS) {
    *device = current_device;
  }
  return error;
}

int cudaSetDevice(int device) {
  if (!is_visible(device)) {
    // Let CUDA refuse a device, so that it also keeps the error for `cudaGetLastError`.
    return RUNTIME(cudaSetDevice)(MAX_DEVICES);
  }
  current_device = device;
  has_context[device] = true;
  return RUNTIME(cudaSetDevice)(REAL_DEVICE);
}

int cudaMalloc(void** address, size_t size) {
  has_context[current_device] = true;
  return RUNTIME(cudaMalloc)(address, size);
}

int cudaGetDeviceProperties(struct DeviceProperties* properties, int device) {
  if (!is_visible(device)) {
    return ERROR_INVALID_DEVICE;
  }
  int error = RUNTIME(cudaGetDeviceProperties)(properties, REAL_DEVICE);
  properties->uuid[15] = physical_devices[device];
  return error;
}

int cudaDeviceGetAttribute(int* value, int attribute, int device) {
  if (!is_visible(device)) {
    return ERROR_INVALID_DEVICE;
  }
  return RUNTIME(cudaDeviceGetAttribute)(value, attribute, REAL_DEVICE);
}

int cudaDeviceGetPCIBusId(char* text, int length, int device) {
  if (!is_visible(device)) {
    return ERROR_INVALID_DEVICE;
  }
  return RUNTIME(cudaDeviceGetPCIBusId)(text, length, REAL_DEVICE);
}

int cudaDeviceCanAccessPeer(int* can_access, int device, int peer) {
  *can_access = false;
  return SUCCESS;
}

int cudaMemcpyPeerAsync(
    void* target, int target_device, const void* source, int source_device, size_t size,
    void* stream) {
  return RUNTIME(cudaMemcpyAsync)(target, source, size, MEMCPY_DEVICE_TO_DEVICE, stream);
}

// Take any GPU memory for that of the current device, since no allocation is recorded.
int cudaPointerGetAttributes(struct PointerAttributes* attributes, const void* address) {
  int error = RUNTIME(cudaPointerGetAttributes)(attributes, address);
  if (error == SUCCESS && attributes->type == MEMORY_TYPE_DEVICE) {
    attributes->device = current_device;
  }
  return error;
}

static int get_context_state(int device, unsigned* flags, int* is_active) {
  int error = DRIVER(cuDevicePrimaryCtxGetState)(REAL_DEVICE, flags, is_active);
  if (error == SUCCESS && device_count > 1 && !has_context[device]) {
    *is_active = false;
  }
  return error;
}

static int retain_context(void** context, int device) {
  return DRIVER(cuDevicePrimaryCtxRetain)(context, REAL_DEVICE);
}

// Return what torch gets in place of the driver's function `name`, or else NULL.
// This is not inlined, since its local variable would keep `dlsym` from ending with a jump.
__attribute__((noinline)) static void* find_replacement(const char* name, const void* caller) {
  void* replacement;
  if (strcmp(name, "cuDevicePrimaryCtxGetState") == 0) {
    replacement = get_context_state;
  } else if (strcmp(name, "cuDevicePrimaryCtxRetain") == 0) {
    replacement = retain_context;
  } else {
    return NULL;
  }
  Dl_info library;
  bool is_torch = dladdr(caller, &library) && strstr(library.dli_fname, "/torch/lib/") != NULL;
  return is_torch ? replacement : NULL;
}

// torch finds the driver's functions by `dlsym`, so preloading alone does not reach those calls.
void* dlsym(void* library, const char* name) {
  void* replacement = find_replacement(name, __builtin_return_address(0));
  if (replacement != NULL) {
    return replacement;
  }
  // With -O2 this call is a jump. RTLD_NEXT needs that, since it depends on the caller's address.
  return find_real_dlsym()(library, name);
}
