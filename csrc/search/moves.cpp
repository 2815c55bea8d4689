#include "search/moves.hpp"

#include <algorithm>
#include <array>
#include <utility>
#include <vector>

#include "search/random.hpp"

namespace paropt {
namespace {

constexpr int kMaxDraws = 32;  // for one trial

using Places = std::array<std::vector<std::size_t>, 2>;  // of the zeros and of the ones

struct Random {
  Stream stream;
  std::uint32_t drawn = 0;

  std::size_t below(std::size_t limit) { return paropt::below(stream, drawn++, limit); }

  // From 1 to `most`, about uniform in the logarithm.
  std::size_t length(std::size_t most) {
    std::size_t octaves = 1;
    while (most >> octaves) ++octaves;
    const std::size_t low = std::size_t{1} << below(octaves);
    return low + below(std::min(low, most - low + 1));
  }
};

void scramble(std::uint32_t* x, std::size_t n, Random& random) {
  for (std::size_t left = 1 + random.length(n); left > 0; --left) {
    const std::size_t a = random.below(n), b = random.below(n);
    std::swap(x[a], x[b]);
  }
}

// Move `count` elements from one end of a section to the other.
void shift(std::uint32_t* first, std::uint32_t* end, std::size_t count, Random& random) {
  const bool forward = random.below(2);
  std::uint32_t* block = forward ? first : end - count;
  if (random.below(2)) std::reverse(block, block + count);
  std::rotate(first, forward ? first + count : block, end);
}

void reorder(std::uint32_t* x, std::size_t n, std::uint32_t move, Random& random) {
  std::size_t a, b;
  if (move % 2) {
    const std::size_t distance = random.length((n + 2) / 3);
    a = random.below(n - distance);
    b = a + distance;
  } else {
    a = random.below(n);
    b = (a + 1 + random.below(n - 1)) % n;
    if (a > b) std::swap(a, b);
  }
  const auto kind = static_cast<Move>(move - move % 2);
  if (kind == Move::reverse) return std::reverse(x + a, x + b + 1);
  if (kind == Move::swap) return std::swap(x[a], x[b]);
  const std::size_t count = kind == Move::insert ? 1 : std::min(b - a, 2 + random.below(3));
  shift(x + a, x + b + 1, count, random);
}

void flip(std::uint32_t* x, std::size_t n, Move move, const Places& places, Random& random) {
  if (move == Move::flip || move == Move::flip_many) {
    const std::size_t count = move == Move::flip ? 1 : 1 + random.length(n);
    for (std::size_t i = 0; i < count; ++i) x[random.below(n)] ^= 1;
    return;
  }
  std::size_t value = random.below(2);
  for (int left = move == Move::exchange ? 2 : 3; left > 0; --left, value ^= 1) {
    const auto& own = places[value];
    if (!own.empty()) x[own[random.below(own.size())]] = value == 0;
  }
}

// Enter a point, and return whether it is new.
bool enter(const Proposed& proposed, const std::uint32_t* x, std::size_t n) {
  std::uint64_t sum = 0;
  for (std::size_t j = 0; j < n; ++j) sum += mix(std::uint64_t{j} << 32 | x[j]);
  const std::uint64_t hash = mix(sum);
  const auto tag = static_cast<std::uint32_t>(hash >> 32) | 1;  // 0 is an empty slot
  return std::exchange(proposed.tags[hash % proposed.size], tag) != tag;
}

}  // namespace

void propose_moves(const std::uint32_t* x, std::size_t n, const std::uint32_t* menu, std::size_t k,
                   std::uint64_t key, Proposed proposed, std::size_t m, std::uint32_t* trials,
                   std::uint32_t* moves) {
  Places places;
  for (std::size_t j = 0; j < n; ++j) places[x[j] != 0].push_back(j);
  enter(proposed, x, n);
  for (std::size_t i = 0; i < m; ++i) {
    Random random{Stream(key, i)};
    std::uint32_t* trial = trials + i * n;
    for (int draw = 0; draw < kMaxDraws; ++draw) {
      std::copy_n(x, n, trial);
      moves[i] = menu[random.below(k)];
      const auto move = static_cast<Move>(moves[i]);
      if (move < Move::scramble) {
        reorder(trial, n, moves[i], random);
      } else if (move == Move::scramble) {
        scramble(trial, n, random);
      } else {
        flip(trial, n, move, places, random);
      }
      if (enter(proposed, trial, n)) break;
    }
  }
}

}  // namespace paropt
