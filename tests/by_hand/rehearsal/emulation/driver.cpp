// The mock of CUDA, with what vLLM and TRL need beyond torch: NVML, and a few more functions.
#include "../../../support/mock_cuda/native/mock.cpp"

// vLLM's libraries link to these, or prepare their kernels with them.
DO_NOTHING(cuGetProcAddress_v2)
DO_NOTHING(cuPointerGetAttribute)
DO_NOTHING(cuTensorMapEncodeTiled)
DO_NOTHING(cudaFuncGetAttributes)

// vLLM imports its allocator for sleep mode even where it does not use it.
DO_NOTHING(cuCtxSetCurrent)
DO_NOTHING(cuDeviceGetAttribute)
DO_NOTHING(cuDevicePrimaryCtxRetain)
DO_NOTHING(cuGetErrorString)
DO_NOTHING(cuMemAddressFree)
DO_NOTHING(cuMemAddressReserve)
DO_NOTHING(cuMemCreate)
DO_NOTHING(cuMemGetAllocationGranularity)
DO_NOTHING(cuMemMap)
DO_NOTHING(cuMemRelease)
DO_NOTHING(cuMemSetAccess)
DO_NOTHING(cuMemUnmap)

DO_NOTHING(nvmlInit)
DO_NOTHING(nvmlInit_v2)
DO_NOTHING(nvmlInitWithFlags)
DO_NOTHING(nvmlShutdown)

extern "C" {

int cuDriverGetVersion(int* version) {
  return cudaDriverGetVersion(version);
}

// Programming Guide, "Unified Virtual Address Space": pinned memory has one address on both sides.
cudaError_t cudaHostGetDevicePointer(void** on_device, void* on_host, unsigned) {
  *on_device = on_host;
  return cudaSuccess;
}

// With NVML, torch and vLLM find the GPUs without initializing CUDA. It ignores the mask.

int nvmlDeviceGetCount_v2(unsigned* count) {
  *count = mock::MAX_DEVICES;
  return 0;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, size_t* handle) {
  *handle = index + 1;
  return 0;
}

int nvmlDeviceGetCudaComputeCapability(size_t, int* major, int* minor) {
  *major = 9;
  *minor = 0;
  return 0;
}

int nvmlDeviceGetName(size_t, char* name, unsigned size) {
  std::snprintf(name, size, "Mock GPU");
  return 0;
}

int nvmlDeviceGetUUID(size_t handle, char* uuid, unsigned size) {
  std::snprintf(uuid, size, "GPU-%02zx000000-0000-0000-0000-000000000000", handle);
  return 0;
}

struct MemoryInfo {
  size_t total;
  size_t free;
  size_t used;
};

int nvmlDeviceGetMemoryInfo(size_t, MemoryInfo* memory) {
  *memory = {mock::DEVICE_BYTES, mock::DEVICE_BYTES, 0};
  return 0;
}

int nvmlDeviceGetMigMode(size_t, unsigned* current, unsigned* pending) {
  *current = 0;
  *pending = 0;
  return 0;
}

const char* nvmlErrorString(int) {
  return "an error of the mock of NVML";
}

}  // extern "C"
