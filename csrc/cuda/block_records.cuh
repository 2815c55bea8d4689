// The Top-k of up to kSyncBlock entries and their Elias-Fano record, with values of two bits.
//
// A block of threads holds the entries in shared memory, and all its threads call each function.
// The bytes are those of kernels/topk/block_sync.hpp, and may begin at any address.
#pragma once

#include "cuda/subspace.cuh"
#include "kernels/quantization/quantize_scalars.hpp"

namespace paropt::cuda::low_rank_kernels {

// Where the parts of the record of n entries begin, in bytes; the low bits come first.
struct Record {
  unsigned n, k, low_bits = 0, high_at = 0, scales_at = 0, codes_at, bytes;

  __device__ __forceinline__ Record(unsigned length, unsigned kept)
      : n(length), k(ceil_div(length * kept, kSyncBlock)) {
    if (k < n) {
      low_bits = 31 - __clz(n / k);
      high_at = ceil_div(k * low_bits, 8);
      scales_at = high_at + ceil_div(k + ((n - 1) >> low_bits), 8);
    }
    codes_at = scales_at + ceil_div(k, kValueGroup) * sizeof(float);
    bytes = codes_at + ceil_div(k, 4);
  }
};

struct SharedBlock {
  // With a gap after every 32, threads that read consecutive runs use different banks.
  float entries[kSyncBlock + kSyncBlock / kWarp];
  std::uint16_t positions[kSyncBlock];

  __device__ __forceinline__ float& operator[](unsigned i) { return entries[i + i / kWarp]; }
  __device__ __forceinline__ unsigned key(unsigned i) { return bits_of((*this)[i]) << 1; }
};

// All entries above a key are selected, and the first `ties` that have it.
struct Cutoff {
  unsigned key, ties;
};

// Radix selection, byte by byte: T. Alabi et al., "Fast k-selection algorithms for graphics
// processing units", ACM Journal of Experimental Algorithmics 17, 2012.
__device__ __forceinline__ Cutoff find_threshold(SharedBlock& x, Record record) {
  constexpr unsigned kBins = 256;
  __shared__ unsigned histogram[kBins];
  __shared__ Cutoff narrowed;
  Cutoff cut = {0, record.k};
#pragma unroll 1
  for (int shift = 24; shift >= 0 && record.k < record.n; shift -= 8) {
    for (unsigned bin = threadIdx.x; bin < kBins; bin += kThreads) histogram[bin] = 0;
    __syncthreads();
    for (unsigned i = threadIdx.x; i < record.n; i += kThreads) {
      const unsigned bin = (x.key(i) ^ cut.key) >> shift;
      if (bin < kBins) atomicAdd(&histogram[bin], 1u);
    }
    __syncthreads();
    for (unsigned first = 0, passed = 0, all; first < kBins; first += kThreads, passed += all) {
      const unsigned bin = kBins - 1 - first - threadIdx.x,
                     count = bin < kBins ? histogram[bin] : 0;
      const unsigned above = passed + block_sum_below(count, all);
      if (above < cut.ties && cut.ties <= above + count) {
        narrowed = {cut.key | bin << shift, cut.ties - above};
      }
    }
    __syncthreads();
    cut = narrowed;
  }
  return cut;
}

// Write the ascending positions of the k largest magnitudes; ties go to the lowest positions.
__device__ __forceinline__ void select_positions(SharedBlock& x, Record record) {
  constexpr unsigned kRun = kSyncBlock / kThreads, kTie = 1 << 16;  // one scan counts both kinds
  const Cutoff cut = find_threshold(x, record);
  const unsigned first = threadIdx.x * kRun, end = at_most(first + kRun, record.n);
  unsigned counts = 0, all;
  for (unsigned i = first; i < end; ++i) counts += x.key(i) == cut.key ? kTie : x.key(i) > cut.key;
  counts = block_sum_below(counts, all);
  unsigned ties = counts / kTie, at = counts % kTie + at_most(ties, cut.ties);
  for (unsigned i = first; i < end; ++i) {
    if (x.key(i) == cut.key ? ties++ < cut.ties : x.key(i) > cut.key) x.positions[at++] = i;
  }
  __syncthreads();
}

__device__ __forceinline__ void set_bits(unsigned* words, unsigned at, unsigned bits) {
  const std::uint64_t moved = std::uint64_t{bits} << at % 32;
  atomicOr(words + at / 32, static_cast<unsigned>(moved));
  if (moved >> 32 != 0) atomicOr(words + at / 32 + 1, static_cast<unsigned>(moved >> 32));
}

// A team quantizes a group of the selected entries, and leaves their errors in the residual.
__device__ __forceinline__ void quantize_group(SharedBlock& x, Record record, unsigned group,
                                               unsigned* words, float* residual) {
  const unsigned first = group * kValueGroup, count = at_most(kValueGroup, record.k - first);
  const auto size = [&](unsigned i) { return fabsf(x[x.positions[first + i]]); };
  float largest = 0;
  for (unsigned i = team_lane(); i < count; i += kTeam) largest = fmaxf(largest, size(i));
  largest = team_fold(largest, [](float a, float b) { return fmaxf(a, b); });
  const float by = sum_factor(largest);
  const float all = team_total(count, [&](unsigned i) { return size(i) * by; });
  const float limit = two_bit_threshold(all / (static_cast<float>(count) * by), largest);
  const float small =
      team_total(count, [&](unsigned i) { return size(i) > limit ? 0 : size(i) * by; });
  const unsigned found = team_total<unsigned>(count, [&](unsigned i) { return size(i) > limit; });
  const float scale = two_magnitudes(small, all, by, count, found);
  if (team_lane() == 0) set_bits(words, 8 * record.scales_at + 32 * group, bits_of(scale));
  for (unsigned i = first + team_lane(); i < first + count; i += kTeam) {
    const float value = x[x.positions[i]] + 0.0f;  // no -0
    const unsigned code = (fabsf(value) > limit ? 1 : 0) | (value < 0 ? 2 : 0);
    set_bits(words, 8 * record.codes_at + 2 * i, code);
    residual[x.positions[i]] = value - two_bit_value(code, scale);
  }
}

// Move the largest entries from a residual, of which x is a copy, into a record. That of a block
// that is not finite on some thread is zero. It begins with a barrier.
__device__ __forceinline__ void write_record(SharedBlock& x, Record record, bool finite,
                                             float* residual, std::uint8_t* out) {
  __shared__ unsigned words[5 * kSyncBlock / 32];  // a record has under 5 bits per entry
  for (unsigned i = threadIdx.x; 4 * i < record.bytes; i += kThreads) words[i] = 0;
  if (!__syncthreads_or(!finite)) {
    select_positions(x, record);
    for (unsigned i = threadIdx.x; i < record.k && record.k < record.n; i += kThreads) {
      const unsigned high = x.positions[i] >> record.low_bits;
      set_bits(words, i * record.low_bits, x.positions[i] - (high << record.low_bits));
      set_bits(words, 8 * record.high_at + high + i, 1);
    }
    for (unsigned group = team_number(); group * kValueGroup < record.k; group += kTeams) {
      quantize_group(x, record, group, words, residual);
    }
    __syncthreads();
  }
  for (unsigned i = threadIdx.x; i < record.bytes; i += kThreads)
    out[i] = words[i / 4] >> i % 4 * 8;
}

// Return whether there are k positions that ascend and lie within the block.
__device__ __forceinline__ bool read_positions(Record record, const std::uint8_t* data,
                                               std::uint16_t* positions) {
  unsigned found = 0;
  for (unsigned first = record.high_at, all; first < record.scales_at; first += kThreads) {
    const unsigned at = first + threadIdx.x;
    unsigned ones = at < record.scales_at ? data[at] : 0;
    unsigned i = found + block_sum_below<unsigned>(__popc(ones), all);
    for (; ones != 0 && i < record.k; ones &= ones - 1, ++i) {
      const unsigned high = 8 * (at - record.high_at) + __ffs(ones) - 1 - i,
                     bit = i * record.low_bits;
      const unsigned low = load<unsigned>(data + bit / 8) >> bit % 8;  // a scale follows at least
      positions[i] = at_most(high << record.low_bits | low % (1u << record.low_bits), record.n);
    }
    found += all;
  }
  __syncthreads();
  if (found != record.k) return false;
  bool wrong = false;
  for (unsigned i = threadIdx.x; i < record.k; i += kThreads) {
    wrong |= positions[i] >= (i + 1 < record.k ? positions[i + 1] : record.n);
  }
  return !__syncthreads_or(wrong);
}

// Write the sum of some records, in their order; return whether all are valid. Any bytes are safe.
template <class RecordOf>
__device__ __forceinline__ bool sum_records(SharedBlock& x, Record record, unsigned count,
                                            RecordOf record_of) {
  for (unsigned i = threadIdx.x; i < record.n; i += kThreads) x[i] = 0;
  for (unsigned message = 0; message < count; ++message) {
    const std::uint8_t* const data = record_of(message);
    if (record.k < record.n && !read_positions(record, data, x.positions)) return false;
    for (unsigned i = threadIdx.x; i < record.k; i += kThreads) {
      const float scale = load<float>(data + record.scales_at + i / kValueGroup * sizeof(float));
      const unsigned code = data[record.codes_at + i / 4] >> i % 4 * 2 & 3;
      x[record.k < record.n ? x.positions[i] : i] += two_bit_value(code, scale);
    }
    __syncthreads();
  }
  return true;
}

}  // namespace paropt::cuda::low_rank_kernels
