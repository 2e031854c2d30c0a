// Operators that take a tensor of indices. A GPU checks shapes and types on the host, but the
// values of indices only in its kernel, after the operator has returned.
#pragma once

#include <ATen/native/CPUFallback.h>
#include <ATen/ops/zeros_like.h>

#include <iostream>

#include "driver.h"

namespace standin {

// `target` holds the labels of a loss.
bool takes_indices(const c10::Argument& parameter) {
  const std::string& name = parameter.name();
  return name == "index" || name == "indices" || name == "target";
}

// Return an argument with zeros in place of its indices. Masks and floats stay as they are.
c10::IValue replace_with_zeros(const c10::IValue& argument) {
  if (argument.isList()) {
    c10::impl::GenericList replaced(argument.toList().elementType());
    for (const c10::IValue& item : argument.toListRef()) {
      replaced.push_back(replace_with_zeros(item));
    }
    return replaced;
  }
  if (!argument.isTensor() || !argument.toTensor().defined()) {
    return argument;
  }
  const Tensor& tensor = argument.toTensor();
  bool holds_indices = tensor.scalar_type() == at::kLong || tensor.scalar_type() == at::kInt;
  return holds_indices ? at::zeros_like(tensor) : tensor;
}

// Run an operator with zeros for its indices, and return whether it has succeeded.
bool try_with_zero_indices(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& parameters = op.schema().arguments();
  for (size_t n = 0; n < parameters.size(); ++n) {
    // Some operators have an output named `indices`, such as `max` and `sort`.
    if (takes_indices(parameters[n]) && !parameters[n].is_out()) {
      c10::IValue& argument = torch::jit::peek(stack, n, parameters.size());
      argument = replace_with_zeros(argument);
    }
  }
  try {
    at::native::cpu_fallback(op, stack);
    return true;
  } catch (const c10::Error&) {
    return false;
  }
}

// Run an operator on the CPU. If an index is out of range, return results of the right shapes, and
// lose the context once the device has done the work that it has queued.
//
// The CPU raises the same classes for bad indices as for bad shapes. So try again with zeros: if
// the operator then succeeds, only the values of the indices were wrong.
void run_with_indices(const c10::OperatorHandle& op, torch::jit::Stack* stack, DeviceIndex device) {
  torch::jit::Stack arguments = *stack;  // The fallback replaces them with copies on the CPU.
  try {
    at::native::cpu_fallback(op, stack);
  } catch (const c10::OutOfMemoryError&) {
    throw;
  } catch (const c10::Error& error) {
    *stack = std::move(arguments);
    if (!try_with_zero_indices(op, stack)) {
      throw;
    }
    std::cerr << op.schema().name() << ": Assertion `" << error.msg() << "` failed.\n";
    lose_context(busy_until[device]);
  }
}

}  // namespace standin
