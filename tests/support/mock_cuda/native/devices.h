// Which GPUs a process sees, and which one a thread uses.
#pragma once

#include <cuda.h>
#include <cuda_runtime_api.h>

#include <atomic>
#include <cstring>
#include <sstream>
#include <string>
#include <vector>

#include "hardware.h"

namespace mock {

// Runtime API, `cudaSetDevice`: the current device belongs to the calling thread.
inline thread_local int current_device = 0;
inline std::atomic<bool> has_context[MAX_DEVICES];

// Programming Guide, "CUDA Environment Variables": the mask selects the devices and orders them.
inline std::vector<int> list_visible_devices() {
  const char* mask = std::getenv("CUDA_VISIBLE_DEVICES");
  std::istringstream entries(mask ? mask : "0,1,2,3,4,5,6,7");
  std::vector<int> devices;
  for (std::string entry; std::getline(entries, entry, ',');) {
    devices.push_back(std::stoi(entry));
  }
  return devices;
}

// Return the host's number of a device, whatever the mask is.
inline int find_physical_device(int index) {
  return list_visible_devices().at(index);
}

}  // namespace mock

extern "C" {

cudaError_t cudaGetDeviceCount(int* count) {
  *count = mock::list_visible_devices().size();
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* index) {
  *index = mock::current_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int index) {
  if (index >= int(mock::list_visible_devices().size())) {
    return cudaErrorInvalidDevice;
  }
  mock::current_device = index;
  mock::has_context[index] = true;
  return cudaSuccess;
}

// The figures are those of an H100. torch needs them only to size its kernels.
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int index) {
  *properties = {};
  std::strcpy(properties->name, mock::DEVICE_NAME);
  auto uuid = mock::make_uuid(mock::find_physical_device(index));
  std::memcpy(properties->uuid.bytes, uuid.data(), uuid.size());
  properties->major = mock::COMPUTE_CAPABILITY_MAJOR;
  properties->totalGlobalMem = mock::DEVICE_BYTES;
  properties->multiProcessorCount = 132;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  properties->sharedMemPerBlock = 48 * 1024;
  for (int dimension = 0; dimension < 3; ++dimension) {
    properties->maxGridSize[dimension] = 65535;
    properties->maxThreadsDim[dimension] = 1024;
  }
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) {
  *value = 0;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

// torch asks the driver itself for these two.

CUresult cuDevicePrimaryCtxGetState(CUdevice index, unsigned*, int* is_active) {
  *is_active = mock::has_context[index];
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = reinterpret_cast<CUcontext>(&mock::has_context[mock::current_device]);
  return CUDA_SUCCESS;
}

}  // extern "C"
