// The memory that NCCL allocates, on a device or pinned. Other processes can map it.
//
// NCCL uses the driver's `cuMem` functions, or the runtime's if NCCL_CUMEM_ENABLE is 0.
#pragma once

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>

#include <algorithm>
#include <map>

#include "nccl_layouts.h"
#include "streams.h"

namespace mock::nccl {

// What NCCL holds in this process at the moment.
inline std::atomic<long> device_bytes;
inline std::atomic<long> pinned_bytes;

// An allocation is a memfd. It lives as long as a handle or a mapping refers to it.
struct Allocation {
  int file;
  size_t size;
  CUmemAllocationProp properties{};
  std::atomic<long>* counter = nullptr;  // Another process's memory is not counted.
  std::atomic<int> references{1};

  static Allocation* create(size_t size, std::atomic<long>* counter) {
    int file = memfd_create("mock-cuda", MFD_CLOEXEC);
    if (file < 0 || ftruncate(file, size) != 0) {
      refuse("more file descriptors than the limit allows");
    }
    *counter += size;
    return new Allocation{.file = file, .size = size, .counter = counter};
  }

  // Take over a descriptor of another process's allocation. Return null if it is not valid.
  static Allocation* adopt(int file) {
    struct stat status;
    if (fstat(file, &status) != 0) {
      return nullptr;
    }
    return new Allocation{.file = file, .size = size_t(status.st_size)};
  }

  void drop_reference() {
    if (--references > 0) {
      return;
    }
    if (counter != nullptr) {
      *counter -= size;
    }
    close(file);
    delete this;
  }
};

struct Mapping {
  char* start = nullptr;
  Allocation* allocation = nullptr;
};

inline std::mutex mappings_mutex;
// NCCL frees memory while the process exits, so this is never destroyed.
inline auto& allocation_by_start = *new std::map<char*, Allocation*>;

// Map an allocation, at `address` if that is given. The mapping takes over one reference.
inline void* map_allocation(Allocation* allocation, void* address = nullptr) {
  int flags = address == nullptr ? MAP_SHARED : MAP_SHARED | MAP_FIXED;
  address = mmap(address, allocation->size, PROT_READ | PROT_WRITE, flags, allocation->file, 0);
  madvise(address, allocation->size, MADV_DONTFORK);
  std::lock_guard guard(mappings_mutex);
  allocation_by_start[static_cast<char*>(address)] = allocation;
  return address;
}

// Return the mapping that contains `address`, or an empty one.
inline Mapping find_mapping(void* address) {
  std::lock_guard guard(mappings_mutex);
  auto after = allocation_by_start.upper_bound(static_cast<char*>(address));
  if (after == allocation_by_start.begin()) {
    return {};
  }
  auto [start, allocation] = *std::prev(after);
  return address < start + allocation->size ? Mapping{start, allocation} : Mapping{};
}

inline void* reserve_range(void* address, size_t size) {
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  return mmap(address, size, PROT_NONE, address == nullptr ? flags : flags | MAP_FIXED, -1, 0);
}

// The addresses stay reserved, so that a late use of them ends the process.
inline int unmap(void* address) {
  auto [start, allocation] = find_mapping(address);
  if (allocation == nullptr) {
    return cudaErrorInvalidValue;
  }
  reserve_range(start, allocation->size);
  std::lock_guard guard(mappings_mutex);
  allocation_by_start.erase(start);
  allocation->drop_reference();
  return cudaSuccess;
}

// -- the runtime's functions ----------------------------------------------------------------------

inline int allocate_on_device(void** address, size_t size) {
  REFUSE_IF_UNSAFE()
  *address = map_allocation(Allocation::create(size, &device_bytes));
  return cudaSuccess;
}

inline int allocate_pinned(void** address, size_t size) {
  REFUSE_IF_UNSAFE()
  *address = map_allocation(Allocation::create(size, &pinned_bytes));
  return cudaSuccess;
}

// Runtime API, `cudaFree`: it may synchronize implicitly. The mock always does.
inline int free_memory(void* address) {
  if (address == nullptr) {
    return cudaSuccess;
  }
  REFUSE_IF_UNSAFE()
  wait_for_device();
  return unmap(address);
}

// Programming Guide, "Unified Virtual Address Space": pinned memory has one address on both sides.
inline int get_device_pointer(void** on_device, void* on_host) {
  *on_device = on_host;
  return cudaSuccess;
}

// A handle is the path by which another process of the host opens the memfd.
inline int get_ipc_handle(cudaIpcMemHandle_t* handle, void* address) {
  Allocation* allocation = find_mapping(address).allocation;
  if (allocation == nullptr) {
    return cudaErrorInvalidValue;
  }
  char* path = handle->reserved;
  std::snprintf(path, sizeof handle->reserved, "/proc/%d/fd/%d", getpid(), allocation->file);
  return cudaSuccess;
}

// A peer with another NCCL_CUMEM_ENABLE sends something else than such a handle.
inline int open_ipc_handle(void** address, cudaIpcMemHandle_t handle) {
  if (!std::string_view(handle.reserved, sizeof handle.reserved).starts_with("/proc/")) {
    return cudaErrorInvalidValue;
  }
  Allocation* allocation = Allocation::adopt(open(handle.reserved, O_RDWR | O_CLOEXEC));
  if (allocation == nullptr) {
    return cudaErrorInvalidValue;
  }
  *address = map_allocation(allocation);
  return cudaSuccess;
}

// -- Driver API, "Virtual Memory Management". A handle is the address of an `Allocation`. ---------

inline int get_granularity(size_t* bytes) {
  *bytes = 2 << 20;  // as on all of NVIDIA's recent GPUs
  return CUDA_SUCCESS;
}

inline int create_handle(Allocation** handle, size_t size, const CUmemAllocationProp* properties) {
  bool is_on_device = properties->location.type == CU_MEM_LOCATION_TYPE_DEVICE;
  *handle = Allocation::create(size, is_on_device ? &device_bytes : &pinned_bytes);
  (*handle)->properties = *properties;
  return CUDA_SUCCESS;
}

inline int release_handle(Allocation* handle) {
  handle->drop_reference();
  return CUDA_SUCCESS;
}

inline int retain_handle(Allocation** handle, void* address) {
  *handle = find_mapping(address).allocation;
  if (*handle == nullptr) {
    return CUDA_ERROR_INVALID_VALUE;
  }
  ++(*handle)->references;
  return CUDA_SUCCESS;
}

inline int get_handle_properties(CUmemAllocationProp* properties, Allocation* handle) {
  *properties = handle->properties;
  return CUDA_SUCCESS;
}

inline int reserve_addresses(void** address, size_t size) {
  *address = reserve_range(nullptr, size);
  return CUDA_SUCCESS;
}

inline int map_handle(void* address, size_t size, size_t, Allocation* handle) {
  if (size != handle->size) {
    return CUDA_ERROR_INVALID_VALUE;
  }
  ++handle->references;
  map_allocation(handle, address);
  return CUDA_SUCCESS;
}

inline int get_address_range(char** start, size_t* size, void* address) {
  Mapping mapping = find_mapping(address);
  if (mapping.allocation == nullptr) {
    return CUDA_ERROR_NOT_FOUND;
  }
  if (start != nullptr) {
    *start = mapping.start;
  }
  if (size != nullptr) {
    *size = mapping.allocation->size;
  }
  return CUDA_SUCCESS;
}

// The handle comes from a peer, and is anything at all if that has another NCCL_CUMEM_ENABLE. So it
// is looked up before it is used.
inline int export_handle(int* file, Allocation* handle) {
  std::lock_guard guard(mappings_mutex);
  auto has_handle = [&](const auto& entry) { return entry.second == handle; };
  if (std::ranges::none_of(allocation_by_start, has_handle)) {
    return CUDA_ERROR_INVALID_VALUE;
  }
  *file = fcntl(handle->file, F_DUPFD_CLOEXEC, 0);
  return CUDA_SUCCESS;
}

inline int import_handle(Allocation** handle, intptr_t file) {
  *handle = Allocation::adopt(fcntl(file, F_DUPFD_CLOEXEC, 0));
  return *handle == nullptr ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

}  // namespace mock::nccl

// Tests call these two.

extern "C" long mock_nccl_device_bytes() {
  return mock::nccl::device_bytes;
}

extern "C" long mock_nccl_pinned_bytes() {
  return mock::nccl::pinned_bytes;
}
