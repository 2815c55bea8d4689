// Gossip on copies that quantized differences update; see paropt_hpc/kernels/_gossip.py.
//
// T is float or double. No two arrays overlap, and no result depends on the number of threads.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

namespace paropt::gossip {

template <class T>
struct Neighbor {
  T* copy;
  const std::uint8_t* message;  // null: the copy is up to date
  T weight;
};

// velocity *= momentum; params += velocity.
template <class T>
void extrapolate(T* params, T* velocity, std::size_t n, T momentum);

// Extrapolate, unless `velocity` is null. Then write the few-bit message of share * (params -
// copy), and add its decoded values to the copy; with 0 bits, add the exact ones. Returns the
// number of parameters that are not finite.
template <class T>
std::size_t publish(T* params, T* copy, std::size_t n, T share, int bits, std::uint8_t* message,
                    T* velocity, T momentum);

// For each neighbor: add its message to its copy, then params += weight * (its copy - own). Unless
// `velocity` is null, the sum of these moves is added to both. `params` may be `own` itself.
template <class T>
void pull(T* params, const T* own, std::size_t n, int bits,
          const std::vector<Neighbor<T>>& neighbors, T* velocity);

}  // namespace paropt::gossip
