// CUDA IPC, by which torch passes a tensor to another process on the same GPU.
//
// Device memory moves into a memfd when its first handle is made, and keeps its address.
#pragma once

#include <fcntl.h>
#include <sys/stat.h>

#include "memory.h"

namespace mock {

struct IpcHandle {
  std::array<unsigned char, 16> gpu;
  int pid;
  int file;
  size_t size;
  // torch keeps opened handles by their bytes, and a later memfd may get the same descriptor.
  ino_t inode;
};

inline std::array<unsigned char, 16> get_current_gpu() {
  return make_uuid(find_physical_device(current_device));
}

// Return the memfd that holds an allocation. Create it at the first call.
inline int move_into_file(void* address, size_t size) {
  std::lock_guard guard(shared_files_mutex);
  if (!shared_file_by_start.contains(address)) {
    int file = memfd_create("mock-cuda-ipc", MFD_CLOEXEC);
    write(file, address, size);
    mmap(address, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, file, 0);
    shared_file_by_start[address] = file;
  }
  return shared_file_by_start[address];
}

}  // namespace mock

extern "C" {

// Runtime API, `cudaIpcGetMemHandle`: it takes the start of an allocation.
cudaError_t cudaIpcGetMemHandle(cudaIpcMemHandle_t* result, void* address) {
  size_t size = mock::device_memory.get_size(address);
  if (size == 0) {
    return cudaErrorInvalidValue;
  }
  // Queued work must not write to the memory while that moves.
  mock::wait_for_device();
  int file = mock::move_into_file(address, size);
  struct stat status;
  fstat(file, &status);

  mock::IpcHandle handle{mock::get_current_gpu(), getpid(), file, size, status.st_ino};
  *result = {};
  std::memcpy(result, &handle, sizeof handle);
  return cudaSuccess;
}

// A real driver may open the memory of a peer GPU. The mock refuses it, so that a test fails if
// two processes that are meant to share a GPU do not.
cudaError_t cudaIpcOpenMemHandle(void** address, cudaIpcMemHandle_t given, unsigned) {
  mock::IpcHandle handle;
  std::memcpy(&handle, &given, sizeof handle);
  if (handle.gpu != mock::get_current_gpu()) {
    return cudaErrorInvalidResourceHandle;
  }
  std::string path = "/proc/" + std::to_string(handle.pid) + "/fd/" + std::to_string(handle.file);
  int file = open(path.c_str(), O_RDWR | O_CLOEXEC);
  if (file < 0) {
    return cudaErrorInvalidResourceHandle;
  }
  *address = mmap(nullptr, handle.size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  mock::device_memory.add(*address, handle.size);
  return cudaSuccess;
}

cudaError_t cudaIpcCloseMemHandle(void* address) {
  return cudaFree(address);
}

// An event is not shared. Its owner waits for it here, and the other process gets a new one.

cudaError_t cudaIpcGetEventHandle(cudaIpcEventHandle_t*, cudaEvent_t event) {
  return cudaEventSynchronize(event);
}

cudaError_t cudaIpcOpenEventHandle(cudaEvent_t* event, cudaIpcEventHandle_t) {
  return cudaEventCreateWithFlags(event, 0);
}

}  // extern "C"
