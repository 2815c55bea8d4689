// The contract is in tolerance.hpp.
#include "tolerance.hpp"

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>
#include <utility>

#include "base/common.hpp"
#include "base/parallel.hpp"

namespace paropt::tolerance {
namespace {

constexpr int kFraction = 52;  // bits of a double
constexpr int kBias = 1023;

PAROPT_ALWAYS_INLINE double from_bits(std::uint64_t bits) {
  return load<double>(reinterpret_cast<const std::uint8_t*>(&bits));
}

PAROPT_ALWAYS_INLINE double power_of_two(int exponent) {
  return from_bits(static_cast<std::uint64_t>(exponent + kBias) << kFraction);
}

// The content of a header.
struct Scale {
  bool is_signed;
  bool is_coarse;
  int exponent;
  double bound;

  PAROPT_ALWAYS_INLINE std::uint32_t offset(int width) const {
    return std::uint32_t{is_signed} << (width - 1);
  }

  PAROPT_ALWAYS_INLINE Header header() const {
    const Header rounded_up = ceil_div(key_of(bound), std::uint64_t{1} << (63 - kBoundBits));
    return Header{is_signed} << 31 | Header{is_coarse} << 30 | (exponent + kBias) << kBoundBits |
           rounded_up;
  }
};

// Of a record that is not rejected.
template <class T>
PAROPT_ALWAYS_INLINE Scale scale_of(const std::uint8_t* record) {
  const std::uint64_t header = load<Header>(record);
  const int exponent = static_cast<int>(header >> kBoundBits & 0x7ff) - kBias;
  if (exponent < kMinExponent<T> || exponent > kMaxExponent<T>) {
    throw FormatError("a block has a step outside its dtype's range; the message is damaged");
  }
  return {header >> 31 != 0, (header >> 30 & 1) != 0, exponent,
          from_bits(header << (64 - kBoundBits) >> 1)};
}

// The exponent of the smallest step with peak <= (2^bits - 1) * step.
template <class T>
PAROPT_ALWAYS_INLINE int exponent_for(double peak, int bits) {
  // This carries into the exponent if the peak is less than a step below a power of two.
  const std::uint64_t raised = key_of(peak) + (std::uint64_t{1} << (kFraction + 1 - bits)) - 1;
  return std::max(static_cast<int>(raised >> kFraction) - kBias + 1 - bits, kMinExponent<T>);
}

template <class T, std::size_t kBytes>
struct VectorOf {
  typedef T Type __attribute__((vector_size(kBytes)));
};

}  // namespace
}  // namespace paropt::tolerance

#define PAROPT_LOOPS "kernels/tolerance/tolerance_loops.hpp"
#include "base/foreach_isa.hpp"

namespace paropt::tolerance {

// The work of a block. Doubles repay a lower clock sooner than floats.
template <class T>
constexpr std::size_t kWords = kBlock * sizeof(T) / 4;

template <class T>
void encode(const T* own, const std::uint8_t* arrived, std::size_t blocks, const Hop& hop,
            std::uint8_t* records) {
  const StandardArithmetic standard;
  PAROPT_DISPATCH_BY_LENGTH(blocks * kWords<T>, encode_blocks(own, arrived, blocks, hop, records));
}

template <class T>
void decode(const std::uint8_t* records, std::size_t blocks, int width, T* out) {
  const StandardArithmetic standard;
  PAROPT_DISPATCH_BY_LENGTH(blocks * kWords<T>, decode_blocks(records, blocks, width, out));
}

const Kernels& kernels() {
  static const Kernels table{{encode<float>, decode<float>}, {encode<double>, decode<double>}};
  return table;
}

}  // namespace paropt::tolerance
