// The CRC-32 of bytes on the device. A CRC is the remainder of a polynomial: each thread computes
// the remainder of a piece and multiplies it by x^(8 * number of bytes after the piece). Their sum
// is the CRC.
#pragma once

#include "cuda/cuda_common.cuh"
#include "kernels/common/message_format.hpp"

namespace paropt::cuda::crc_kernels {

constexpr std::uint32_t kOne = 0x80000000;
constexpr unsigned kPiece = 256;  // bytes per thread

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

// x^(8 * bytes).
PAROPT_HOST_DEVICE inline std::uint32_t power_of_bytes(const Powers& powers, std::uint64_t bytes) {
  std::uint32_t power = kOne;
  for (unsigned i = 0; bytes != 0; bytes >>= 1, ++i) {
    if ((bytes & 1) != 0) power = product(power, powers.at[i]);
  }
  return power;
}

// Add the CRC to *crc, by a row of the grid. The four bytes at `hole` count as zeros.
__device__ inline void add_crc(const std::uint8_t* data, std::size_t size, const Powers& powers,
                               std::size_t hole, std::uint32_t* crc) {
  __shared__ std::uint32_t table[256];  // the register after a byte
  for (unsigned i = threadIdx.x; i < 256; i += kThreads) {
    std::uint32_t entry = i;
    for (int bit = 0; bit < 8; ++bit) entry = times_x(entry);
    table[i] = entry;
  }
  __syncthreads();
  // One thread adds the contribution of the register's initial value and the final complement.
  std::uint32_t mine = grid_thread() == 0 ? ~product(0xffffffff, power_of_bytes(powers, size)) : 0;
  for (std::size_t piece = grid_thread(); piece * kPiece < size; piece += grid_threads()) {
    const std::size_t first = piece * kPiece;
    const std::size_t end = first + kPiece < size ? first + kPiece : size;
    std::uint32_t part = 0;
    for (std::size_t i = first; i < end; ++i) {
      const bool in_hole = i >= hole && i < hole + 4;
      part = table[(part ^ (in_hole ? 0u : data[i])) & 255] ^ part >> 8;
    }
    mine ^= product(part, power_of_bytes(powers, size - end));
  }
  for (unsigned by = kWarp / 2; by > 0; by /= 2) mine ^= __shfl_xor_sync(kAllLanes, mine, by);
  if (lane_number() == 0) atomicXor(crc, mine);
}

}  // namespace paropt::cuda::crc_kernels
