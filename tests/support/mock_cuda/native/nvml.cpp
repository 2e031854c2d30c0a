// A mock of NVML, through which NCCL, torch and vLLM find the GPUs without initializing CUDA.
//
// NVML ignores the mask of visible devices. A device's handle is its number plus one.
#include <cstdio>

#include "hardware.h"

// These are values of `nvmlReturn_t`.
constexpr int SUCCESS = 0;
constexpr int NOT_SUPPORTED = 3;
constexpr int NOT_FOUND = 6;

struct MemoryInfo {
  size_t total;
  size_t free;
  size_t used;
};

extern "C" {

int nvmlInit() {
  return SUCCESS;
}

int nvmlInit_v2() {
  return SUCCESS;
}

int nvmlInitWithFlags(unsigned) {
  return SUCCESS;
}

int nvmlShutdown() {
  return SUCCESS;
}

const char* nvmlErrorString(int) {
  return "an error of the mock of NVML";
}

int nvmlDeviceGetCount_v2(unsigned* count) {
  *count = mock::MAX_DEVICES;
  return SUCCESS;
}

int nvmlDeviceGetCount(unsigned* count) {
  return nvmlDeviceGetCount_v2(count);
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, size_t* handle) {
  *handle = index + 1;
  return SUCCESS;
}

int nvmlDeviceGetHandleByIndex(unsigned index, size_t* handle) {
  return nvmlDeviceGetHandleByIndex_v2(index, handle);
}

int nvmlDeviceGetHandleByPciBusId(const char* bus_id, size_t* handle) {
  int bus = 0;
  std::sscanf(bus_id, "%*x:%x", &bus);
  int index = bus - mock::FIRST_PCI_BUS;
  if (index < 0 || index >= mock::MAX_DEVICES) {
    return NOT_FOUND;
  }
  return nvmlDeviceGetHandleByIndex_v2(index, handle);
}

int nvmlDeviceGetIndex(size_t handle, unsigned* index) {
  *index = handle - 1;
  return SUCCESS;
}

int nvmlDeviceGetName(size_t, char* name, unsigned size) {
  std::snprintf(name, size, "%s", mock::DEVICE_NAME);
  return SUCCESS;
}

int nvmlDeviceGetUUID(size_t handle, char* text, unsigned size) {
  auto uuid = mock::make_uuid(handle - 1);
  std::string written = "GPU";
  for (size_t index = 0; index < uuid.size(); ++index) {
    bool begins_group = index == 0 || index == 4 || index == 6 || index == 8 || index == 10;
    char digits[4];
    std::snprintf(digits, sizeof digits, begins_group ? "-%02x" : "%02x", uuid[index]);
    written += digits;
  }
  std::snprintf(text, size, "%s", written.c_str());
  return SUCCESS;
}

int nvmlDeviceGetCudaComputeCapability(size_t, int* major, int* minor) {
  *major = mock::COMPUTE_CAPABILITY_MAJOR;
  *minor = 0;
  return SUCCESS;
}

int nvmlDeviceGetMemoryInfo(size_t, MemoryInfo* memory) {
  *memory = {mock::DEVICE_BYTES, mock::DEVICE_BYTES, 0};
  return SUCCESS;
}

int nvmlDeviceGetMigMode(size_t, unsigned* current, unsigned* pending) {
  *current = 0;
  *pending = 0;
  return SUCCESS;
}

// All GPUs of a host reach each other, which is the status 0.
int nvmlDeviceGetP2PStatus(size_t, size_t, int, int* status) {
  *status = 0;
  return SUCCESS;
}

int nvmlDeviceGetFieldValues() {
  return NOT_SUPPORTED;
}

int nvmlDeviceGetGpuFabricInfoV() {
  return NOT_SUPPORTED;
}

}  // extern "C"
