// Turn NCCL's description of a collective into a transfer along a channel's ring.
//
// A rank receives only from the one before it in the ring, and sends only to the one after it. The
// number of steps must be what NCCL's proxy thread expects, since that thread is the real one.
#pragma once

#include "nccl_functions.h"
#include "nccl_transfers.h"

namespace mock::nccl {

class RingPlanner {
 public:
  RingPlanner(const Channel& channel, const char* work, int function_id)
      : channel_(channel), work_(work), function_(identify_function(function_id)) {}

  Transfer plan() {
    uint8_t flags = collective_work::FLAGS.of(work_);
    if (flags & collective_work::IS_REGISTERED) {
      refuse("registered buffers");
    }
    if (flags & collective_work::HAS_FACTOR_ON_GPU) {
      refuse("a factor of a reduction that lies on the GPU");
    }
    if (function_.reduction) {
      transfer_.reduction = function_.reduction;
      transfer_.reduction->argument = release->collective.reduction_argument.of(work_);
    }
    connect();

    Part part = find_part();
    bool is_all_reduce = function_.collective == Collective::ALL_REDUCE;
    size_t round_bytes = is_all_reduce ? size_ * part.chunk_bytes : part.chunk_bytes;
    for (size_t start = part.start; start < part.stop; start += round_bytes) {
      size_t bytes = std::min(round_bytes, part.stop - start);
      switch (function_.collective) {
        case Collective::BROADCAST:
          add_broadcast(start, bytes);
          break;
        case Collective::REDUCE:
          add_reduce(start, bytes);
          break;
        case Collective::ALL_GATHER:
          add_all_gather(start, bytes, part.bytes_per_rank);
          break;
        case Collective::REDUCE_SCATTER:
          add_reduce_scatter(start, bytes, part.bytes_per_rank);
          break;
        case Collective::ALL_REDUCE:
          add_all_reduce(start, bytes);
          break;
      }
    }
    return std::move(transfer_);
  }

 private:
  // src/include/collectives.h: a collective without a root has chunks of two slices.
  static constexpr uint64_t STEPS_PER_SLICE = 2;
  static constexpr uint64_t STEPS_PER_CHUNK = 4;
  // src/include/device.h: the protocol Simple counts the size of a chunk in these units.
  static constexpr size_t GRAIN_BYTES = 512;
  static constexpr size_t ALIGNMENT = 16;

  // The range of bytes that this channel carries.
  struct Part {
    size_t start;
    size_t stop;
    size_t chunk_bytes;
    size_t bytes_per_rank;  // of all channels together
  };

  bool has_root() const {
    Collective collective = function_.collective;
    return collective == Collective::BROADCAST || collective == Collective::REDUCE;
  }

  // A collective that only copies counts in bytes.
  size_t get_item_bytes() const {
    return function_.reduction ? function_.reduction->get_item_bytes() : 1;
  }

  // Return the rank whose data takes so many hops to come here.
  int find_rank_before(int hops) const {
    return ring_[(2 * size_ - hops) % size_];
  }

  int count_hops_from(int rank) const {
    int hops_to_rank = std::find(ring_, ring_ + size_, rank) - ring_;
    return (size_ - hops_to_rank) % size_;
  }

  void connect() {
    transfer_.source = channel_.find_connection_from(find_rank_before(1), Channel::FOR_COLLECTIVES);
    transfer_.target = channel_.find_connection_to(ring_[1], Channel::FOR_COLLECTIVES);
    if (has_root()) {
      return;
    }
    // A chunk begins at a multiple of its steps. The skipped slots count as emptied.
    transfer_.steps_per_slice = STEPS_PER_SLICE;
    transfer_.target.step() = round_up(transfer_.target.step(), STEPS_PER_CHUNK);
    transfer_.source.step() = round_up(transfer_.source.step(), STEPS_PER_CHUNK);
    transfer_.source.head() = transfer_.source.step();
  }

  // The work has one count and chunk size for its first channel, one for its last channel, and one
  // for each channel between them.
  Part find_part() const {
    enum Place { FIRST, MIDDLE, LAST };
    int first_channel = collective_work::FIRST_CHANNEL.of(work_);
    int last_channel = collective_work::LAST_CHANNEL.of(work_);
    const size_t* counts = release->collective.counts.of(work_);

    Place place = FIRST;
    size_t count_before = 0;
    if (channel_.id != first_channel) {
      place = channel_.id == last_channel ? LAST : MIDDLE;
      count_before = counts[FIRST] + counts[MIDDLE] * (channel_.id - first_channel - 1);
    }
    int middle_channels = std::max(0, last_channel - first_channel - 1);
    size_t total_count = counts[FIRST] + counts[MIDDLE] * middle_channels + counts[LAST];

    constexpr int BITS = collective_work::CHUNK_GRAINS_BITS;
    uint64_t all_grains = release->collective.chunk_grains.of(work_);
    size_t grains = (all_grains >> (BITS * place)) % (1 << BITS);
    return {
        .start = count_before * get_item_bytes(),
        .stop = (count_before + counts[place]) * get_item_bytes(),
        .chunk_bytes = grains * GRAIN_BYTES,
        .bytes_per_rank = total_count * get_item_bytes(),
    };
  }

  // The data goes from the root once around the ring.
  void add_broadcast(size_t start, size_t bytes) {
    int hops = count_hops_from(collective_work::ROOT.of(work_));
    bool is_root = hops == 0;
    add_chunk({
        .is_received = !is_root,
        .is_sent = hops < size_ - 1,
        .input = is_root ? input_ + start : nullptr,
        .output = output_ + start,
        .bytes = bytes,
    });
  }

  // The rank after the root begins, and each rank adds its own values.
  void add_reduce(size_t start, size_t bytes) {
    int hops = count_hops_from(collective_work::ROOT.of(work_));
    bool is_root = hops == 0;
    add_chunk({
        .is_received = hops != 1,
        .is_sent = !is_root,
        .input = input_ + start,
        .output = is_root ? output_ + start : nullptr,
        .bytes = bytes,
    });
  }

  // Each rank's data goes once around the ring.
  void add_all_gather(size_t start, size_t bytes, size_t bytes_per_rank) {
    for (int hops = 0; hops < size_; ++hops) {
      bool is_own = hops == 0;
      add_chunk({
          .is_received = !is_own,
          .is_sent = hops < size_ - 1,
          .input = is_own ? input_ + start : nullptr,
          .output = output_ + find_rank_before(hops) * bytes_per_rank + start,
          .bytes = bytes,
      });
    }
  }

  // Each rank's result begins at the rank after it, and grows on its way around the ring.
  void add_reduce_scatter(size_t start, size_t bytes, size_t bytes_per_rank) {
    for (int hops = 1; hops <= size_; ++hops) {
      bool is_own = hops == size_;
      add_chunk({
          .is_received = hops > 1,
          .is_sent = !is_own,
          .input = input_ + find_rank_before(hops) * bytes_per_rank + start,
          .output = is_own ? output_ + start : nullptr,
          .bytes = bytes,
      });
    }
  }

  // The range is cut into a chunk for each rank. A chunk goes around the ring once to be reduced,
  // and once more to be stored by all ranks.
  void add_all_reduce(size_t start, size_t bytes) {
    size_t chunk_bytes = round_up(divide_up(bytes, size_), ALIGNMENT);
    int own_place = count_hops_from(0);
    int last_hop = 2 * size_ - 1;
    for (int hops = 1; hops <= last_hop; ++hops) {
      int chunk = (own_place + 2 * size_ - hops) % size_;
      size_t offset = std::min(bytes, chunk * chunk_bytes);
      add_chunk({
          .is_received = hops > 1,
          .is_sent = hops < last_hop,
          .input = hops <= size_ ? input_ + start + offset : nullptr,
          .output = hops >= size_ ? output_ + start + offset : nullptr,
          .bytes = std::min(chunk_bytes, bytes - offset),
      });
    }
  }

  // Without a root, the proxy thread expects two slices for each chunk, even for an empty one.
  void add_chunk(const Slice& chunk) {
    if (has_root()) {
      transfer_.slices.push_back(chunk);
      return;
    }
    size_t half_bytes = round_up(divide_up(chunk.bytes, 2), ALIGNMENT * get_item_bytes());
    Slice first = chunk;
    first.bytes = std::min(chunk.bytes, half_bytes);
    Slice second = chunk;
    second.bytes -= first.bytes;
    if (second.input != nullptr) {
      second.input += first.bytes;
    }
    if (second.output != nullptr) {
      second.output += first.bytes;
    }
    transfer_.slices.push_back(first);
    transfer_.slices.push_back(second);
  }

  const Channel channel_;
  const char* const work_;
  const DeviceFunction function_;
  const int size_ = kernel_communicator::RANK_COUNT.of(channel_.communicator);
  const int* const ring_ = channel_.get_ring();
  const char* const input_ = release->collective.input.of(work_);
  char* const output_ = release->collective.output.of(work_);
  Transfer transfer_;
};

}  // namespace mock::nccl
