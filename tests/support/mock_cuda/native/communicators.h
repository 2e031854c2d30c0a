// NCCL's communicators. The ranks of one meet in a file, whose path is NCCL's unique id.
#pragma once

#include <fcntl.h>
#include <nccl.h>
#include <sys/prctl.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <set>

#include "memory.h"

namespace mock {

constexpr int MAX_RANKS = 8;

// A buffer in some process.
struct RemoteBuffer {
  pid_t pid;
  const void* address;
  size_t size;
};

// The messages from one rank to another.
struct Link {
  std::atomic<bool> has_sender;
  std::atomic<bool> has_receiver;
  std::atomic<long> offered_count;
  std::atomic<long> taken_count;
  RemoteBuffer offered;
};

// What one rank shows to the others.
struct Member {
  std::atomic<bool> has_arrived;
  int physical_device;
  std::atomic<long> barrier_count;
  RemoteBuffer contribution;
  int split_color;
  int split_key;
};

// The content of a communicator's file. It begins as zeros.
struct Meeting {
  Member members[MAX_RANKS];
  Link links[MAX_RANKS][MAX_RANKS];
};

inline Meeting* map_meeting(const std::string& path) {
  int file = open(path.c_str(), O_RDWR | O_CREAT, 0600);
  if (file < 0 || ftruncate(file, sizeof(Meeting)) != 0) {
    std::perror(path.c_str());
    std::abort();
  }
  void* memory = mmap(nullptr, sizeof(Meeting), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  return static_cast<Meeting*>(memory);
}

}  // namespace mock

struct ncclComm {
  const std::string path;
  const int size;
  const int rank;
  const bool is_blocking;
  const int device = mock::current_device;
  mock::Meeting* const meeting = mock::map_meeting(path);
  std::atomic<ncclResult_t> state{ncclSuccess};
  std::atomic<bool> is_aborted{false};
  std::atomic<int> running_kernels{0};
  int split_count = 0;

  mock::Member& get_own_member() {
    return meeting->members[rank];
  }

  // Poll until `condition` holds or the communicator is aborted. Like NCCL's kernels, this does
  // not notice that a peer has died.
  void wait_until(const std::function<bool()>& condition) {
    for (int count = 0; !is_aborted && !condition(); ++count) {
      mock::sleep_for(count < 20 ? 0.0001 : 0.002);
    }
  }

  void wait_for_all_members(const std::function<bool(const mock::Member&)>& condition) {
    wait_until([&] { return std::all_of(meeting->members, meeting->members + size, condition); });
  }

  void pass_barrier() {
    long number = ++get_own_member().barrier_count;
    wait_for_all_members([&](const mock::Member& each) { return each.barrier_count >= number; });
  }

  // User Guide, "Creating a communicator with options": a call of a non-blocking communicator
  // returns `ncclInProgress`, and `ncclCommGetAsyncError` tells its result later.
  ncclResult_t run_call(std::function<ncclResult_t()> work) {
    if (is_blocking) {
      return work();
    }
    state = ncclInProgress;
    std::thread([this, work] { state = work(); }).detach();
    return ncclInProgress;
  }

  // API, `ncclCommInitRank`: it waits for all ranks.
  ncclResult_t connect() {
    get_own_member().physical_device = mock::find_physical_device(device);
    get_own_member().has_arrived = true;
    wait_for_all_members([](const mock::Member& each) { return each.has_arrived.load(); });
    if (is_aborted) {
      return ncclInternalError;
    }
    // Only the product's side groups are non-blocking.
    if (!is_blocking && mock::read_setting("MOCK_CUDA_SIDE_GROUPS_FAIL")) {
      return ncclSystemError;
    }

    // src/init.cc, `initTransportsRank`: two ranks on one GPU are refused.
    std::set<int> devices;
    for (int each = 0; each < size; ++each) {
      devices.insert(meeting->members[each].physical_device);
    }
    if (int(devices.size()) < size) {
      std::fprintf(stderr, "mock NCCL: two ranks use the same GPU\n");
      return ncclInvalidUsage;
    }
    return ncclSuccess;
  }
};

namespace mock {

inline ncclResult_t create_communicator(
    ncclComm_t* result, const std::string& path, int size, int rank, bool is_blocking) {
  // The other ranks read this process's buffers, which Yama would allow only to its ancestors.
  prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
  ncclComm_t comm = new ncclComm{path, size, rank, is_blocking};
  *result = comm;
  return comm->run_call([comm] { return comm->connect(); });
}

}  // namespace mock

extern "C" {

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  const char* folder = std::getenv("MOCK_CUDA_FOLDER");
  std::snprintf(id->internal, sizeof id->internal, "%s/%08x", folder, std::random_device()());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(
    ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  bool is_blocking = config == nullptr || config->blocking != 0;
  return mock::create_communicator(comm, id.internal, size, rank, is_blocking);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

// API, `ncclCommSplit`: all ranks call it. Those of one color get a communicator, in the order of
// their keys and then of their old ranks.
ncclResult_t ncclCommSplit(
    ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t*) {
  // Barriers are counted, so those of the queued collectives must come first.
  cudaDeviceSynchronize();
  parent->get_own_member().split_color = color;
  parent->get_own_member().split_key = key;
  parent->pass_barrier();
  int size = 0;
  int rank = 0;
  for (int each = 0; each < parent->size; ++each) {
    const mock::Member& member = parent->meeting->members[each];
    if (member.split_color == color) {
      size += 1;
      rank += std::pair(member.split_key, each) < std::pair(key, parent->rank);
    }
  }
  parent->pass_barrier();

  std::string name = "." + std::to_string(++parent->split_count) + "." + std::to_string(color);
  *comm = nullptr;
  if (color == NCCL_SPLIT_NOCOLOR) {
    return ncclSuccess;
  }
  return mock::create_communicator(comm, parent->path + name, size, rank, parent->is_blocking);
}

// src/init.cc, `ncclCommGetAsyncError`: a null communicator is an invalid argument.
ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* state) {
  if (comm == nullptr) {
    return ncclInvalidArgument;
  }
  *state = comm->state;
  return ncclSuccess;
}

// API, `ncclCommAbort`: it ends the operations that are under way. src/init.cc accepts null.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (comm != nullptr) {
    comm->is_aborted = true;
    while (comm->running_kernels > 0) {
      mock::sleep_for(0.0001);
    }
  }
  return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommRegister(const ncclComm_t comm, void*, size_t, void** handle) {
  *handle = comm;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) {
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t) {
  return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t) {
  return ncclSuccess;
}

}  // extern "C"
