// Random neighbours of a permutation or a bit string, for annealing.
#pragma once

#include <cstddef>
#include <cstdint>

namespace paropt {

// The near moves prefer places that are close together.
enum class Move : std::uint32_t {
  reverse,  // a section: the 2-opt move of a tour
  reverse_near,
  swap,
  swap_near,
  insert,  // one element at another place
  insert_near,
  shift,  // 2 to 4 elements to another place, in either direction: Or-opt
  shift_near,
  scramble,  // several swaps
  flip,      // one bit; this and the following moves are for bit strings
  exchange,  // a zero and a one
  exchange_two,
  flip_many,
};
constexpr std::size_t kMoves = 13;

// A direct-mapped hash table of the points that were proposed.
struct Proposed {
  std::uint32_t* tags;
  std::size_t size;  // at least 1
};

// Fill the m rows of `trials` with neighbours of x, which has n entries: at least 2 for the moves
// of a permutation. Each takes a random one of the k moves in `menu`, and notes it in `moves`. A
// neighbour that is already in `proposed` is drawn again, a few times.
void propose_moves(const std::uint32_t* x, std::size_t n, const std::uint32_t* menu, std::size_t k,
                   std::uint64_t key, Proposed proposed, std::size_t m, std::uint32_t* trials,
                   std::uint32_t* moves);

}  // namespace paropt
