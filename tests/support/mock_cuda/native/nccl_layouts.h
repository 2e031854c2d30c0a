// Where the private structures of NCCL keep what its kernel reads.
//
// Each namespace stands for one structure, and each comment names a member of it. The numbers come
// from the debug information in NVIDIA's wheels. The README says how to add a release.
#pragma once

#include <atomic>
#include <cstdint>
#include <cstdio>
#include <cstdlib>

namespace mock::nccl {

// A member of a structure, which lies `offset` bytes after the structure's start.
template <typename Value>
struct Field {
  size_t offset;

  Value& of(const char* structure) const {
    return *reinterpret_cast<Value*>(const_cast<char*>(structure) + offset);
  }
};

// -- what differs between releases ----------------------------------------------------------------

// struct ncclConnFifo, by which the kernel and NCCL's proxy thread tell each other about a slot.
struct FifoEntryLayout {
  size_t size;
  Field<volatile int> slot_offset;         // offset, or its lower half
  Field<std::atomic<int64_t>> sent_bytes;  // size
};

// struct ncclDevWorkColl, which describes one collective.
struct CollectiveLayout {
  size_t size;
  Field<char*> output;                 // recvbuff
  Field<const char*> input;            // sendbuff
  Field<size_t[3]> counts;             // cbd.countLo, cbd.countMid, cbd.countHi
  Field<uint64_t> chunk_grains;        // cbd.chunkGrainsLo, cbd.chunkGrainsMid, cbd.chunkGrainsHi
  Field<uint64_t> reduction_argument;  // redOpArg
};

struct Release {
  int version;  // as `ncclGetVersion` gives it
  FifoEntryLayout fifo_entry;
  CollectiveLayout collective;
};

constexpr Release RELEASES[] = {
    {22809, {24, {4}, {8}}, {96, {8}, {16}, {56}, {80}, {88}}},
    {22907, {24, {4}, {8}}, {96, {8}, {16}, {56}, {80}, {88}}},
    {23007, {24, {4}, {8}}, {128, {24}, {32}, {80}, {104}, {112}}},
    {23203, {32, {8}, {16}}, {96, {8}, {16}, {56}, {80}, {88}}},
};

// The release that this process has loaded.
inline const Release* release;

// -- what all of those releases share -------------------------------------------------------------

// struct ncclDevKernelArgs. The batches follow it.
namespace kernel_arguments {
constexpr size_t SIZE = 32;
constexpr Field<const char*> COMMUNICATOR{0};  // comm
constexpr Field<uint64_t> CHANNEL_MASK{8};     // channelMask
constexpr Field<uint8_t> WORK_STORAGE{16};     // workStorageType
constexpr Field<uint32_t> WORK_MASK{20};       // workMask
constexpr Field<const char*> WORK_BUFFER{24};  // workBuf
constexpr uint8_t STORED_IN_ARGUMENTS = 0;     // ncclDevWorkStorageTypeArgs
}  // namespace kernel_arguments

// struct ncclDevWorkBatch
namespace work_batch {
struct Flags {
  uint32_t distance_to_next : 14;  // nextJump
  uint32_t is_continued : 1;       // nextExtends
  uint32_t work_type : 2;          // workType
  uint32_t function_id : 11;       // funcId
};
constexpr size_t SIZE = 16;
constexpr Field<Flags> FLAGS{0};
constexpr Field<uint32_t> FIRST_OFFSET{4};  // offsetBase
constexpr Field<uint64_t> WORK_MASK{8};     // offsetBitset
constexpr uint32_t POINT_TO_POINT = 0;      // ncclDevWorkTypeP2p
constexpr uint32_t COLLECTIVE = 1;          // ncclDevWorkTypeColl
}  // namespace work_batch

// struct ncclDevWorkP2p, which describes a send and a receive. Each array has the send first.
namespace p2p_work {
constexpr size_t SIZE = 48;
constexpr Field<char*[2]> ADDRESSES{0};           // sendAddr, recvAddr
constexpr Field<size_t[2]> BYTES{16};             // sendBytes, recvBytes
constexpr Field<int[2]> PEERS{32};                // sendRank, recvRank
constexpr Field<uint8_t> CHANNEL_COUNT{40};       // nP2pChannels
constexpr Field<uint8_t> FIRST_CHANNEL{41};       // channelBase
constexpr Field<uint8_t[2]> PART_COUNTS{42};      // nSendChannels, nRecvChannels
constexpr Field<uint8_t[2]> CHUNK_SIZES{44};      // sendChunkSize_u32fp8, recvChunkSize_u32fp8
constexpr Field<uint8_t> FLAGS{46};               // from sendProtoLL on
constexpr uint8_t USES_LL[2] = {1 << 0, 1 << 1};  // sendProtoLL, recvProtoLL
constexpr uint8_t IS_REGISTERED = 0b111100;       // sendNetReg, recvNetReg, sendIpcReg, recvIpcReg
}  // namespace p2p_work

// struct ncclDevWorkColl. `CollectiveLayout` has its other members.
namespace collective_work {
constexpr Field<uint8_t> FIRST_CHANNEL{0};  // channelLo
constexpr Field<uint8_t> LAST_CHANNEL{1};   // channelHi
constexpr Field<uint8_t> FLAGS{3};          // from redOpArgIsPtr on
constexpr Field<int> ROOT{4};               // root
constexpr uint8_t HAS_FACTOR_ON_GPU = 0b1;  // redOpArgIsPtr
constexpr uint8_t IS_REGISTERED = 0b110;    // regUsed, netRegUsed
constexpr int CHUNK_GRAINS_BITS = 21;       // the width of cbd.chunkGrainsLo
}  // namespace collective_work

// struct ncclKernelComm
namespace kernel_communicator {
constexpr Field<int> RANK{0};                        // rank
constexpr Field<int> RANK_COUNT{4};                  // nRanks
constexpr Field<int> LL_BUFFER_BYTES{16};            // buffSizes[NCCL_PROTO_LL]
constexpr Field<volatile uint32_t*> ABORT_FLAG{48};  // abortFlag
constexpr Field<const char*> CHANNELS{56};           // channels
}  // namespace kernel_communicator

// struct ncclDevChannel
namespace device_channel {
constexpr size_t SIZE = 368;
constexpr Field<const char**> PEERS{0};  // peers
constexpr Field<const int*> RING{16};    // ring.userRanks
}  // namespace device_channel

// struct ncclConnInfo. A struct ncclDevChannelPeer holds two to send, and then two to receive.
namespace connection_info {
constexpr size_t SIZE = 152;
constexpr Field<std::atomic<uint64_t>*> LL_BUFFER{0};  // buffs[NCCL_PROTO_LL]
constexpr Field<char*> SIMPLE_BUFFER{16};              // buffs[NCCL_PROTO_SIMPLE]
constexpr Field<std::atomic<uint64_t>*> TAIL{48};      // tail
constexpr Field<std::atomic<uint64_t>*> HEAD{56};      // head
constexpr Field<int> SLOT_BYTES{72};                   // stepSize
constexpr Field<const char*> FIFO{96};                 // connFifo
constexpr Field<uint64_t> STEP{104};                   // step
}  // namespace connection_info

// struct ncclConnFifo. `FifoEntryLayout` has its other members.
namespace fifo_entry {
constexpr Field<volatile int> MODE{0};  // mode
constexpr int HAS_OFFSET = 1;           // NCCL_MODE_OFFSET
}  // namespace fifo_entry

// End the process, since NCCL asks for something that the mock lacks.
[[noreturn]] inline void refuse(const char* what) {
  std::fprintf(stderr, "mock CUDA: NCCL needs %s, which is not emulated\n", what);
  std::abort();
}

}  // namespace mock::nccl
