#include "quantize.hpp"

#include <algorithm>
#include <type_traits>

#include "base/ranges.hpp"
#include "quantize_scalars.hpp"

namespace paropt {

constexpr std::size_t kGroup = kValueGroup;
constexpr std::size_t kBatch = 4096;  // values whose codes fit the L1 cache

}  // namespace paropt

#define PAROPT_LOOPS "kernels/common/nontemporal_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/quantize_loops.hpp"
#include "base/foreach_isa.hpp"
#undef PAROPT_LOOPS
#define PAROPT_LOOPS "kernels/quantization/half_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt {
namespace {

constexpr std::size_t kChunk = 65536;  // values per thread and step; a multiple of kBatch

// From this number of values on the codes bypass the caches, which cannot hold input and output.
constexpr std::size_t kStreamFrom = std::size_t{1} << 22;

// Non-temporal stores are not ordered with others.
void finish_streaming() {
#if PAROPT_X86
  _mm_sfence();
#endif
}

struct Job {
  ValueType type;
  const float* values;
  float* residual;
  std::size_t count;
  std::uint64_t seed;
  std::uint8_t *scales, *codes;
  std::size_t groups_before = 0;

  // Quantise the values [first, end), where first is a multiple of kBatch.
  QuantizeCounts range(std::size_t first, std::size_t end) const {
    const float* x = values + first;
    float* rest = residual == nullptr ? nullptr : residual + first;
    std::uint8_t* to = codes + first * code_bits(type) / 8;
    const bool stream = count >= kStreamFrom;
    if (type == ValueType::float16) {
      return PAROPT_DISPATCH_AVX2(quantize_half<Float16>(x, rest, end - first, to, stream));
    }
    if (type == ValueType::bfloat16) {
      return PAROPT_DISPATCH_AVX2(quantize_half<BFloat16>(x, rest, end - first, to, stream));
    }
    QuantizeCounts counts;
    for (; first < end; first += kBatch) {
      counts.nonfinite += batch(first, std::min(kBatch, end - first)).nonfinite;
    }
    return counts;
  }

  // Quantise at most kBatch values with scales. The codes are first written to a buffer in the
  // cache, in whole groups: padding becomes zeros, as spare bits must be.
  QuantizeCounts batch(std::size_t first, std::size_t part) const {
    alignas(64) std::uint8_t made[kBatch];
    const QuantizeCounts counts = encode(first, part, made);
    std::uint8_t* to = codes + first * code_bits(type) / 8;
    const std::size_t bytes = (part * code_bits(type) + 7) / 8;
    if (count < kStreamFrom) {
      std::memcpy(to, made, bytes);
    } else {
      PAROPT_DISPATCH_AVX2(stream_bytes(to, made, bytes));
    }
    return counts;
  }

  QuantizeCounts encode(std::size_t first, std::size_t part, std::uint8_t* made) const {
    const float* x = values + first;
    float* rest = residual == nullptr ? nullptr : residual + first;
    const std::size_t group = groups_before + first / kGroup;
    std::uint8_t* scale = scales + group * sizeof(float);
    switch (type) {
      case ValueType::int8:
        return PAROPT_DISPATCH(
            quantize_scaled<ValueType::int8>(x, rest, part, seed, group, scale, made));
      case ValueType::qsgd4:
        return PAROPT_DISPATCH(
            quantize_scaled<ValueType::qsgd4>(x, rest, part, seed, group, scale, made));
      case ValueType::sign:
        return PAROPT_DISPATCH_AVX2(
            quantize_scaled<ValueType::sign>(x, rest, part, seed, group, scale, made));
      default:
        return PAROPT_DISPATCH_AVX2(
            quantize_scaled<ValueType::two_bit>(x, rest, part, seed, group, scale, made));
    }
  }
};

}  // namespace

QuantizeCounts quantize(ValueType type, const float* values, float* residual, std::size_t count,
                        std::uint64_t seed, std::uint8_t* out) {
  const Job job = {type, values, residual, count, seed, out, out + scale_bytes(type, count)};
  const std::size_t threads = count <= kBatch ? 1 : threads_for(count);
  if (threads == 1 && 0 < count && count < kStreamFrom) return job.range(0, count);
  std::atomic<std::size_t> saturated{0}, nonfinite{0};
  parallel_shares(count, kBatch, threads, [&](std::size_t first, std::size_t end) {
    for (; first < end; first += kChunk) {
      const QuantizeCounts counts = job.range(first, std::min(end, first + kChunk));
      if (counts.saturated > 0) saturated += counts.saturated;
      if (counts.nonfinite > 0) nonfinite += counts.nonfinite;
    }
    finish_streaming();
  });
  return {saturated, nonfinite};
}

void quantize_part(ValueType type, const float* values, float* residual, std::size_t total,
                   std::size_t first, std::size_t count, std::uint64_t seed, std::uint8_t* out) {
  std::uint8_t* const codes = out + scale_bytes(type, total) + first * code_bits(type) / 8;
  Job{type, values, residual, count, seed, out, codes, first / kGroup}.range(0, count);
}

static void dequantize_range(ValueType type, const std::uint8_t* data, std::size_t total,
                             std::size_t first, std::size_t count, float* out) {
  if (type == ValueType::float32) {
    std::memcpy(out, data + first * sizeof(float), count * sizeof(float));
    return;
  }
  if (type == ValueType::float16) {
    PAROPT_DISPATCH_AVX2(dequantize_half<Float16>(data + 2 * first, count, out));
    return;
  }
  if (type == ValueType::bfloat16) {
    PAROPT_DISPATCH_AVX2(dequantize_half<BFloat16>(data + 2 * first, count, out));
    return;
  }
  const std::uint8_t* codes = data + scale_bytes(type, total);
  while (count > 0) {
    const std::size_t part = std::min(count, kGroup - first % kGroup);
    const float scale = load<float>(data + first / kGroup * sizeof(float));
    if (type == ValueType::int8) {
      PAROPT_DISPATCH_AVX2(dequantize_int8(codes, first, part, scale, out));
    } else if (type == ValueType::qsgd4) {
      PAROPT_DISPATCH_AVX2(dequantize_qsgd4(codes, first, part, scale, out));
    } else if (type == ValueType::sign) {
      PAROPT_DISPATCH(dequantize_sign(codes, first, part, scale, out));
    } else {
      PAROPT_DISPATCH_AVX2(dequantize_two_bit(codes, first, part, scale, out));
    }
    first += part;
    out += part;
    count -= part;
  }
}

void dequantize(ValueType type, const std::uint8_t* data, std::size_t total, std::size_t first,
                std::size_t count, float* out) {
  parallel_ranges(count, kBatch, count, [=](std::size_t from, std::size_t end) {
    dequantize_range(type, data, total, first + from, end - from, out + from);
  });
}

void validate_values(ValueType type, const std::uint8_t* data, std::size_t total) {
  const std::size_t spare = (8 - total * code_bits(type) % 8) % 8;
  if (spare == 0) return;
  if (data[value_bytes(type, total) - 1] >> (8 - spare) != 0) {
    throw FormatError("spare bits after the values must be zero");
  }
}

}  // namespace paropt
