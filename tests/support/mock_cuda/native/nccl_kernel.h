// Do the work of NCCL's kernel, on the thread of a stream.
//
// NCCL's host side decides everything: peers, channels, buffers and chunk sizes. It gives each
// channel a list of batches of work. The kernel only copies and reduces, and counts steps.
#pragma once

#include <bit>

#include "nccl_point_to_point.h"
#include "nccl_rings.h"
#include "settings.h"

namespace mock::nccl {

// Work whose transfers progress independently: one collective, or some sends and receives.
struct Batch {
  work_batch::Flags flags;
  std::vector<const char*> works;
};

inline std::vector<int> list_set_bits(uint64_t mask) {
  std::vector<int> positions;
  for (; mask != 0; mask &= mask - 1) {
    positions.push_back(std::countr_zero(mask));
  }
  return positions;
}

// Descriptions of work lie in the kernel's arguments if they fit, and otherwise in a ring buffer.
inline const char* find_work(const char* arguments, uint32_t offset) {
  if (kernel_arguments::WORK_STORAGE.of(arguments) == kernel_arguments::STORED_IN_ARGUMENTS) {
    return arguments + offset;
  }
  const char* buffer = kernel_arguments::WORK_BUFFER.of(arguments);
  return buffer + (offset & kernel_arguments::WORK_MASK.of(arguments));
}

// Read a channel's linked list of batches, which begins with the batch at `index`.
inline std::deque<Batch> read_batches(const char* arguments, size_t index) {
  std::deque<Batch> batches;
  bool is_continuation = false;
  while (true) {
    const char* batch = arguments + kernel_arguments::SIZE + index * work_batch::SIZE;
    work_batch::Flags flags = work_batch::FLAGS.of(batch);
    bool is_collective = flags.work_type == work_batch::COLLECTIVE;
    if (!is_collective && flags.work_type != work_batch::POINT_TO_POINT) {
      refuse("registered buffers, or grouped broadcasts");
    }

    size_t work_bytes = is_collective ? release->collective.size : p2p_work::SIZE;
    for (int position : list_set_bits(work_batch::WORK_MASK.of(batch))) {
      // Collectives share their connections, so each gets a batch of its own.
      if (is_collective || !is_continuation) {
        batches.push_back({flags});
      }
      uint32_t offset = work_batch::FIRST_OFFSET.of(batch) + position * work_bytes;
      batches.back().works.push_back(find_work(arguments, offset));
      is_continuation = true;
    }

    if (flags.distance_to_next == 0) {
      return batches;
    }
    index += flags.distance_to_next;
    is_continuation = flags.is_continued;
  }
}

// What one block of the kernel does: the batches of one channel, one after the other.
struct ThreadBlock {
  Channel channel;
  std::deque<Batch> batches;
  std::vector<Transfer> transfers;

  bool has_ended() const {
    return batches.empty() && transfers.empty();
  }

  // Do what need not wait, and return whether there was any such thing.
  bool advance(bool is_aborted) {
    if (is_aborted) {
      batches.clear();
    }
    bool has_advanced = false;
    if (transfers.empty() && !batches.empty()) {
      transfers = plan(batches.front());
      batches.pop_front();
      has_advanced = true;
    }
    for (Transfer& transfer : transfers) {
      has_advanced |= transfer.advance(is_aborted);
    }
    std::erase_if(transfers, [](const Transfer& transfer) { return transfer.slices.empty(); });
    return has_advanced;
  }

 private:
  std::vector<Transfer> plan(const Batch& batch) const {
    if (batch.flags.work_type == work_batch::POINT_TO_POINT) {
      return plan_sends_and_receives(channel, batch.works);
    }
    return {RingPlanner(channel, batch.works.front(), batch.flags.function_id).plan()};
  }
};

inline void run_kernel(const char* arguments) {
  const char* communicator = kernel_arguments::COMMUNICATOR.of(arguments);
  std::vector<ThreadBlock> blocks;
  for (int channel_id : list_set_bits(kernel_arguments::CHANNEL_MASK.of(arguments))) {
    Channel channel{communicator, channel_id};
    blocks.push_back({channel, read_batches(arguments, blocks.size())});
  }

  bool is_aborted = false;
  int idle_turns = 0;
  while (!blocks.empty()) {
    bool has_advanced = false;
    for (ThreadBlock& block : blocks) {
      has_advanced |= block.advance(is_aborted);
    }
    std::erase_if(blocks, [](const ThreadBlock& block) { return block.has_ended(); });
    if (has_advanced) {
      idle_turns = 0;
      continue;
    }

    // src/device/primitives.h: a kernel looks at the abort flag only while it waits.
    is_aborted = is_aborted || *kernel_communicator::ABORT_FLAG.of(communicator) != 0;
    ++idle_turns;
    sleep_for(idle_turns < 50 ? 0.00005 : 0.002);
  }
}

}  // namespace mock::nccl
