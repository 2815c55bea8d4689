// The shuffles and shifts of bit_packing_loops.hpp, for each width of the numbers. A block of the
// packed codec is too short to compute them for.
#pragma once

#include <array>
#include <cstdint>

namespace paropt {

constexpr unsigned kMaxVectorPack = 14;    // 2^width is a signed factor of 16 bits
constexpr unsigned kMaxVectorUnpack = 25;  // the bits of a number lie within 4 bytes
constexpr unsigned kMaxWordUnpack = 9;     // within 2 bytes

// Four numbers take width / 2 bytes and so many bits.
constexpr unsigned odd_bits(unsigned width) { return 4 * (width % 2); }

struct alignas(32) PackPlan {
  std::uint32_t factors[8], up[8];
  std::uint64_t down[4];
  std::uint8_t second_four[32];
};

struct alignas(32) UnpackPlan {
  std::uint32_t bytes[8], shifts[8], mask[8];
};

struct alignas(32) WordPlan {
  std::uint16_t bytes[16], up[16];
};

constexpr auto kPackPlans = [] {
  std::array<PackPlan, kMaxVectorPack + 1> plans{};
  for (unsigned width = 0; width <= kMaxVectorPack; ++width) {
    PackPlan& plan = plans[width];
    for (unsigned i = 0; i < 8; ++i) plan.factors[i] = 1 | 0x10000u << width;
    for (unsigned i = 0; i < 8; i += 2) plan.up[i] = 32 - 2 * width;
    for (unsigned i = 0; i < 4; ++i) plan.down[i] = 32 - 2 * width - i % 2 * odd_bits(width);
    for (unsigned i = 0; i < 32; ++i) {
      const unsigned byte = i % 16 - width / 2;
      plan.second_four[i] = static_cast<std::uint8_t>(byte < 8 ? 8 + byte : 0x80);  // 0x80: zero
    }
  }
  return plans;
}();

constexpr auto kUnpackPlans = [] {
  std::array<UnpackPlan, kMaxVectorUnpack + 1> plans{};
  for (unsigned width = 0; width <= kMaxVectorUnpack; ++width) {
    for (unsigned i = 0; i < 8; ++i) {
      const unsigned bit = i % 4 * width + i / 4 * odd_bits(width);
      plans[width].bytes[i] = bit / 8 * 0x01010101 + 0x03020100;
      plans[width].shifts[i] = bit % 8;
      plans[width].mask[i] = (1u << width) - 1;
    }
  }
  return plans;
}();

constexpr auto kWordPlans = [] {
  std::array<WordPlan, kMaxWordUnpack + 1> plans{};
  for (unsigned width = 0; width <= kMaxWordUnpack; ++width) {
    for (unsigned i = 0; i < 16; ++i) {
      const unsigned bit = i % 8 * width;
      plans[width].bytes[i] = static_cast<std::uint16_t>(bit / 8 * 0x0101 + 0x0100);
      plans[width].up[i] = static_cast<std::uint16_t>(1u << (16 - width - bit % 8));
    }
  }
  return plans;
}();

}  // namespace paropt
