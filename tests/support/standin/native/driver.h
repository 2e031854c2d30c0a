// The driver: which devices a process sees, each thread's current one, and the work queued on them.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <sstream>
#include <thread>
#include <vector>

namespace standin {

using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::Stream;
using Clock = std::chrono::steady_clock;

constexpr int MAX_DEVICES = 64;

int installed_devices = 0;
std::atomic<pid_t> driver_pid = 0;  // the process that started the driver
thread_local DeviceIndex current_device = 0;
std::atomic<Clock::time_point> busy_until[MAX_DEVICES];

// Return the host's numbers of the devices that CUDA_VISIBLE_DEVICES shows at this moment.
std::vector<int> read_mask() {
  std::vector<int> devices;
  const char* mask = std::getenv("CUDA_VISIBLE_DEVICES");
  if (mask == nullptr) {
    for (int number = 0; number < installed_devices; ++number) {
      devices.push_back(number);
    }
    return devices;
  }
  // As in CUDA, the list ends at a word that names no device, and is empty if it names one twice.
  std::istringstream words(mask);
  for (std::string word; std::getline(words, word, ',');) {
    char* end = nullptr;
    long number = std::strtol(word.c_str(), &end, 10);
    if (end == word.c_str() || number < 0 || number >= installed_devices) {
      break;
    }
    if (std::ranges::count(devices, number) > 0) {
      return {};
    }
    devices.push_back(number);
  }
  return devices;
}

// Start the driver unless it runs, and return its devices. The mask is read only that once.
const std::vector<int>& visible_devices() {
  static const auto* devices = [] {
    driver_pid = getpid();
    return new std::vector<int>(read_mask());
  }();
  return *devices;
}

DeviceIndex count_devices() {
  return visible_devices().size();
}

bool is_in_bad_fork() {
  return driver_pid != 0 && driver_pid != getpid();
}

void wait_until_idle(DeviceIndex device) {
  std::this_thread::sleep_until(busy_until[device].load());
}

// A device has one stream. An event is the time at which the work queued before it ends.
struct DeviceGuard : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override {
    return at::kCUDA;
  }
  DeviceIndex deviceCount() const noexcept override {
    return count_devices();
  }
  Device getDevice() const override {
    return Device(at::kCUDA, current_device);
  }
  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < count_devices(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) {
      current_device = device.index();
    }
  }
  Device exchangeDevice(Device device) const override {
    Device previous = getDevice();
    setDevice(device);
    return previous;
  }
  void synchronizeDevice(DeviceIndex device) const override {
    wait_until_idle(device < 0 ? current_device : device);
  }

  Stream getStream(Device device) const override {
    return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
  }
  Stream getDefaultStream(Device device) const override {
    return getStream(device);
  }
  Stream getNewStream(Device device, int priority) const override {
    return getStream(device);
  }
  Stream getStreamFromGlobalPool(Device device, bool high_priority) const override {
    return getStream(device);
  }
  Stream exchangeStream(Stream stream) const override {
    return stream;
  }
  bool queryStream(const Stream& stream) const override {
    return busy_until[stream.device_index()].load() <= Clock::now();
  }
  void synchronizeStream(const Stream& stream) const override {
    wait_until_idle(stream.device_index());
  }

  void record(void** event, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    if (*event == nullptr) {
      *event = new Clock::time_point;
    }
    time_of(*event) = std::max(Clock::now(), busy_until[stream.device_index()].load());
  }
  void destroyEvent(void* event, DeviceIndex) const noexcept override {
    delete static_cast<Clock::time_point*>(event);
  }
  void block(void* event, const Stream&) const override {}
  bool queryEvent(void* event) const override {
    return event == nullptr || time_of(event) <= Clock::now();
  }
  void synchronizeEvent(void* event) const override {
    if (event != nullptr) {
      std::this_thread::sleep_until(time_of(event));
    }
  }
  double elapsedTime(void* first, void* second, DeviceIndex) const override {
    return std::chrono::duration<double, std::milli>(time_of(second) - time_of(first)).count();
  }

 private:
  static Clock::time_point& time_of(void* event) {
    return *static_cast<Clock::time_point*>(event);
  }
};

}  // namespace standin
