// The mock of CUDA, with what vLLM and TRL need beyond torch: NVML, and a few more functions.
#include "../../../support/mock_cuda/native/mock.cpp"

// vLLM's libraries link to these, or prepare their kernels with them.
DO_NOTHING(cuGetProcAddress_v2)
DO_NOTHING(cuPointerGetAttribute)
DO_NOTHING(cuTensorMapEncodeTiled)
DO_NOTHING(cudaFuncGetAttributes)

// vLLM's allocator for sleep mode calls these. Memory exists only while it is mapped, see below.
DO_NOTHING(cuCtxSetCurrent)
DO_NOTHING(cuDeviceGetAttribute)
DO_NOTHING(cuDevicePrimaryCtxRetain)
DO_NOTHING(cuGetErrorString)
DO_NOTHING(cuMemCreate)
DO_NOTHING(cuMemRelease)
DO_NOTHING(cuMemSetAccess)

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

// Driver API, "Virtual Memory Management": an address outlives the memory that is mapped to it.
// Here an unmapped range loses its values, and any access to it ends the process.

int cuMemGetAllocationGranularity(size_t* granularity, const void*, int) {
  *granularity = 2 << 20;
  return 0;
}

int cuMemAddressReserve(void** address, size_t size, size_t, void*, unsigned long long) {
  cudaMalloc(address, size);
  return mprotect(*address, size, PROT_NONE);
}

int cuMemAddressFree(void* address, size_t) {
  return cudaFree(address);
}

int cuMemMap(void* address, size_t size, size_t, unsigned long long, unsigned long long) {
  return mprotect(address, size, PROT_READ | PROT_WRITE);
}

int cuMemUnmap(void* address, size_t size) {
  madvise(address, size, MADV_DONTNEED);
  return mprotect(address, size, PROT_NONE);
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
