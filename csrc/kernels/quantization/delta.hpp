// Arrays in 4 bits, as deltas from reference vectors: the four passes of
// paropt_hpc/kernels/delta.py.
//
// A row of 256 entries stays in the cache while all its work is done. T is float or double.
// Reference vectors, errors and squares have whole rows. What a pass writes overlaps nothing else,
// and no result depends on the number of threads.
#pragma once

#include "base/pieces.hpp"
#include "delta_format.hpp"

namespace paropt::delta {

template <class T>
struct Change {
  const std::uint8_t* message;
  T* copy;
};

// The messages of an earlier step that have not changed their reference vectors yet, and its
// running square. A pass that gets them applies each row just before its own work on that row,
// which saves a pass over the reference vectors. So it may overwrite these messages and this
// square.
template <class T>
struct Late {
  const Change<T>* changes = nullptr;
  std::size_t count = 0;
  const std::uint16_t* square = nullptr;
};

template <class T>
void encode(Segmented<const T> source, std::size_t n, Encoder<T> encoder, Late<T> late = {});

// This and the next may have only the first rows of the senders.
template <class T>
void combine(Senders<T> senders, std::size_t rows, Encoder<T> encoder, Late<T> late = {});

// Returns the largest magnitude among the first entries of the blocks, or infinity if one is NaN.
template <class T>
T decode(Senders<T> senders, Squares squares, Segmented<T> target, std::size_t n,
         Late<T> late = {});

template <class T>
void apply(Late<T> late, std::size_t rows);

// `samples` has n entries for each of several steps, and entry i is of the array `arrays[i]`. Adds
// to each array the energy of its changes and that of its values, in the order of the entries.
// An entry whose energy is not finite counts for neither.
void add_energies(const double* samples, std::size_t steps, std::size_t n,
                  const std::int64_t* arrays, double* of_deltas, double* of_values);

}  // namespace paropt::delta
