// Give a CPU build of torch the device "cuda". The library must be loaded before `import torch`.
//
// The parts are headers of this one file, so that torch's headers are compiled only once.
#include <ATen/detail/CUDAHooksInterface.h>

#include "collectives.h"
#include "operators.h"

using namespace standin;

C10_REGISTER_GUARD_IMPL(CUDA, standin::DeviceGuard)

namespace at {

// torch asks these whatever it wants to know of CUDA without linking to it.
struct CUDAHooks : CUDAHooksInterface {
  CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override {
    return true;
  }
  bool hasCUDA() const override {
    return count_devices() > 0;
  }
  bool isAvailable() const override {
    return hasCUDA();
  }
  DeviceIndex deviceCount() const override {
    return count_devices();
  }
  DeviceIndex getCurrentDevice() const override {
    return standin::current_device;
  }
  bool hasPrimaryContext(DeviceIndex device) const override {
    return (counters[USED_DEVICES] >> device) & 1;
  }
  bool isPinnedPtr(const void* address) const override {
    return pinned_ranges.contains(address);
  }
  Allocator* getPinnedMemoryAllocator() const override {
    return &pinned_allocator;
  }
  const Generator& getDefaultGenerator(DeviceIndex device) const override {
    return default_generators[device < 0 ? getCurrentDevice() : device];
  }
  Generator getNewGenerator(DeviceIndex device) const override {
    return make_generator<standin::Generator>(device);
  }
};
REGISTER_CUDA_HOOKS(CUDAHooks)

}  // namespace at

// What Python calls, through standin/library.py.
extern "C" {

void standin_install_devices(int count, int64_t bytes_of_each) {
  installed_devices = count;
  device_bytes = bytes_of_each;
}

int64_t standin_get_device_bytes() {
  return device_bytes;
}

double standin_get_memory_fraction(int device) {
  return memory_fractions[device].value_or(1);
}

void standin_set_memory_fraction(double fraction, int device) {
  memory_fractions[device] = fraction;
}

bool standin_is_context_lost() {
  return is_context_lost();
}

int standin_count_devices() {
  return count_devices();
}

int standin_count_devices_without_driver() {
  return read_mask().size();
}

bool standin_is_in_bad_fork() {
  return is_in_bad_fork();
}

int standin_get_device() {
  return current_device;
}

void standin_set_device(int device) {
  current_device = device;
}

// Return -1 if there is no such device.
int standin_get_physical(int device) {
  return device < count_devices() ? visible_devices()[device] : -1;
}

void standin_set_busy(double seconds) {
  auto length = std::chrono::duration<double>(seconds);
  busy_until[current_device] = Clock::now() + std::chrono::duration_cast<Clock::duration>(length);
}

// Return for how many more seconds a device is busy. For an idle one that is negative.
double standin_get_busy(int device) {
  return std::chrono::duration<double>(busy_until[device].load() - Clock::now()).count();
}

// Note an access of the current stream that no operator makes.
void standin_note_access(c10::TensorImpl* pointer, bool writes) {
  using Reference = c10::intrusive_ptr<c10::TensorImpl, c10::UndefinedTensorImpl>;
  Tensor tensor(Reference::reclaim_copy(pointer));
  note_access(tensor, get_current_stream(tensor.get_device()), writes);
}

void standin_finish_stream(int device, int stream_id) {
  finish_stream(make_stream(device, stream_id));
}

int64_t standin_get_counter(int counter) {
  return counters[counter];
}

void standin_reset_counters() {
  for (Counter counter : {TO_PAGEABLE, TO_PINNED, FROM_PAGEABLE, FROM_PINNED}) {
    counters[counter] = 0;
  }
  counters[PEAK] = counters[LIVE].load();
}

bool standin_pin(void* address, size_t size) {
  return pinned_ranges.add(address, size);
}

bool standin_unpin(void* address) {
  return pinned_ranges.remove(address);
}

void standin_resize_storage(c10::StorageImpl* storage, size_t size) {
  resize_storage(storage, size);
}

void standin_set_default_generator(int device, c10::GeneratorImpl* generator) {
  default_generators[device] =
      at::Generator(c10::intrusive_ptr<c10::GeneratorImpl>::reclaim_copy(generator));
}

void standin_set_connect(Connect connect) {
  connect_group = connect;
}

// Never return. As in a call into NCCL, other threads run and Python's signal handlers do not.
void standin_hang() {
  while (true) {
    pause();
  }
}

}  // extern "C"
