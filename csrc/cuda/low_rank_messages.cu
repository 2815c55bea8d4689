// The streams of a chunk become messages, and messages become sums; see low_rank.cuh.
//
// A block of threads takes a record of the residual, and a warp one of the other streams.
#include "cuda/block_records.cuh"
#include "cuda/few_bits_rows.cuh"

#ifndef __CUDACC_RTC__
#include "cuda_common.cuh"
#include "low_rank.cuh"
#endif

namespace paropt::cuda {
namespace low_rank_kernels {

using few_bits_kernels::Bytewise;
using few_bits_kernels::kEach;
using low_rank::kCoefficientBits;
using low_rank::kSmallBits;

struct Stream {
  float* values;
  const std::size_t* starts;  // the first value of each record, and then the end
  const std::size_t* bounds;  // the first record of each shard, and then the end
  std::size_t* offsets;       // of the records in a message
  std::size_t records;        // 0 if the message lacks this stream
  std::size_t first, count;   // the records of this launch, which may wrap around the end
};

struct Transfer {
  Stream small, coefficients, flags, residual;
  std::size_t shards, kept;
  const std::uint8_t* arrived;
  std::size_t senders, stride, skipped;  // the place of the message `skipped` holds none
  std::uint8_t* out;
  std::size_t origin;  // the offset in a whole message at which those of `arrived` and `out` begin
  unsigned* intact;    // an invalid record clears it
};

// One record of a launch. Called with the number of a sender, it returns the bytes from there.
struct Slot {
  const Transfer& transfer;
  float* values;
  unsigned n;
  std::size_t offset;

  __device__ __forceinline__ Slot(const Transfer& of, const Stream& stream, std::size_t number)
      : transfer(of) {
    std::size_t record = stream.first + number;
    if (record >= stream.records) record -= stream.records;
    values = stream.values + stream.starts[record];
    n = stream.starts[record + 1] - stream.starts[record];
    offset = stream.offsets[record] - transfer.origin;
  }

  __device__ __forceinline__ const std::uint8_t* operator()(std::size_t sender) const {
    return transfer.arrived + (sender + (sender >= transfer.skipped)) * transfer.stride + offset;
  }
};

// Write the offsets of a stream's records in one shard, and move `offset` behind them.
template <class BytesOf>
__device__ __forceinline__ void place(const Stream& stream, std::size_t shard, std::size_t& offset,
                                      BytesOf bytes_of) {
  if (stream.records == 0) return;
  const std::size_t end = stream.bounds[shard + 1];
  for (std::size_t first = stream.bounds[shard]; first < end; first += kThreads) {
    const std::size_t i = first + threadIdx.x;
    unsigned bytes = i < end ? bytes_of(stream.starts[i + 1] - stream.starts[i]) : 0, all;
    bytes = block_sum_below(bytes, all);
    if (i < end) stream.offsets[i] = offset + bytes;
    offset += all;
  }
}

// One block places all records. If the host did, it might have to wait for their copy.
__global__ void place_kernel(const Transfer transfer) {
  using few_bits::Layout;
  for (std::size_t shard = 0, at = 0; shard < transfer.shards; ++shard) {
    place(transfer.small, shard, at, [](unsigned) { return Layout<kSmallBits>::kBytes; });
    place(transfer.coefficients, shard, at,
          [](unsigned) { return Layout<kCoefficientBits>::kBytes; });
    place(transfer.flags, shard, at, [](unsigned n) { return n / 8; });
    place(transfer.residual, shard, at, [&](unsigned n) { return Record(n, transfer.kept).bytes; });
  }
}

template <int kBits, bool kFeedback>
__device__ __forceinline__ void transfer_row(const Slot slot) {
  const std::size_t senders = slot.transfer.senders;
  std::uint8_t* const out = slot.transfer.out;
  float x[kEach];
  few_bits_kernels::mean_of_rows<kBits, Bytewise>(senders, x, slot);  // -0 without senders
#pragma unroll
  for (unsigned k = 0, i = lane_number(); k < kEach; ++k, i += kWarp) {
    x[k] = i < slot.n ? (out ? slot.values[i] : 0) + static_cast<float>(senders) * x[k] : 0;
    if (i < slot.n && !out) slot.values[i] = x[k];
  }
  if (!out) return;
  const auto keep = [&](unsigned k, float code, float scale) {
    const unsigned i = k * kWarp + lane_number();
    if (kFeedback && i < slot.n) slot.values[i] = x[k] - code * scale;
  };
  few_bits_kernels::write_row<kBits, Bytewise>(x, !kFeedback, out + slot.offset, keep);
}

__device__ __forceinline__ void transfer_flags(const Slot slot) {
  static_assert(low_rank::kFlagWord == kWarp);
  unsigned word = 0;
  for (std::size_t i = 0; i < slot.transfer.senders; ++i) word |= load<unsigned>(slot(i));
  if (slot.transfer.out) {
    word |= __ballot_sync(kAllLanes, slot.values[lane_number()] > 0);
    if (lane_number() == 0) store(slot.transfer.out + slot.offset, word);
  } else {
    slot.values[lane_number()] = static_cast<float>(word >> lane_number() & 1);
  }
}

// With `out`, the next two kernels add what has arrived to the values, and pack them. Without it,
// they overwrite the values with the sum of what has arrived.
__global__ void dense_records_kernel(const Transfer transfer) {
  const std::size_t second = transfer.small.count, third = second + transfer.coefficients.count;
  const std::size_t end = third + transfer.flags.count;
  for (std::size_t i = grid_thread() / kWarp; i < end; i += grid_threads() / kWarp) {
    if (i < second) {
      transfer_row<kSmallBits, false>({transfer, transfer.small, i});
    } else if (i < third) {
      transfer_row<kCoefficientBits, true>({transfer, transfer.coefficients, i - second});
    } else {
      transfer_flags({transfer, transfer.flags, i - third});
    }
  }
}

__global__ void sparse_records_kernel(const Transfer transfer) {
  __shared__ SharedBlock x;
  const Slot slot(transfer, transfer.residual, blockIdx.x);
  const Record record(slot.n, transfer.kept);
  if (!sum_records(x, record, transfer.senders, slot)) atomicAnd(transfer.intact, 0u);
  bool finite = true;
  const auto own = [&](unsigned i) { return transfer.out ? slot.values[i] : 0; };
  in_batches<8>(threadIdx.x, kThreads, slot.n, own, [&](unsigned i, float value) {
    if (transfer.out) x[i] += value;
    if (transfer.senders > 0) slot.values[i] = x[i];
    finite &= is_finite(x[i]);
  });
  if (transfer.out) write_record(x, record, finite, slot.values, transfer.out + slot.offset);
}

}  // namespace low_rank_kernels

#ifndef __CUDACC_RTC__
bool launch_on_messages(const NamedLaunch& call) {
  using namespace low_rank_kernels;
  static const std::map<std::string, void (*)(Transfer)> kernels = {
      {"place", place_kernel},
      {"dense_records", dense_records_kernel},
      {"sparse_records", sparse_records_kernel}};
  return launch_named(kernels, call);
}
#endif

}  // namespace paropt::cuda
