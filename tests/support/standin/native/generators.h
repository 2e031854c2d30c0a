// Random generators. Their state is CUDA's, a seed and an offset; their numbers are not.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>

#include "driver.h"

namespace standin {

class Generator : public c10::GeneratorImpl {
 public:
  explicit Generator(DeviceIndex device)
      : GeneratorImpl(Device(at::kCUDA, device), c10::DispatchKeySet(c10::DispatchKey::CUDA)) {}

  static c10::DeviceType device_type() {
    return at::kCUDA;
  }

  // Return a CPU generator that draws the numbers of one operator, and advance the offset.
  at::Generator draw() {
    std::lock_guard guard(mutex_);
    // The CPU's generator uses the low 32 bits of a seed, so all of the state is mixed into those.
    uint64_t mixed = state_.seed * 0x9E3779B97F4A7C15 + state_.offset;
    mixed = (mixed ^ (mixed >> 32)) * 0xBF58476D1CE4E5B9;
    state_.offset += 4;  // CUDA's offsets are multiples of 4
    return at::detail::createCPUGenerator(mixed >> 32);
  }

  void set_current_seed(uint64_t seed) override {
    state_ = {seed, 0};
  }
  uint64_t current_seed() const override {
    return state_.seed;
  }
  uint64_t seed() override {
    set_current_seed(c10::detail::getNonDeterministicRandom(true));
    return state_.seed;
  }
  void set_offset(uint64_t offset) override {
    state_.offset = offset;
  }
  uint64_t get_offset() const override {
    return state_.offset;
  }
  void set_state(const c10::TensorImpl& bytes) override {
    at::detail::check_rng_state(bytes);
    TORCH_CHECK(bytes.numel() == sizeof(State), "RNG state is wrong size");
    std::memcpy(&state_, bytes.data(), sizeof(State));
  }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    at::TensorBase bytes = at::detail::empty_cpu({int64_t(sizeof(State))}, at::kByte);
    std::memcpy(bytes.mutable_data_ptr(), &state_, sizeof(State));
    return bytes.getIntrusivePtr();
  }

 private:
  struct State {
    uint64_t seed = c10::default_rng_seed_val;
    uint64_t offset = 0;
  };
  State state_;

  Generator* clone_impl() const override {
    auto* copy = new Generator(device().index());
    copy->state_ = state_;
    return copy;
  }
};

// Python makes these, as `torch.cuda.default_generators`, when CUDA is initialised.
auto* default_generators = new at::Generator[MAX_DEVICES];

}  // namespace standin
