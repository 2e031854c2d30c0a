// The operators of CUDA tensors. Those that handle memory are written here; the CPU runs the rest.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/native_dropout_native.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_as_complex_native.h>
#include <ATen/ops/view_as_real_native.h>
#include <ATen/ops/view_native.h>
#include <c10/util/ScopeExit.h>

#include "generators.h"
#include "memory.h"

namespace standin {

const c10::DispatchKeySet CUDA_KEYS(c10::DispatchKey::CUDA);

// The fallback copies operands to the CPU and back. A GPU would not, so those copies do not count.
thread_local int fallback_depth = 0;

Tensor empty(
    at::IntArrayRef size,
    std::optional<at::ScalarType> dtype,
    std::optional<at::Layout>,
    std::optional<Device> device,
    std::optional<bool> pin_memory,
    std::optional<at::MemoryFormat> format) {
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(
      size, &device_allocator, CUDA_KEYS, c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(
    at::IntArrayRef size,
    at::IntArrayRef stride,
    std::optional<at::ScalarType> dtype,
    std::optional<at::Layout>,
    std::optional<Device> device,
    std::optional<bool> pin_memory) {
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(
      size, stride, &device_allocator, CUDA_KEYS, c10::dtype_or_default(dtype));
}

// Count a copy between host and device, and wait for the device where CUDA would.
void note_transfer(const Tensor& target, const Tensor& source, bool non_blocking) {
  bool to_host = source.is_cuda();
  const Tensor& on_host = to_host ? target : source;
  const Tensor& on_device = to_host ? source : target;
  bool pinned = pinned_ranges.contains(on_host.const_data_ptr());
  if (to_host) {
    counters[pinned ? TO_PINNED : TO_PAGEABLE] += target.nbytes();
  } else {
    counters[pinned ? FROM_PINNED : FROM_PAGEABLE] += target.nbytes();
  }
  if (!(non_blocking && pinned)) {
    wait_until_idle(on_device.get_device());
  }
}

Tensor& copy_(Tensor& target, const Tensor& source, bool non_blocking) {
  if (target.numel() == 0) {
    return target;
  }
  if (target.is_cuda() != source.is_cuda() && fallback_depth == 0) {
    note_transfer(target, source, non_blocking);
  }
  alias_on_cpu(target).copy_(alias_on_cpu(source));
  return target;
}

const Tensor& resize_(const Tensor& tensor, at::IntArrayRef size, std::optional<at::MemoryFormat>) {
  if (tensor.sizes() == size) {
    return tensor;
  }
  tensor.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  size_t needed = (tensor.numel() + tensor.storage_offset()) * tensor.itemsize();
  if (needed > tensor.storage().nbytes()) {
    resize_storage(tensor.storage().unsafeGetStorageImpl(), needed);
  }
  return tensor;
}

Tensor copy_from(const Tensor& source, const Tensor& target, bool non_blocking) {
  Tensor writable = target;
  return copy_(writable, source, non_blocking);
}

Tensor copy_from_and_resize(const Tensor& source, const Tensor& target) {
  resize_(target, source.sizes(), std::nullopt);
  return copy_from(source, target, false);
}

Tensor& set_storage(
    Tensor& tensor,
    at::Storage storage,
    int64_t offset,
    at::IntArrayRef size,
    at::IntArrayRef stride) {
  auto* impl = tensor.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(std::move(storage));
  impl->set_storage_offset(offset);
  if (stride.data() == nullptr) {
    impl->set_sizes_contiguous(size);
  } else {
    impl->set_sizes_and_strides(size, stride);
  }
  return tensor;
}

// Return the device of an operator's tensors, and refuse them if they are on several.
// As in CUDA, a CPU tensor without dimensions goes with any device.
Device find_common_device(const c10::FunctionSchema& schema, at::ArrayRef<c10::IValue> arguments) {
  std::vector<Tensor> tensors;
  for (const c10::IValue& argument : arguments) {
    if (argument.isTensor()) {
      tensors.push_back(argument.toTensor());
    } else if (argument.isTensorList()) {
      std::ranges::copy(argument.toTensorVector(), std::back_inserter(tensors));
    }
  }
  std::optional<Device> common;
  for (const Tensor& tensor : tensors) {
    if (!tensor.defined() || (tensor.is_cpu() && tensor.dim() == 0)) {
      continue;
    }
    TORCH_CHECK(
        !common || *common == tensor.device(),
        "Expected all tensors to be on the same device, but found ",
        *common, " and ", tensor.device(), " in ", schema.name());
    common = tensor.device();
  }
  return common.value_or(Device(at::kCPU));
}

bool takes_generator(const c10::Argument& parameter) {
  auto* optional = parameter.type()->castRaw<c10::OptionalType>();
  return optional && optional->getElementType()->kind() == c10::TypeKind::GeneratorType;
}

// Return the CPU generator that draws in place of the given one, or of the device's own.
at::Generator choose_generator(const c10::IValue& given, Device device) {
  TORCH_CHECK(device.is_cuda(), "Expected a 'cpu' device type for generator but found 'cuda'");
  auto* generator = at::get_generator_or_default<Generator>(
      given.toOptional<at::Generator>(), default_generators[device.index()]);
  return generator->draw();
}

void run_on_cpu(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& parameters = op.schema().arguments();
  Device device = find_common_device(op.schema(), torch::jit::last(stack, parameters.size()));
  for (size_t n = 0; n < parameters.size(); ++n) {
    if (takes_generator(parameters[n])) {
      c10::IValue& argument = torch::jit::peek(stack, n, parameters.size());
      argument = choose_generator(argument, device);
    }
  }
  ++fallback_depth;
  auto leave = c10::make_scope_exit([] { --fallback_depth; });
  at::native::cpu_fallback(op, stack);
}

TORCH_LIBRARY_IMPL(_, CUDA, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&run_on_cpu>());
}

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  c10::SetAllocator(at::kCUDA, &device_allocator);
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("resize_", resize_);
  library.impl("copy_", copy_);
  library.impl("_copy_from", copy_from);
  library.impl("_copy_from_and_resize", copy_from_and_resize);
  library.impl("set_.source_Storage_storage_offset", set_storage);
  library.impl("record_stream", [](Tensor&, Stream) {});

  // Views must share memory, which the fallback cannot do. torch's own code fits any device.
  using SetStorage = Tensor& (*)(Tensor&, at::Storage);
  library.impl("set_.source_Storage", static_cast<SetStorage>(at::native::set_));
  library.impl("set_.source_Tensor", at::native::set_tensor_);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("view", at::native::view);
  library.impl("view_as_complex", at::native::view_as_complex);
  library.impl("view_as_real", at::native::view_as_real);
  library.impl("_reshape_alias", at::native::_reshape_alias);
  library.impl("unfold", at::native::unfold);

  // Dropout takes no generator. In the fallback it would draw from the CPU's.
  library.impl("native_dropout", at::native::native_dropout_cpu);
}

}  // namespace standin
