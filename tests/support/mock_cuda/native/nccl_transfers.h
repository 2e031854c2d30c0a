// Move slices of data between the user's memory and the slots of connections.
#pragma once

#include <deque>
#include <optional>

#include "nccl_connections.h"
#include "nccl_reductions.h"

namespace mock::nccl {

// As much data as is handled at once. It is made of what is received, of `input`, or of both. It is
// then sent, stored at `output`, or both.
struct Slice {
  bool is_received = false;
  bool is_sent = false;
  const char* input = nullptr;
  char* output = nullptr;
  size_t bytes = 0;
};

// The slices of one send, receive or collective on one channel, in their order.
struct Transfer {
  Connection source;
  Connection target;
  std::deque<Slice> slices;
  uint64_t steps_per_slice = 1;
  std::optional<Reduction> reduction;
  // The size of a connection's buffer for the protocol LL, or 0 if the protocol is Simple.
  size_t ll_buffer_bytes = 0;

  // Move the slices that need not wait, and return whether there were any.
  //
  // src/device/prims_simple.h: after an abort a kernel copies nothing, but goes on counting steps.
  // So the other end takes old bytes for new ones, unless a proxy thread stands between.
  bool advance(bool is_aborted) {
    bool has_advanced = false;
    while (!slices.empty() && (is_aborted || is_ready(slices.front()))) {
      if (!is_aborted) {
        copy(slices.front());
      }
      count_steps(slices.front());
      slices.pop_front();
      has_advanced = true;
    }
    return has_advanced;
  }

 private:
  bool uses_ll() const {
    return ll_buffer_bytes != 0;
  }

  bool is_ready(const Slice& slice) const {
    if (slice.is_sent && !target.has_room(steps_per_slice)) {
      return false;
    }
    if (!slice.is_received) {
      return true;
    }
    if (uses_ll()) {
      return source.has_ll_data(slice.bytes, ll_buffer_bytes);
    }
    return source.has_data(steps_per_slice);
  }

  void copy(const Slice& slice) const {
    // Only sends and receives use LL, so such a slice is either sent or received.
    if (uses_ll() && slice.is_sent) {
      target.write_ll(slice.input, slice.bytes, ll_buffer_bytes);
      return;
    }
    if (uses_ll()) {
      source.read_ll(slice.output, slice.bytes, ll_buffer_bytes);
      return;
    }

    const char* received = slice.is_received ? source.find_slot() : nullptr;
    char* result = slice.is_sent ? target.find_slot() : slice.output;
    bool is_stored = slice.output != nullptr;
    if (slice.input == nullptr) {
      std::memmove(result, received, slice.bytes);
    } else if (reduction) {
      reduction->apply(slice.input, received, result, slice.bytes, is_stored);
    } else {
      std::memmove(result, slice.input, slice.bytes);
    }
    if (slice.is_sent && is_stored) {
      std::memmove(slice.output, result, slice.bytes);
    }
  }

  void count_steps(const Slice& slice) const {
    if (slice.is_sent && uses_ll()) {
      target.report_size(Connection::count_ll_words(slice.bytes) * sizeof(uint64_t));
      target.step() += steps_per_slice;
    } else if (slice.is_sent) {
      target.report_size(slice.bytes);
      target.step() += steps_per_slice;
      target.tail() = target.step();
    }
    if (slice.is_received) {
      source.step() += steps_per_slice;
      source.head() = source.step();
    }
  }
};

}  // namespace mock::nccl
