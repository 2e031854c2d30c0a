// Collectives of CUDA tensors. The group's backend for "cuda" is gloo, and gets CPU aliases.
#pragma once

#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

#include "memory.h"

namespace standin {

constexpr int ALL_RANKS = -1;
constexpr int ERROR_BYTES = 1024;

// Python's `connect` in standin/nccl.py. If NCCL would fail, it writes the message to `error`.
using Connect = void (*)(const char* group_name, int device, int peer, char* error);
Connect connect_group = nullptr;

// Replace the CUDA tensors in an argument with their aliases, and note their device.
c10::IValue alias_argument(const c10::IValue& argument, std::optional<DeviceIndex>& device) {
  if (argument.isTensor()) {
    const Tensor& tensor = argument.toTensor();
    if (tensor.defined() && tensor.is_cuda()) {
      device = tensor.get_device();
    }
    return alias_on_cpu(tensor);
  }
  if (argument.isList()) {
    c10::impl::GenericList aliases(argument.toList().elementType());
    for (const c10::IValue& item : argument.toListRef()) {
      aliases.push_back(alias_argument(item, device));
    }
    return aliases;
  }
  return argument;
}

void run_collective(
    const c10::OperatorHandle& op, c10::DispatchKeySet keys, torch::jit::Stack* stack) {
  const auto& parameters = op.schema().arguments();
  std::optional<DeviceIndex> device;
  c10::intrusive_ptr<c10d::ProcessGroup> group;
  int peer = ALL_RANKS;
  for (size_t n = 0; n < parameters.size(); ++n) {
    c10::IValue& argument = torch::jit::peek(stack, n, parameters.size());
    const std::string& name = parameters[n].name();
    if (name == "process_group") {
      group = argument.toCustomClass<c10d::ProcessGroup>();
    } else if (name == "src" || name == "dst") {
      peer = argument.toInt();
    } else {
      argument = alias_argument(argument, device);
    }
  }

  // A barrier's tensor only selects the backend. NCCL takes the group's device if it has one.
  if (device && op.schema().name() == "c10d::barrier" && group->getBoundDeviceId()) {
    device = group->getBoundDeviceId()->index();
  }
  if (device) {
    check_context();
    char error[ERROR_BYTES] = "";
    connect_group(group->getGroupName().c_str(), *device, peer, error);
    TORCH_CHECK_WITH(DistBackendError, error[0] == '\0', error);
  }

  // The keys are still those of the CUDA tensors, so torch picks the backend for "cuda".
  c10::DispatchKeySet later(c10::DispatchKeySet::FULL_AFTER, c10::DispatchKey::BackendSelect);
  op.redispatchBoxed(keys & later, stack);
}

TORCH_LIBRARY_IMPL(c10d, BackendSelect, library) {
  for (const char* name : {
           "_allgather_base_",
           "_reduce_scatter_base_",
           "allgather_",
           "allgather_into_tensor_coalesced_",
           "allreduce_",
           "allreduce_coalesced_",
           "alltoall_",
           "alltoall_base_",
           "barrier",
           "broadcast_",
           "gather_",
           "recv_",
           "reduce_",
           "reduce_scatter_",
           "reduce_scatter_tensor_coalesced_",
           "scatter_",
           "send",
       }) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&run_collective>());
  }
}

}  // namespace standin

namespace c10d {

// DDP insists on a timer for its device. This one measures nothing.
struct StandinTimer : Timer {
  explicit StandinTimer(c10::Device) {}
  std::optional<int64_t> measureDifference(Event start, Event end) override {
    return std::nullopt;
  }
};
C10_REGISTER_TYPED_CLASS(TimerRegistry, c10::kCUDA, StandinTimer)

}  // namespace c10d
