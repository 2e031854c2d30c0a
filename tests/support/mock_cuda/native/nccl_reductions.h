// The arithmetic of collectives that reduce.
#pragma once

#include <bit>
#include <cstring>
#include <type_traits>

#include "nccl_layouts.h"

namespace mock::nccl {

struct BFloat16 {
  uint16_t bits;

  // Round to the nearest value, and a tie to the even one.
  BFloat16(float value) {
    uint32_t wide = std::bit_cast<uint32_t>(value);
    uint32_t is_odd = (wide >> 16) & 1;
    bits = (wide + 0x7fff + is_odd) >> 16;
  }

  operator float() const {
    return std::bit_cast<float>(uint32_t(bits) << 16);
  }
};

// These are in the order of `ncclDataType_t`.
enum class DataType {
  INT8,
  UINT8,
  INT32,
  UINT32,
  INT64,
  UINT64,
  FLOAT16,
  FLOAT32,
  FLOAT64,
  BFLOAT16,
  FLOAT8_E4M3,
  FLOAT8_E5M2,
  COUNT,
};

// These are in the order of `ncclDevRedOp_t`. An average of floats is a sum of scaled values, and
// one of integers is a sum that is divided at the end.
enum class Operator { SUM, PRODUCT, MIN_OR_MAX, SCALED_SUM, DIVIDED_SUM, COUNT };

// Call `function` with a value of the C++ type in which NCCL reduces `type`. For signed integers
// that is the unsigned type.
template <typename Function>
auto call_with_type(DataType type, Function function) {
  switch (type) {
    case DataType::INT8:
    case DataType::UINT8:
      return function(uint8_t());
    case DataType::INT32:
    case DataType::UINT32:
      return function(uint32_t());
    case DataType::INT64:
    case DataType::UINT64:
      return function(uint64_t());
    case DataType::FLOAT16:
      return function(_Float16());
    case DataType::FLOAT32:
      return function(float());
    case DataType::FLOAT64:
      return function(double());
    case DataType::BFLOAT16:
      return function(BFloat16(0));
    default:
      refuse("a reduction of 8-bit floats");
  }
}

struct Reduction {
  Operator op;
  DataType type;
  // Its meaning depends on the operator. See `combine`, `scale` and `finish`.
  uint64_t argument = 0;

  size_t get_item_bytes() const {
    return call_with_type(type, [](auto item) { return sizeof item; });
  }

  // Reduce this rank's values with the received ones. `received` is null at the first rank.
  void apply(
      const char* own, const char* received, char* result, size_t bytes, bool is_last) const {
    call_with_type(type, [&]<typename Number>(Number) {
      auto* own_values = reinterpret_cast<const Number*>(own);
      auto* received_values = reinterpret_cast<const Number*>(received);
      auto* results = reinterpret_cast<Number*>(result);
      for (size_t index = 0; index < bytes / sizeof(Number); ++index) {
        Number value = scale(own_values[index]);
        if (received != nullptr) {
          value = combine(value, received_values[index]);
        }
        results[index] = is_last ? finish(value) : value;
      }
    });
  }

 private:
  template <typename Number>
  Number read_argument() const {
    return *reinterpret_cast<const Number*>(&argument);
  }

  template <typename Number>
  Number scale(Number value) const {
    return op == Operator::SCALED_SUM ? Number(value * read_argument<Number>()) : value;
  }

  template <typename Number>
  Number combine(Number first, Number second) const {
    if (op == Operator::PRODUCT) {
      return first * second;
    }
    if (op != Operator::MIN_OR_MAX) {
      return first + second;
    }
    if constexpr (std::is_integral_v<Number>) {
      // The argument is a mask that turns the wanted order into that of unsigned numbers.
      Number mask = read_argument<Number>();
      return Number(second ^ mask) < Number(first ^ mask) ? second : first;
    } else {
      bool wants_maximum = argument & 1;
      return (second < first) != wants_maximum ? second : first;
    }
  }

  // The argument's lowest bit says whether the type is signed, and the others hold the divisor.
  template <typename Number>
  Number finish(Number sum) const {
    if constexpr (std::is_integral_v<Number>) {
      if (op == Operator::DIVIDED_SUM) {
        bool is_signed = argument & 1;
        uint64_t divisor = argument >> 1;
        int64_t signed_sum = std::make_signed_t<Number>(sum);
        return is_signed ? Number(signed_sum / int64_t(divisor)) : Number(sum / divisor);
      }
    }
    return sum;
  }
};

}  // namespace mock::nccl
