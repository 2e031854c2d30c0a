// Slow down the loops in which NCCL and torch wait, unless MOCK_CUDA_SPIN is set.
//
// They spin, and on a machine with two cores they would starve the threads that they wait for.
// These functions take the place of the C library's.
#pragma once

#include <sys/socket.h>
#include <sys/syscall.h>

#include "nccl_loading.h"
#include "settings.h"

namespace mock {

inline void pause_spinning() {
  static const bool spins = read_setting("MOCK_CUDA_SPIN") != 0;
  if (!spins) {
    int error = errno;
    sleep_for(0.0003);
    errno = error;
  }
}

// NCCL polls its sockets, and some of those loops never yield.
inline void pause_after_many_failures(long result, const void* caller) {
  static thread_local int failure_count;
  if (caller < nccl::code_start || caller >= nccl::code_stop) {
    return;
  }
  failure_count = result < 0 ? failure_count + 1 : 0;
  if (failure_count == 16) {
    failure_count = 0;
    pause_spinning();
  }
}

}  // namespace mock

extern "C" {

int sched_yield() noexcept {
  mock::pause_spinning();
  return syscall(SYS_sched_yield);
}

int accept(int socket, sockaddr* address, socklen_t* size) {
  int result = accept4(socket, address, size, 0);
  mock::pause_after_many_failures(result, __builtin_return_address(0));
  return result;
}

ssize_t recv(int socket, void* buffer, size_t size, int flags) {
  ssize_t result = recvfrom(socket, buffer, size, flags, nullptr, nullptr);
  mock::pause_after_many_failures(result, __builtin_return_address(0));
  return result;
}

}  // extern "C"
