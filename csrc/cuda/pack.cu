// A block takes a tile of the vector at a time, and looks up its pieces by bisection. So all blocks
// have equal work, however much the sizes of the arrays differ.

#include <type_traits>

#include "cuda_common.cuh"
#include "pack.cuh"

namespace paropt::cuda {
namespace {

constexpr unsigned kLoads = 16;  // in flight per thread
constexpr std::size_t kTile = kThreads * kLoads;
constexpr unsigned kFewPieces = 12;  // of a tile

// After rounding to odd, a second rounding gives what a single one would (S. Boldo, G. Melquiond,
// "When double rounding is odd", 2005).
__device__ __forceinline__ float rounded_to_odd(double x) {
  const auto nearest = static_cast<float>(x);
  if (nearest == x || x != x || bits_of(nearest) % 2 == 1) return nearest;
  return float_of(bits_of(nearest) + (fabsf(nearest) < fabs(x) ? 1 : -1));
}

// Rounds once, to the nearest value.
template <class To, class From>
__device__ __forceinline__ To converted(From x) {
  if constexpr (std::is_same_v<To, From>) {
    return x;
  } else if constexpr (sizeof(From) == 2) {
    return converted<To>(to_float(x));
  } else if constexpr (sizeof(To) == 2 && std::is_same_v<From, double>) {
    return rounded<To>(rounded_to_odd(x));
  } else if constexpr (sizeof(To) == 2) {
    return rounded<To>(static_cast<float>(x));
  } else {
    return static_cast<To>(x);
  }
}

// What a thread has written. The peak is that of the entries of type T.
template <class T>
struct Written {
  KeyOf<T> peak = 0;
  bool has_nonfinite = false;

  template <class U>
  __device__ __forceinline__ U operator()(U x) {
    if constexpr (std::is_same_v<T, U>) {
      peak = key_of(x) > peak ? key_of(x) : peak;
    } else {
      has_nonfinite |= is_nonfinite(x);
    }
    return x;
  }

  // All threads must call it.
  __device__ __forceinline__ void report(Findings to) const {
    raise_if(has_nonfinite || peak >= FloatBits<T>::kInfinity, to.nonfinite);
    if (to.peak == nullptr) return;
    const Count of_warp = warp_max(Count{peak});
    if (lane_number() == 0) atomicMax(to.peak, of_warp);
  }
};

template <class T, class Note>
__device__ __forceinline__ void copy_tile(T* to, const T* from, Note& note) {
  constexpr unsigned kVectors = kLoads / Vector<T>::kCount;
  const auto place = [](unsigned v) { return (v * kThreads + threadIdx.x) * Vector<T>::kCount; };
  Vector<T> parts[kVectors];
#pragma unroll
  for (unsigned v = 0; v < kVectors; ++v) parts[v] = load_once(from + place(v));
#pragma unroll
  for (unsigned v = 0; v < kVectors; ++v) {
    store_vector(to, place(v), kTile, true, parts[v]);
    for (const T x : parts[v].at) note(x);
  }
}

template <class To, class From, class Note>
__device__ __forceinline__ void copy_in_tile(To* to, const From* from, unsigned count, Note& note) {
  if constexpr (std::is_same_v<To, From>) {
    if (count == kTile && vectors_fit(to) && vectors_fit(from)) return copy_tile(to, from, note);
  }
  From values[kLoads] = {};
#pragma unroll
  for (unsigned k = 0; k < kLoads; ++k) {
    const unsigned i = k * kThreads + threadIdx.x;
    if (i < count) values[k] = from[i];
  }
#pragma unroll
  for (unsigned k = 0; k < kLoads; ++k) {
    const unsigned i = k * kThreads + threadIdx.x;
    if (i < count) to[i] = note(converted<To>(values[k]));
  }
}

template <bool kPacks, class Entry, class T>
__device__ __forceinline__ void move(Piece piece, T* vector, std::size_t at, unsigned count,
                                     Written<T>& note) {
  Entry* entries = static_cast<Entry*>(piece.data) + (at - piece.begin);
  if constexpr (kPacks) {
    copy_in_tile(vector + at, entries, count, note);
  } else {
    copy_in_tile(entries, vector + at, count, note);
  }
}

__device__ __forceinline__ const Piece* piece_of(std::size_t entry, const Piece* pieces,
                                                 std::size_t count) {
  for (; count > 1; count -= count / 2) {
    if (pieces[count / 2].begin <= entry) pieces += count / 2;
  }
  return pieces;
}

template <bool kPacks, class Entry, class T>
__device__ __forceinline__ void move_entry(Piece piece, T* vector, std::size_t at,
                                           Written<T>& note) {
  Entry& entry = static_cast<Entry*>(piece.data)[at - piece.begin];
  if constexpr (kPacks) {
    vector[at] = note(converted<T>(entry));
  } else {
    entry = note(converted<Entry>(vector[at]));
  }
}

// Short pieces, such as those of a sample, would leave most threads idle if they took turns.
template <bool kPacks, class T>
__device__ __forceinline__ void move_singly(const Piece* pieces, std::size_t count, T* vector,
                                            std::size_t begin, std::size_t end, Written<T>& note) {
#pragma unroll 1
  for (std::size_t at = begin + threadIdx.x; at < end; at += kThreads) {
    const Piece piece = *piece_of(at, pieces, count);
    if (piece.data == nullptr) {
      if (kPacks) vector[at] = T{};
      continue;
    }
    if (piece.type == 'f') move_entry<kPacks, float>(piece, vector, at, note);
    if (piece.type == 'd') move_entry<kPacks, double>(piece, vector, at, note);
    if (piece.type == 'e') move_entry<kPacks, Float16>(piece, vector, at, note);
    if (piece.type == 'E') move_entry<kPacks, BFloat16>(piece, vector, at, note);
  }
}

template <bool kPacks, class T>
__global__ void __launch_bounds__(kThreads)
    move_kernel(const Piece* pieces, std::size_t count, T* vector, std::size_t begin,
                std::size_t end, Findings findings) {
  Written<T> note;
  for (std::size_t tile = begin + blockIdx.x * kTile; tile < end; tile += gridDim.x * kTile) {
    const std::size_t last = tile + kTile < end ? tile + kTile : end;
    const Piece* next = piece_of(tile, pieces, count);
    if (next + kFewPieces < pieces + count && next[kFewPieces].begin < last) {
      move_singly<kPacks>(next, pieces + count - next, vector, tile, last, note);
      continue;
    }
    for (std::size_t at = tile; at < last;) {
      const Piece piece = *next++;
      const auto length = static_cast<unsigned>((piece.end < last ? piece.end : last) - at);
      if (piece.data == nullptr) {
#pragma unroll 1
        for (unsigned i = threadIdx.x; kPacks && i < length; i += kThreads) vector[at + i] = T{};
      } else if (piece.type == 'f') {
        move<kPacks, float>(piece, vector, at, length, note);
      } else if (piece.type == 'd') {
        move<kPacks, double>(piece, vector, at, length, note);
      } else if (piece.type == 'e') {
        move<kPacks, Float16>(piece, vector, at, length, note);
      } else {
        move<kPacks, BFloat16>(piece, vector, at, length, note);
      }
      at += length;
    }
  }
  note.report(findings);
}

template <bool kPacks, class T>
void move_range(const Piece* table, std::size_t count, T* vector, std::size_t begin,
                std::size_t end, Findings findings, cudaStream_t stream) {
  const unsigned grid = grid_for(ceil_div(end - begin, kTile));
  launch(move_kernel<kPacks, T>, grid, stream, table, count, vector, begin, end, findings);
}

std::size_t bytes_of(const Piece& piece) {
  return (piece.end - piece.begin) * (piece.type == 'd' ? 8 : piece.type == 'f' ? 4 : 2);
}

}  // namespace

template <class T>
void pack(const std::vector<Piece>& pieces, const Piece* table, T* vector, Findings findings,
          cudaStream_t stream) {
  if (pieces.empty()) return;
  move_range<true>(table, pieces.size(), vector, 0, pieces.back().end, findings, stream);
}

// A piece that overlaps an earlier one begins a further launch: in a race, ranks would differ.
template <class T>
void unpack(const std::vector<Piece>& pieces, const Piece* table, T* vector, Findings findings,
            cudaStream_t stream) {
  if (pieces.empty()) return;
  std::map<std::uintptr_t, std::uintptr_t> written;  // the first addresses, by the ends
  std::size_t begin = 0;
  for (const Piece& piece : pieces) {
    if (piece.data == nullptr) continue;
    const auto first = reinterpret_cast<std::uintptr_t>(piece.data), end = first + bytes_of(piece);
    const auto above = written.upper_bound(first);
    if (above != written.end() && above->second < end) {
      move_range<false>(table, pieces.size(), vector, begin, piece.begin, findings, stream);
      begin = piece.begin;
      written.clear();
    }
    written[end] = first;
  }
  move_range<false>(table, pieces.size(), vector, begin, pieces.back().end, findings, stream);
}

#define PAROPT_CUDA_PACK(T)                                                                \
  template void pack(const std::vector<Piece>&, const Piece*, T*, Findings, cudaStream_t); \
  template void unpack(const std::vector<Piece>&, const Piece*, T*, Findings, cudaStream_t);
PAROPT_CUDA_PACK(float)
PAROPT_CUDA_PACK(double)
PAROPT_CUDA_PACK(Float16)
PAROPT_CUDA_PACK(BFloat16)

}  // namespace paropt::cuda
