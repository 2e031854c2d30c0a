// NCCL's sends, receives and collectives. They move real bytes, on the thread of their stream.
#pragma once

#include <sys/uio.h>

#include "communicators.h"

namespace mock {

inline size_t get_item_size(ncclDataType_t type) {
  switch (type) {
    case ncclInt64:
    case ncclUint64:
    case ncclFloat64:
      return 8;
    case ncclInt32:
    case ncclUint32:
    case ncclFloat32:
      return 4;
    case ncclFloat16:
    case ncclBfloat16:
      return 2;
    default:
      return 1;
  }
}

// Copy a buffer of another process to `target`. Return false if that process is gone.
inline bool read_remote(const RemoteBuffer& source, void* target) {
  iovec here{target, source.size};
  iovec there{const_cast<void*>(source.address), source.size};
  return process_vm_readv(source.pid, &here, 1, &there, 1, 0) >= 0;
}

struct Operation {
  ncclComm_t comm;
  cudaStream_t stream;
  // Returns whether the peers have come far enough for the operation to be queued.
  std::function<bool()> is_connected;
  // Does what can be done now, and returns whether the operation has ended.
  std::function<bool()> advance;
};

inline thread_local int group_depth = 0;
inline thread_local std::vector<Operation> grouped_operations;

inline ncclResult_t post(Operation operation) {
  ncclGroupStart();
  operation.stream = resolve_stream(operation.stream);
  grouped_operations.push_back(std::move(operation));
  return ncclGroupEnd();
}

// User Guide, "Point-to-point communication": the operations of a group progress independently.
inline void run_kernel(std::vector<Operation> operations) {
  ncclComm_t comm = operations.front().comm;
  ++comm->running_kernels;
  comm->wait_until([&] {
    std::erase_if(operations, [](Operation& each) { return each.advance(); });
    return operations.empty();
  });
  --comm->running_kernels;
}

// Makes a rank's result from the contributions of all ranks, which lie one after the other.
using Combine = std::function<void(std::vector<char>& contributions)>;

// User Guide, "Collective Operations": a collective waits until all ranks have called it.
inline ncclResult_t post_collective(
    ncclComm_t comm, cudaStream_t stream, const void* input, size_t size, Combine combine) {
  auto run = [=] {
    comm->get_own_member().contribution = {getpid(), input, size};
    comm->pass_barrier();
    std::vector<char> contributions(comm->size * size);
    for (int rank = 0; rank < comm->size && !comm->is_aborted; ++rank) {
      read_remote(comm->meeting->members[rank].contribution, contributions.data() + rank * size);
    }
    // The result may overwrite the input, which the others must have read by then.
    comm->pass_barrier();
    if (!comm->is_aborted) {
      combine(contributions);
    }
    return true;
  };
  return post({comm, stream, [] { return true; }, run});
}

template <typename Number>
void reduce_as(std::vector<char>& contributions, size_t count, ncclRedOp_t reduction) {
  auto* numbers = reinterpret_cast<Number*>(contributions.data());
  size_t total_count = contributions.size() / sizeof(Number);
  for (size_t index = count; index < total_count; ++index) {
    Number& result = numbers[index % count];
    if (reduction == ncclSum || reduction == ncclAvg) {
      result += numbers[index];
    } else if (reduction == ncclMax) {
      result = std::max(result, numbers[index]);
    } else if (reduction == ncclMin) {
      result = std::min(result, numbers[index]);
    }
  }
  if (reduction == ncclAvg) {
    for (size_t index = 0; index < count; ++index) {
      numbers[index] /= Number(total_count / count);
    }
  }
}

// Reduce all contributions into the first one. For other types, that stays as it is.
inline void reduce(
    std::vector<char>& contributions, size_t count, ncclDataType_t type, ncclRedOp_t reduction) {
  switch (type) {
    case ncclUint8:
      return reduce_as<uint8_t>(contributions, count, reduction);
    case ncclInt32:
      return reduce_as<int32_t>(contributions, count, reduction);
    case ncclInt64:
      return reduce_as<int64_t>(contributions, count, reduction);
    case ncclFloat32:
      return reduce_as<float>(contributions, count, reduction);
    case ncclFloat64:
      return reduce_as<double>(contributions, count, reduction);
  }
}

}  // namespace mock

extern "C" {

ncclResult_t ncclGroupStart() {
  ++mock::group_depth;
  return ncclSuccess;
}

// User Guide, "Group Calls": nothing is queued before the outermost group ends.
ncclResult_t ncclGroupEnd() {
  if (--mock::group_depth > 0 || mock::grouped_operations.empty()) {
    return ncclSuccess;
  }
  std::vector<mock::Operation> operations = std::exchange(mock::grouped_operations, {});
  ncclComm_t comm = operations.front().comm;
  return comm->run_call([=] {
    // src/group.cc, `ncclP2PPreconnectFunc`: the first message between two ranks connects them, on
    // the host, and that needs both.
    for (const mock::Operation& operation : operations) {
      comm->wait_until(operation.is_connected);
    }
    if (comm->is_aborted) {
      return ncclInternalError;
    }
    operations.front().stream->add([=] { mock::run_kernel(operations); });
    return ncclSuccess;
  });
}

// API, `ncclSend`: it blocks the GPU until the peer has called `ncclRecv`. NCCL buffers small
// messages, but does not promise that.
ncclResult_t ncclSend(
    const void* address, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
    cudaStream_t stream) {
  mock::Link* link = &comm->meeting->links[comm->rank][peer];
  mock::RemoteBuffer buffer{getpid(), address, count * mock::get_item_size(type)};
  link->has_sender = true;

  auto advance = [link, buffer, number = 0L]() mutable {
    if (number == 0 && link->offered_count == link->taken_count) {
      link->offered = buffer;
      number = ++link->offered_count;
    }
    return number > 0 && link->taken_count >= number;
  };
  return mock::post({comm, stream, [link] { return link->has_receiver.load(); }, advance});
}

// API, `ncclRecv`: the peer must send the same type and count.
ncclResult_t ncclRecv(
    void* address, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
    cudaStream_t stream) {
  mock::Link* link = &comm->meeting->links[peer][comm->rank];
  size_t size = count * mock::get_item_size(type);
  link->has_receiver = true;

  auto advance = [link, address, size] {
    if (link->offered_count == link->taken_count) {
      return false;
    }
    if (link->offered.size != size) {
      std::fprintf(stderr, "mock NCCL: a send and its receive differ in size\n");
      std::abort();
    }
    if (!mock::read_remote(link->offered, address)) {
      return false;
    }
    ++link->taken_count;
    return true;
  };
  return mock::post({comm, stream, [link] { return link->has_sender.load(); }, advance});
}

ncclResult_t ncclAllReduce(
    const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t reduction,
    ncclComm_t comm, cudaStream_t stream) {
  size_t size = count * mock::get_item_size(type);
  return mock::post_collective(comm, stream, input, size, [=](std::vector<char>& contributions) {
    mock::reduce(contributions, count, type, reduction);
    std::memcpy(output, contributions.data(), size);
  });
}

// API, `ncclReduceScatter`: `count` is that of the output, and each rank gets its part.
ncclResult_t ncclReduceScatter(
    const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t reduction,
    ncclComm_t comm, cudaStream_t stream) {
  size_t part_size = count * mock::get_item_size(type);
  size_t size = part_size * comm->size;
  return mock::post_collective(comm, stream, input, size, [=](std::vector<char>& contributions) {
    mock::reduce(contributions, count * comm->size, type, reduction);
    std::memcpy(output, contributions.data() + comm->rank * part_size, part_size);
  });
}

ncclResult_t ncclAllGather(
    const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
    cudaStream_t stream) {
  size_t size = count * mock::get_item_size(type);
  return mock::post_collective(comm, stream, input, size, [=](std::vector<char>& contributions) {
    std::memcpy(output, contributions.data(), contributions.size());
  });
}

ncclResult_t ncclBroadcast(
    const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
    cudaStream_t stream) {
  size_t size = count * mock::get_item_size(type);
  return mock::post_collective(comm, stream, input, size, [=](std::vector<char>& contributions) {
    std::memcpy(output, contributions.data() + root * size, size);
  });
}

ncclResult_t ncclBcast(
    void* address, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
    cudaStream_t stream) {
  return ncclBroadcast(address, address, count, type, root, comm, stream);
}

}  // extern "C"
