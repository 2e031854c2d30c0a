// One end of a connection between two ranks, as NCCL's kernel sees it.
//
// A connection is a ring buffer of eight slots. Each end counts its steps, and the step selects the
// slot. The sender raises the tail when it has filled a slot, and the receiver raises the head when
// it has emptied one. Between hosts, the other end of the buffer is NCCL's proxy thread.
#pragma once

#include <algorithm>
#include <cstring>

#include "nccl_layouts.h"

namespace mock::nccl {

constexpr uint64_t SLOT_COUNT = 8;  // NCCL_STEPS

inline size_t divide_up(size_t size, size_t divisor) {
  return (size + divisor - 1) / divisor;
}

inline size_t round_up(size_t size, size_t unit) {
  return divide_up(size, unit) * unit;
}

class Connection {
 public:
  Connection() = default;
  explicit Connection(const char* info) : info_(info) {}

  uint64_t& step() const {
    return connection_info::STEP.of(info_);
  }

  std::atomic<uint64_t>& tail() const {
    return *connection_info::TAIL.of(info_);
  }

  std::atomic<uint64_t>& head() const {
    return *connection_info::HEAD.of(info_);
  }

  bool has_room(uint64_t steps) const {
    return step() + steps <= head() + SLOT_COUNT;
  }

  // Tell the proxy thread, if there is one, how many bytes of the current slot it has to send.
  void report_size(size_t bytes) const {
    if (const char* entry = find_fifo_entry()) {
      release->fifo_entry.sent_bytes.of(entry) = bytes;
    }
  }

  // -- the protocol Simple ------------------------------------------------------------------------

  bool has_data(uint64_t steps) const {
    return step() + steps <= tail();
  }

  // Connections may share a buffer. The proxy thread then chooses the place of each slot.
  char* find_slot() const {
    char* buffer = connection_info::SIMPLE_BUFFER.of(info_);
    const char* entry = find_fifo_entry();
    if (entry != nullptr && fifo_entry::MODE.of(entry) == fifo_entry::HAS_OFFSET) {
      return buffer + release->fifo_entry.slot_offset.of(entry);
    }
    return buffer + step() % SLOT_COUNT * connection_info::SLOT_BYTES.of(info_);
  }

  // -- the protocol LL, for small messages --------------------------------------------------------
  //
  // It has no tail. Each word of a slot holds four bytes of data, and above them a flag that is the
  // number of the step. Words go in pairs.

  static size_t count_ll_words(size_t bytes) {
    return 2 * divide_up(bytes, 2 * LL_DATA_BYTES);
  }

  bool has_ll_data(size_t bytes, size_t buffer_bytes) const {
    std::atomic<uint64_t>* words = find_ll_slot(buffer_bytes);
    auto is_written = [&](uint64_t word) { return word >> 32 == get_ll_flag(); };
    return std::all_of(words, words + count_ll_words(bytes), is_written);
  }

  void write_ll(const char* source, size_t bytes, size_t buffer_bytes) const {
    std::atomic<uint64_t>* words = find_ll_slot(buffer_bytes);
    for (size_t index = 0; index < count_ll_words(bytes); ++index) {
      size_t start = std::min(bytes, index * LL_DATA_BYTES);
      uint32_t data = 0;
      std::memcpy(&data, source + start, std::min(LL_DATA_BYTES, bytes - start));
      words[index] = uint64_t(get_ll_flag()) << 32 | data;
    }
  }

  void read_ll(char* target, size_t bytes, size_t buffer_bytes) const {
    std::atomic<uint64_t>* words = find_ll_slot(buffer_bytes);
    for (size_t start = 0; start < bytes; start += LL_DATA_BYTES) {
      uint32_t data = words[start / LL_DATA_BYTES];
      std::memcpy(target + start, &data, std::min(LL_DATA_BYTES, bytes - start));
    }
  }

 private:
  static constexpr size_t LL_DATA_BYTES = 4;

  const char* find_fifo_entry() const {
    const char* fifo = connection_info::FIFO.of(info_);
    if (fifo == nullptr) {
      return nullptr;
    }
    return fifo + step() % SLOT_COUNT * release->fifo_entry.size;
  }

  uint32_t get_ll_flag() const {
    return step() + 1;
  }

  std::atomic<uint64_t>* find_ll_slot(size_t buffer_bytes) const {
    size_t words_per_slot = buffer_bytes / SLOT_COUNT / sizeof(uint64_t);
    return connection_info::LL_BUFFER.of(info_) + step() % SLOT_COUNT * words_per_slot;
  }

  const char* info_ = nullptr;
};

// One of a communicator's channels. Each has its own connections, and carries a part of a message.
struct Channel {
  // Two ranks have one connection for collectives, and another for sends and receives.
  enum Purpose { FOR_COLLECTIVES, FOR_POINT_TO_POINT, PURPOSE_COUNT };

  const char* communicator;
  int id;

  Connection find_connection_to(int peer, Purpose purpose) const {
    return find_connection(peer, purpose);
  }

  Connection find_connection_from(int peer, Purpose purpose) const {
    return find_connection(peer, PURPOSE_COUNT + purpose);
  }

  // Return the ranks in the order of this channel's ring, beginning with the own one.
  const int* get_ring() const {
    return device_channel::RING.of(find_structure());
  }

 private:
  const char* find_structure() const {
    return kernel_communicator::CHANNELS.of(communicator) + id * device_channel::SIZE;
  }

  Connection find_connection(int peer, int index) const {
    const char* connections = device_channel::PEERS.of(find_structure())[peer];
    return Connection(connections + index * connection_info::SIZE);
  }
};

}  // namespace mock::nccl
