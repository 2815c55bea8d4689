// Quantisation of the values of a sparse message or of a dense vector.
//
// docs/reference/message-format.md specifies the bytes. float16 and bfloat16 are plain conversions.
// In the other types 256 values share a scale, and all scales come before all codes. With a
// residual, the same pass does error feedback: the rounding errors stay in the residual.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/common/message_sizes.hpp"

namespace paropt {

// Numbers of finite values beyond the range of a 16-bit type, and of infinite or NaN values.
struct QuantizeCounts {
  std::size_t saturated = 0, nonfinite = 0;
};

// Encode acc = values, or residual + values, into value_bytes bytes. The residual becomes acc minus
// the decoded values. A value that is not finite stays so in float16 and bfloat16. In the other
// types all 256 values that share its scale decode to NaN, and their residual becomes acc. The
// residual of the value itself becomes 0. The result depends on the seed (for qsgd4), not on the
// number of threads. `type` is neither float32 nor float64.
QuantizeCounts quantize(ValueType type, const float* values, float* residual, std::size_t count,
                        std::uint64_t seed, std::uint8_t* out);

// The same for the values [first, first + count) of `total`, which begin a group, on this thread.
// `values` and `residual` begin with them, and `out` is for all.
void quantize_part(ValueType type, const float* values, float* residual, std::size_t total,
                   std::size_t first, std::size_t count, std::uint64_t seed, std::uint8_t* out);

// Decode the values [first, first + count) of `total`, of any type but float64.
void dequantize(ValueType type, const std::uint8_t* data, std::size_t total, std::size_t first,
                std::size_t count, float* out);

// Throws FormatError unless the spare bits are zero. All other bytes are valid.
void validate_values(ValueType type, const std::uint8_t* data, std::size_t total);

}  // namespace paropt
