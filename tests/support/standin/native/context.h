// The loss of CUDA's context. After an assertion has failed in a kernel, CUDA refuses all work
// until the process ends: see `cudaErrorAssert` in its Runtime API.
#pragma once

#include <c10/util/Exception.h>

#include <atomic>
#include <chrono>

namespace standin {

using Clock = std::chrono::steady_clock;

constexpr int CUDA_ERROR_ASSERT = 710;
// As in torch, the message has several lines.
constexpr const char* ASSERT_MESSAGE =
    "CUDA error: device-side assert triggered\n"
    "CUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace "
    "below might be incorrect.\n"
    "For debugging consider passing CUDA_LAUNCH_BLOCKING=1\n";

constexpr Clock::time_point NEVER = Clock::time_point::max();
std::atomic<Clock::time_point> context_lost_at = NEVER;

// Lose the context at the time when the failing kernel runs, unless an earlier kernel fails too.
void lose_context(Clock::time_point time) {
  context_lost_at = std::min(time, context_lost_at.load());
}

bool is_context_lost() {
  Clock::time_point lost_at = context_lost_at;
  return lost_at != NEVER && lost_at <= Clock::now();
}

void check_context() {
  if (is_context_lost()) {
    throw c10::AcceleratorError({__func__, __FILE__, __LINE__}, CUDA_ERROR_ASSERT, ASSERT_MESSAGE);
  }
}

}  // namespace standin
