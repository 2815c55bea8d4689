// The three passes of a step of a quantized mean, over some segments of one rank's share.
//
// paropt_hpc/exchange/quantized/pipeline.py describes the segments and the messages. A pass is one
// parallel loop over all pieces of its segments, since a single piece is too short for a team of
// threads. No result depends on the segments or on the threads.
#pragma once

#include <algorithm>
#include <tuple>

#include "delta.hpp"
#include "few_bits.hpp"

namespace paropt::quantized {

using few_bits::kRow;

struct Rows {
  std::size_t first;
  std::size_t count;
};

// Who owns which rows. Two peers need no owners: each gets all rows from the other.
struct Layout {
  std::size_t peers;
  std::size_t position;  // of this rank among them
  std::size_t segments;
  const std::int64_t* borders;  // of the pieces, in rows: owner by owner, segment by segment

  bool has_owners() const { return peers > 2; }
  std::size_t owners() const { return has_owners() ? peers : 1; }
  std::size_t rows() const { return borders[owners() * segments]; }

  // What a peer receives of all segments, and of one.
  Rows range(std::size_t peer) const { return between(peer, 0, segments); }
  Rows piece(std::size_t peer, std::size_t segment) const {
    return between(peer, segment, segment + 1);
  }

  std::size_t longest_piece() const {
    std::size_t most = 0;
    for (std::size_t peer = 0; peer < owners(); ++peer) most = std::max(most, piece(peer, 0).count);
    return most;
  }

 private:
  Rows between(std::size_t peer, std::size_t first, std::size_t end) const {
    const std::int64_t* const own = borders + (has_owners() ? peer * segments : 0);
    return {static_cast<std::size_t>(own[first]), static_cast<std::size_t>(own[end] - own[first])};
  }
};

// `sent` and `result` have all rows, and may be the same. `arrived` has the owned piece of each
// peer, segment after segment.
struct Buffers {
  std::uint8_t*
      sent;  // two peers without reference vectors may leave it null, and encode into `arrived`
  std::uint8_t* arrived;
  std::uint8_t* result;  // unused without owners
};

// What the steps of both means have.
template <class T>
struct Share {
  using Entry = T;

  Layout layout;
  Buffers buffers;
  Segmented<const T> source;
  Segmented<T> target;
  std::size_t n;
  few_bits::Update update;
};

template <class T>
struct ValueStep : Share<T> {
  int bits;
  std::uint16_t* square;
  std::uint16_t* residual;  // both are null without error feedback
  std::uint16_t* owned;

  std::size_t record_bytes() const { return few_bits::record_bytes(bits); }
};

template <class T>
struct Sender {
  T* copy;
  const delta::Half<T>* error;
  delta::Half<T>* new_error;
};

template <class T>
struct DeltaStep : Share<T> {
  const std::uint16_t* square;
  std::uint16_t* spare_square;  // gets the next one
  Sender<T> own;
  Sender<T>
      owner;   // its reference vector is the mean of all rows, but its errors are of the owned ones
  T* mirrors;  // of the other peers' reference vectors of the owned rows, segment after segment
  bool is_late;  // whether the buffers have messages to apply, whose square is the spare one
  bool keeps_errors = false;  // as in `delta::Encoder`

  std::size_t record_bytes() const { return delta::Format<T>::kBytes; }
};

// Consecutive segments, which go through each pass together.
//
// Late messages change a reference vector in the pass that reads it anyway. New ones overwrite them
// before that, so they move to the `room`, which has the longest piece for each peer and segment.
// Without a room, the first pass applies them all; that suits a share that fits the caches.
struct Group {
  std::size_t first;
  std::size_t end;
  std::uint8_t* room = nullptr;
};

template <class Step>
struct Passes {
  // Writes this rank's messages, and puts that of its own piece among those that arrive.
  void (*encode)(const Step&, Group);
  // Writes the messages of the mean of the owned pieces, if there are owners.
  void (*combine)(const Step&, Group);
  // Returns a bound on the first entries of the mean's blocks.
  double (*decode)(const Step&, Group);
};

// The module _native hands this table to _mpi; see kernels/exported/sparse_kernels.hpp.
using Kernels = std::tuple<Passes<ValueStep<float>>, Passes<ValueStep<double>>,
                           Passes<DeltaStep<float>>, Passes<DeltaStep<double>>>;

constexpr char kKernelsName[] = "paropt_hpc._native.quantized_kernels";  // of the capsule

const Kernels& kernels();

}  // namespace paropt::quantized
