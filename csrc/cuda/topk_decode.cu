// The decoder of topk_ranges.cuh. Three kernels check all messages, and a fourth adds them.
//
// Sums of floats depend on their order. So a thread block owns a window of a range, and adds the
// entries of one message after the other to it.

#include "cuda/codec_kernels.cuh"
#include "cuda/crc_kernels.cuh"
#include "cuda/topk_layout.cuh"

namespace paropt::cuda::ranges {

using namespace codec_kernels;

struct Checksums {
  Count scales;
  std::uint32_t message;
};

// The argument of all kernels.
struct Inbox {
  Count* first_invalid;
  State* states;
  Checksums* checksums;
  Arrival* arrivals;
  PerRow<Count> starts, spans;
};

// A row of the table.
struct Message : Arrival {
  Work work;

  __device__ Message(const Inbox& inbox, unsigned row)
      : Arrival(inbox.arrivals[row]),
        work{inbox.states + row, nullptr, inbox.starts.data + row * inbox.starts.each,
             inbox.spans.data + row * inbox.spans.each} {}

  __device__ bool is(Codec one) const { return static_cast<Codec>(codec) == one; }
  __device__ bool has_blocks() const { return is(Codec::rice) || is(Codec::elias_fano); }
  __device__ bool fits() const { return size_fits(index_bytes, n, k, static_cast<Codec>(codec)); }
  __device__ ValueType type() const { return static_cast<ValueType>(value_type); }
  __device__ std::size_t size() const { return message_bytes(index_bytes, type(), k); }
  template <class U = std::uint8_t>
  __device__ const U* indices() const {
    return reinterpret_cast<const U*>(message + kHeaderBytes);
  }

  // Whether the padding after the indices and the spare bits after the values are zero.
  __device__ bool is_tidy() const {
    for (std::size_t i = kHeaderBytes + index_bytes; i < values_at(index_bytes); ++i) {
      if (message[i] != 0) return false;
    }
    const unsigned used = k * code_bits(type()) % 8;
    return used == 0 || message[size() - 1] >> used == 0;
  }
};

__global__ void __launch_bounds__(kThreads)
    inspect_kernel(Inbox inbox, crc_kernels::Powers powers) {
  const Message m(inbox, blockIdx.y);
  Checksums& sums = inbox.checksums[blockIdx.y];
  crc_kernels::add_crc(m.message, m.size(), powers, kChecksumAt, &sums.message);
  Count sum = 0;
  for (std::size_t b = grid_thread(); b < ceil_div(m.blocks.count, 4) * 4; b += grid_threads()) {
    sum += (b + 1) * Scales(m.blocks, m.message).codes()[b];
  }
  sum = warp_sum(sum);
  if (lane_number() == 0 && sum != 0) atomicAdd(&sums.scales, sum);
  if (!m.fits()) {
    if (grid_thread() == 0) report(m.work.state, 0, kSize);
  } else if (m.has_blocks()) {
    if (blockIdx.x == 0) read_directory(m.indices(), m.index_bytes, m.k, m.work);
  } else if (m.is(Codec::bitmap)) {
    count_ones(m.indices(), m.index_bytes, m.n, m.work);
  } else if (m.is(Codec::raw) && narrow(m.n)) {
    check_order(m.indices<std::uint32_t>(), m.k, m.n, m.work.state, kAscending);
  } else if (m.is(Codec::raw)) {
    check_order(m.indices<std::uint64_t>(), m.k, m.n, m.work.state, kAscending);
  }
}

__global__ void __launch_bounds__(kThreads, 4) spans_kernel(Inbox inbox) {
  const Message m(inbox, blockIdx.y);
  if (m.is(Codec::rice)) find_spans<true>(m.indices(), m.k, m.work);
  if (m.is(Codec::elias_fano)) find_spans<false>(m.indices(), m.k, m.work);
}

// Runs in one thread block, whose first thread is the one that reports faults.
__global__ void __launch_bounds__(kThreads, 2) verdict_kernel(Inbox inbox) {
  const Message m(inbox, blockIdx.y);
  if (m.has_blocks()) find_starts(m.n, m.k, m.work);
  if (m.is(Codec::bitmap) && m.fits()) rank_ones(ceil_div(m.n, 32 * kBitmapTile), m.k, m.work);
  if (threadIdx.x > 0) return;
  const Checksums sums = inbox.checksums[blockIdx.y];
  const Scales scales(m.blocks, m.message);
  if (m.work.state->fault != kNone || !m.is_tidy() ||
      sums.message != *reinterpret_cast<const std::uint32_t*>(m.message + kChecksumAt) ||
      (scales.exist() && sums.scales != *scales.checksum())) {
    atomicMin(inbox.first_invalid, Count{blockIdx.y});
  }
}

// Adds the entries of a message that are in [begin, end).
template <class T>
struct Window {
  std::size_t begin, end;
  T scale, *dense;
  Values values;
  Scales scales;
  bool& has_nonfinite;

  __device__ void write(std::uint64_t index, T sum) const {
    dense[index] = sum;
    has_nonfinite |= is_nonfinite(sum);
  }
  __device__ bool has(std::uint64_t index) const { return index >= begin && index < end; }
  // Such a message has no units, not even before its header.
  __device__ bool is_whole() const { return sizeof(T) == 8 && values.type == ValueType::float64; }
  __device__ T term(std::size_t i, T unit) const {
    return scale *
           (is_whole() ? reinterpret_cast<const T*>(values.data)[i] : value_at(values, i) * unit);
  }

  __device__ void operator()(std::size_t i, std::uint64_t index) const {
    if (has(index)) write(index, dense[index] + term(i, is_whole() ? 1 : scales.unit<T>(index)));
  }

  // The indices differ, so all their entries can be fetched at once.
  __device__ void take(std::size_t i, const Count* indices, unsigned count) const {
    const auto is_own = [&](unsigned j) { return j < count && has(indices[j]); };
    Count at[kEach];
    T sums[kEach], units[kEach] = {};
#pragma unroll
    for (unsigned j = 0; j < kEach; ++j) {
      at[j] = is_own(j) ? indices[j] : begin;
      if (is_own(j)) sums[j] = dense[at[j]];
    }
    if (!is_whole()) scales.units(at, units);
#pragma unroll
    for (unsigned j = 0; j < kEach; ++j) {
      if (is_own(j)) sums[j] += term(i + j, units[j]);
    }
#pragma unroll
    for (unsigned j = 0; j < kEach; ++j) {
      if (is_own(j)) write(at[j], sums[j]);
    }
  }

  // Of the parts that begin at these positions, those that may reach into the window.
  template <class U>
  __device__ Stretch among(const U* starts, std::size_t count) const {
    return {last_up_to(starts, 0, count, begin), last_up_to(starts, 0, count, end - 1) + 1, 1};
  }

  template <class U>
  __device__ void add_raw(const U* indices) const {
    const Stretch own = among(indices, values.count);
    for (std::size_t i = own.begin + threadIdx.x; i < own.end; i += kThreads)
      (*this)(i, indices[i]);
  }

  __device__ void add(const Message& m) const {
    if (m.has_blocks()) {
      const Stretch own = among(m.work.spans, ceil_div(m.k, kBlock));
      m.is(Codec::rice) ? decode_blocks<true>(m.indices(), m.k, m.work, *this, own)
                        : decode_blocks<false>(m.indices(), m.k, m.work, *this, own);
    } else if (m.is(Codec::bitmap)) {
      const Stretch own = {begin / (32 * kBitmapTile), ceil_div(end, 32 * kBitmapTile), 1};
      decode_tiles(m.indices(), m.index_bytes, m.work, *this, own);
    } else if (m.is(Codec::raw)) {
      narrow(m.n) ? add_raw(m.indices<std::uint32_t>()) : add_raw(m.indices<std::uint64_t>());
    } else {
      for (std::size_t i = begin + threadIdx.x; i < end; i += kThreads) (*this)(i, i);
    }
  }
};

PAROPT_HOST_DEVICE inline bool begins_range(const Arrival* table, std::size_t row) {
  return row == 0 || table[row].dense != table[row - 1].dense || table[row].n != table[row - 1].n;
}

// The row of a range's first message adds all of them.
template <class T>
__global__ void __launch_bounds__(kThreads, sizeof(T) == 4 ? kTightly<3> : 2)
    windows_kernel(Inbox inbox, T scale, unsigned* nonfinite) {
  unsigned row = blockIdx.y;
  const std::size_t n = inbox.arrivals[row].n, each = ceil_div(n, gridDim.x);
  const std::size_t begin = blockIdx.x * each, end = begin + each < n ? begin + each : n;
  if (*inbox.first_invalid != kNone || begin >= n || !begins_range(inbox.arrivals, row)) return;
  bool found = false;
  do {
    const Message m(inbox, row);
    const Values values = {m.type(), m.message + values_at(m.index_bytes), m.k};
    const Window<T> window = {
        begin, end, scale, static_cast<T*>(m.dense), values, {m.blocks, m.message}, found};
    if (m.k > 0) window.add(m);
    __syncthreads();
  } while (++row < gridDim.y && !begins_range(inbox.arrivals, row));
  raise_if(found, nonfinite);
}

#ifndef __CUDACC_RTC__
template <class T>
std::size_t add(const std::vector<Arrival>& table, double scale, unsigned* nonfinite,
                void* workspace, cudaStream_t stream) {
  constexpr std::size_t kMinWindow = 8192;  // blocks of indices at its ends are decoded twice
  const std::size_t rows = table.size();
  std::size_t n = 0, blocks = 0, ranges = 0;
  for (std::size_t row = 0; row < rows; ++row) {
    n = std::max<std::size_t>(n, table[row].n);
    blocks = std::max(blocks, ceil_div(table[row].k, kBlock));
    ranges += begins_range(table.data(), row);
  }
  const std::size_t parts = std::max(blocks, ceil_div(n, 32 * kBitmapTile));
  Arena arena(workspace);
  const Inbox inbox = {arena.take<Count>(1),           arena.take<State>(rows),
                       arena.take<Checksums>(rows),    arena.take<Arrival>(rows),
                       arena.take<Count>(rows, parts), arena.take<Count>(rows, blocks)};
  if (workspace == nullptr) return arena.used();
  fill_between(inbox.first_invalid, inbox.checksums, 0xff, stream);
  fill_between(inbox.checksums, inbox.arrivals, 0, stream);
  upload(table, inbox.arrivals, stream);
  constexpr crc_kernels::Powers powers = crc_kernels::make_powers();
  const dim3 grid = grid_for(blocks, rows);
  launch(inspect_kernel, grid, stream, inbox, powers);
  launch(spans_kernel, grid, stream, inbox);
  launch(verdict_kernel, grid_for(1, rows), stream, inbox);
  const dim3 windows(grid_for(ceil_div(n, kMinWindow), ranges).x, grid.y);
  launch(windows_kernel<T>, windows, stream, inbox, scale, nonfinite);
  return arena.used();
}

template std::size_t add<float>(const std::vector<Arrival>&, double, unsigned*, void*,
                                cudaStream_t);
template std::size_t add<double>(const std::vector<Arrival>&, double, unsigned*, void*,
                                 cudaStream_t);
#endif

}  // namespace paropt::cuda::ranges
