// Gossip on reference vectors that quantized differences update; see paropt_hpc/kernels/gossip.py.
//
// T is float or double. No two arrays overlap, and no result depends on the number of threads.
#pragma once

#include <cstddef>
#include <cstdint>
#include <tuple>
#include <vector>

#include "base/pieces.hpp"
#include "tracking.hpp"

namespace paropt::gossip {

template <class T>
struct Neighbor {
  T* copy;
  const std::uint8_t* message;  // null: the reference vector is up to date
  T weight;
};

// velocity *= momentum; params += velocity.
template <class T>
void extrapolate(T* params, T* velocity, std::size_t n, T momentum);

// Extrapolate, unless `velocity` is null. Then write the few-bit message of share * (params -
// copy), and add its decoded values to the reference vector; with 0 bits, add the exact ones.
// Returns the number of parameters that are not finite.
template <class T>
std::size_t publish(T* params, T* copy, std::size_t n, T share, int bits, std::uint8_t* message,
                    T* velocity, T momentum);

// For each neighbor: add its message to its reference vector, then params += weight * (its
// reference vector - own). Unless `velocity` is null, it gains `retention` times the sum of these
// moves. `params` may be `own`. A move that is not finite counts only with a velocity and a
// retention of 1.
template <class T>
void pull(T* params, const T* own, std::size_t n, int bits,
          const std::vector<Neighbor<T>>& neighbors, T* velocity, T retention);

// Numbers of parameters, as a message ends with them.
struct Nonfinite {
  std::int64_t all = 0, nans = 0;

  void operator+=(Nonfinite more) { all += more.all, nans += more.nans; }
};

// pull(), publish() or both in this order, in one pass over `n` parameters from `first` on. All
// pointers, also those of the neighbors, are to the start of that range.
template <class T>
struct Pass {
  const Pieces& params;
  std::size_t first, n;
  T* velocity;
  T* own;  // null: the parameters are their own reference vector, and to publish is only to
           // extrapolate
  int bits = 0;
  const std::vector<Neighbor<T>>* neighbors = nullptr;  // null: no pull
  bool publishes = false;
  T momentum = 0, share = 0;
  std::uint8_t* message = nullptr;
  T retention = 1;
};

template <class T>
using RunPass = Nonfinite (*)(const Pass<T>&);

// What the module _native hands to _mpi, as in sparse_kernels.hpp.
struct Kernels {
  std::tuple<RunPass<float>, RunPass<double>> run;
  std::size_t (*threads)(std::size_t n);  // of a pass over so many parameters
  void (*track)(const TrackingPass&);
};

constexpr char kKernelsName[] = "paropt_hpc._native.gossip_kernels";  // of the capsule

const Kernels& kernels();

}  // namespace paropt::gossip
