// Turn NCCL's description of a send and a receive into transfers.
//
// Each end cuts a message by its own description: into parts for the channels, and each part into
// chunks. Nothing compares the two ends, so different settings may give wrong values.
#pragma once

#include <vector>

#include "nccl_transfers.h"

namespace mock::nccl {

enum Direction { SEND, RECEIVE };

// src/include/device.h: the parts of a message begin at multiples of this.
constexpr size_t PART_ALIGNMENT = 4096;

// A chunk's size is stored as a float of eight bits, three of which are its mantissa.
inline size_t decode_chunk_size(uint8_t code) {
  size_t mantissa = code % 8;
  size_t exponent = code / 8;
  if (exponent == 0) {
    return mantissa;
  }
  return (8 + mantissa) << (exponent - 1);
}

// Return the transfer of the part that `channel` carries in one direction, if there is one.
inline std::optional<Transfer> plan_part(
    const Channel& channel, const char* work, Direction direction) {
  size_t channel_count = p2p_work::CHANNEL_COUNT.of(work);
  size_t part = (channel.id + channel_count - p2p_work::FIRST_CHANNEL.of(work)) % channel_count;
  size_t part_count = p2p_work::PART_COUNTS.of(work)[direction];
  if (part >= part_count) {
    return std::nullopt;
  }

  size_t message_bytes = p2p_work::BYTES.of(work)[direction];
  size_t part_bytes = round_up(divide_up(message_bytes, part_count), PART_ALIGNMENT);
  size_t start = std::min(part * part_bytes, message_bytes);
  size_t stop = std::min(start + part_bytes, message_bytes);
  char* message = p2p_work::ADDRESSES.of(work)[direction];
  int peer = p2p_work::PEERS.of(work)[direction];

  // A message to the own rank needs no connection. The same work describes its receive.
  if (peer == kernel_communicator::RANK.of(channel.communicator)) {
    if (direction == SEND) {
      char* destination = p2p_work::ADDRESSES.of(work)[RECEIVE];
      std::memmove(destination + start, message + start, stop - start);
    }
    return std::nullopt;
  }

  Transfer transfer;
  if (direction == SEND) {
    transfer.target = channel.find_connection_to(peer, Channel::FOR_POINT_TO_POINT);
  } else {
    transfer.source = channel.find_connection_from(peer, Channel::FOR_POINT_TO_POINT);
  }
  if (p2p_work::FLAGS.of(work) & p2p_work::USES_LL[direction]) {
    transfer.ll_buffer_bytes = kernel_communicator::LL_BUFFER_BYTES.of(channel.communicator);
  }

  // An empty part takes one step too.
  size_t chunk_bytes = decode_chunk_size(p2p_work::CHUNK_SIZES.of(work)[direction]);
  do {
    size_t bytes = std::min(chunk_bytes, stop - start);
    if (direction == SEND) {
      transfer.slices.push_back({.is_sent = true, .input = message + start, .bytes = bytes});
    } else {
      transfer.slices.push_back({.is_received = true, .output = message + start, .bytes = bytes});
    }
    start += bytes;
  } while (start < stop);
  return transfer;
}

inline std::vector<Transfer> plan_sends_and_receives(
    const Channel& channel, const std::vector<const char*>& works) {
  std::vector<Transfer> transfers;
  for (const char* work : works) {
    if (p2p_work::FLAGS.of(work) & p2p_work::IS_REGISTERED) {
      refuse("registered buffers");
    }
    for (Direction direction : {SEND, RECEIVE}) {
      if (std::optional<Transfer> transfer = plan_part(channel, work, direction)) {
        transfers.push_back(std::move(*transfer));
      }
    }
  }
  return transfers;
}

}  // namespace mock::nccl
