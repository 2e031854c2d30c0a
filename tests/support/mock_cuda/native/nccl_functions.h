// Find out which collective a batch of work is.
//
// A batch has only the id of a device function. NCCL's table `ncclDevFuncRowToId` has such an id
// for each collective, operator, type, algorithm and protocol, in that order of nesting.
#pragma once

#include <algorithm>
#include <optional>
#include <span>

#include "nccl_reductions.h"

namespace mock::nccl {

enum class Collective { ALL_GATHER, BROADCAST, ALL_REDUCE, REDUCE, REDUCE_SCATTER };

struct DeviceFunction {
  Collective collective;
  std::optional<Reduction> reduction;
};

// NCCL's table, which is found when the library is loaded.
inline std::span<const int> function_id_by_row;

// The rows of one collective. src/device/generate.py lists them.
struct Rows {
  Collective collective;
  size_t algorithm_count;
  size_t ring_index;  // the place of Ring among those algorithms
};

constexpr size_t PROTOCOL_COUNT = 3;
constexpr size_t SIMPLE_INDEX = 2;
constexpr size_t TYPE_COUNT = size_t(DataType::COUNT);
constexpr size_t REDUCTION_COUNT = size_t(Operator::COUNT) * TYPE_COUNT;

// The table begins with one row for sends and receives, and then has these.
constexpr Rows COPYING_ROWS[] = {
    {Collective::ALL_GATHER, 4, 0},
    {Collective::BROADCAST, 1, 0},
};
// It ends with these, listed from the last one on, and with one row that is not used. What lies
// between the two groups differs between releases.
constexpr Rows REDUCING_ROWS[] = {
    {Collective::REDUCE_SCATTER, 4, 0},
    {Collective::REDUCE, 1, 0},
    {Collective::ALL_REDUCE, 6, 1},
};

inline DeviceFunction identify_function(int function_id) {
  size_t first_row = 1;
  for (const Rows& rows : COPYING_ROWS) {
    size_t row = first_row + rows.ring_index * PROTOCOL_COUNT + SIMPLE_INDEX;
    if (function_id_by_row[row] == function_id) {
      return {rows.collective};
    }
    first_row += rows.algorithm_count * PROTOCOL_COUNT;
  }

  first_row = function_id_by_row.size() - 1;
  for (const Rows& rows : REDUCING_ROWS) {
    size_t rows_per_reduction = rows.algorithm_count * PROTOCOL_COUNT;
    first_row -= REDUCTION_COUNT * rows_per_reduction;
    size_t first_ring_row = first_row + rows.ring_index * PROTOCOL_COUNT + SIMPLE_INDEX;
    for (size_t index = 0; index < REDUCTION_COUNT; ++index) {
      if (function_id_by_row[first_ring_row + index * rows_per_reduction] == function_id) {
        Reduction reduction{Operator(index / TYPE_COUNT), DataType(index % TYPE_COUNT)};
        return {rows.collective, reduction};
      }
    }
  }
  refuse("another algorithm than Ring, or another protocol than Simple");
}

}  // namespace mock::nccl
