#include "nh_hash.hpp"

#include "base/common.hpp"

namespace paropt {
namespace {

// A word is paired with the one half a chunk later, so that the loop vectorizes.
std::uint64_t nh_sum(const std::uint8_t* chunk, const std::uint8_t* key) {
  constexpr std::size_t kHalf = kNhChunkBytes / 2;
  const auto keyed = [=](std::size_t at) -> std::uint32_t {
    return load<std::uint32_t>(chunk + at) + load<std::uint32_t>(key + at);
  };
  std::uint64_t sum = 0;
  for (std::size_t at = 0; at < kHalf; at += 4) sum += std::uint64_t{keyed(at)} * keyed(at + kHalf);
  return sum;
}

}  // namespace

void nh_hash(const std::uint8_t* data, std::size_t chunks, const std::uint8_t* key,
             std::uint64_t* sums) {
  for (std::size_t i = 0; i < 2 * chunks; ++i) {
    sums[i] = nh_sum(data + i / 2 * kNhChunkBytes, key + i % 2 * kNhChunkBytes);
  }
}

}  // namespace paropt
