// The CRC-32 of bytes on the device. A CRC is the remainder of a polynomial: each thread computes
// the remainder of a piece, which is multiplied by x^(8 * number of bytes after the piece). Their
// sum is the CRC.
#pragma once

#include "cuda/cuda_common.cuh"
#include "kernels/common/message_format.hpp"

namespace paropt::cuda::crc_kernels {

constexpr std::uint32_t kOne = 0x80000000;
constexpr unsigned kPiece = 128;  // bytes per thread

PAROPT_HOST_DEVICE constexpr std::uint32_t times_x(std::uint32_t a) {
  return (a & 1) != 0 ? a >> 1 ^ kCrcPolynomial : a >> 1;
}

// a * b modulo the polynomial.
PAROPT_HOST_DEVICE constexpr std::uint32_t product(std::uint32_t a, std::uint32_t b) {
  std::uint32_t result = 0;
  for (; a != 0; a <<= 1, b = times_x(b)) result ^= (a & kOne) != 0 ? b : 0;
  return result;
}

// at[i] is x^(8 * 2^i).
struct Powers {
  std::uint32_t at[64];
};

PAROPT_HOST_DEVICE constexpr Powers make_powers() {
  Powers powers{};
  std::uint32_t power = kOne;
  for (int i = 0; i < 8; ++i) power = times_x(power);
  for (std::uint32_t& entry : powers.at) entry = power, power = product(power, power);
  return powers;
}

// x^(8 * bytes), by a warp: each lane has the factors of two bits.
__device__ inline std::uint32_t power_of_bytes(const std::uint32_t* powers, std::uint64_t bytes) {
  const auto factor = [&](unsigned bit) { return (bytes >> bit & 1) != 0 ? powers[bit] : kOne; };
  std::uint32_t power = product(factor(lane_number() + kWarp), factor(lane_number()));
#pragma unroll 1
  for (unsigned by = kWarp / 2; by > 0; by /= 2) {
    power = product(power, __shfl_xor_sync(kAllLanes, power, by));
  }
  return power;
}

// The remainder of the bytes [first, end), of which the four at `hole` count as zeros.
__device__ inline std::uint32_t remainder_of(const std::uint8_t* data, std::size_t first,
                                             std::size_t end, std::size_t hole,
                                             const std::uint32_t* table) {
  std::uint32_t part = 0;
  const bool is_aligned = reinterpret_cast<std::uintptr_t>(data) % 8 == 0;
  if (is_aligned && end - first == kPiece && (hole >= end || hole + 4 <= first)) {
#pragma unroll 8
    for (unsigned i = 0; i < kPiece / 8; ++i) {
      const std::uint64_t word = reinterpret_cast<const std::uint64_t*>(data + first)[i];
      for (unsigned bit = 0; bit < 64; bit += 8)
        part = table[(part ^ word >> bit) & 255] ^ part >> 8;
    }
    return part;
  }
  for (std::size_t i = first; i < end; ++i) {
    const bool in_hole = i >= hole && i < hole + 4;
    part = table[(part ^ (in_hole ? 0u : data[i])) & 255] ^ part >> 8;
  }
  return part;
}

// Add the CRC to *crc, by a row of the grid. The four bytes at `hole` count as zeros.
__device__ inline void add_crc(const std::uint8_t* data, std::size_t size, const Powers& powers,
                               std::size_t hole, std::uint32_t* crc) {
  constexpr std::size_t kOfWarp = kWarp * kPiece;
  __shared__ std::uint32_t table[256], factors[64];  // the register after a byte; the powers
  if (blockIdx.x > 0 && blockIdx.x * kWarps * kOfWarp >= size) return;
  for (unsigned i = threadIdx.x; i < 256; i += kThreads) {
    std::uint32_t entry = i;
    for (int bit = 0; bit < 8; ++bit) entry = times_x(entry);
    table[i] = entry;
  }
  for (unsigned i = threadIdx.x; i < 64; i += kThreads) factors[i] = powers.at[i];
  __syncthreads();
  // One warp adds the contribution of the register's initial value and the final complement.
  std::uint32_t sum =
      grid_thread() < kWarp ? ~product(0xffffffff, power_of_bytes(factors, size)) : 0;
  for (std::size_t begin = grid_thread() / kWarp * kOfWarp; begin < size;
       begin += grid_threads() * kPiece) {
    const auto within = [=](std::size_t at) { return at < size ? at : size; };
    const std::size_t first = within(begin + lane_number() * kPiece), end = within(first + kPiece);
    const std::size_t last = within(begin + kOfWarp);
    std::uint32_t part = remainder_of(data, first, end, hole, table);
#pragma unroll 1
    for (unsigned bit = 0, after = last - end; after != 0; after >>= 1, ++bit) {
      if ((after & 1) != 0) part = product(part, factors[bit]);
    }
    for (unsigned by = kWarp / 2; by > 0; by /= 2) part ^= __shfl_xor_sync(kAllLanes, part, by);
    sum ^= product(part, power_of_bytes(factors, size - last));
  }
  if (lane_number() == 0 && sum != 0) atomicXor(crc, sum);
}

}  // namespace paropt::cuda::crc_kernels
