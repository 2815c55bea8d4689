// ring_allreduce.hpp has the contract and defines chunk, segment and step.
#include "ring_allreduce.hpp"

namespace paropt {
namespace {

// Item t of a phase is segment (t mod segments) of step (t div segments).
struct Ring {
  const Team& team;
  const Ranges& chunks;
  std::size_t length;    // of a segment
  std::size_t segments;  // of the longest chunk
  std::size_t items;
  std::size_t window;

  Ring(const Team& team, const Ranges& chunks, std::size_t segment)
      : team(team),
        chunks(chunks),
        length(std::clamp<std::size_t>(longest(chunks), 1, segment)),
        segments(ceil_div(longest(chunks), length)),
        items(segments * (team.size() - 1)),
        window(std::min(items, window_for(length))) {}

  int left() const { return team.ranks[team.after(-1)]; }
  int right() const { return team.ranks[team.after(1)]; }
  // In step s, the chunk that is lag + s places before this rank's.
  int chunk(std::size_t t, int lag) const {
    return team.after(-lag - static_cast<int>(t / segments));
  }
  Range piece(std::size_t t, int lag) const {
    return chunks[chunk(t, lag)].segment(t % segments, length);
  }
};

// For 16-bit floats. Here all steps of one segment follow each other.
void reduce_at_owners(Channel& channel, const Ring& ring, const Fold& fold, const char* in,
                      char* result) {
  const Team& team = ring.team;
  const std::size_t steps = team.size() - 1;
  char* const scratch = channel.scratch((2 + ring.window) * ring.length);
  float* const wide = reinterpret_cast<float*>(scratch);
  const auto slot = [&](std::size_t t) { return scratch + (2 + t % ring.window) * ring.length; };
  const auto distance = [&](std::size_t t) { return static_cast<int>(1 + t % steps); };
  const auto piece = [&](std::size_t t, int owner) {
    return ring.chunks[owner].segment(t / steps, ring.length);
  };
  Pipeline{ring.items, ring.window, ring.items, false}.run(
      channel,
      [&](std::size_t t) {
        const int owner = team.after(distance(t));
        return Outgoing{team.ranks[owner], in + piece(t, owner).begin, piece(t, owner).bytes};
      },
      [&](std::size_t t) {
        return Incoming{team.ranks[team.after(-distance(t))], slot(t), piece(t, team.own).bytes};
      },
      [&](std::size_t t) {
        const Range own = piece(t, team.own);
        const std::size_t n = own.bytes / 2, at = own.begin - ring.chunks[team.own].begin;
        if (t % steps == 0) fold.widen(wide, in + own.begin, n);
        fold.into_wide(wide, slot(t), n);
        if (t % steps == steps - 1) fold.narrow(result + at, wide, n);
      });
}

}  // namespace

void ring_reduce_scatter(Channel& channel, const Team& team, const Ranges& chunks, const Fold& fold,
                         const char* in, const std::function<char*(int)>& sums) {
  const Ring ring(team, chunks, channel.segment(fold.item()));
  if (fold.is_narrow()) return reduce_at_owners(channel, ring, fold, in, sums(team.own));
  char* const scratch = channel.scratch(ring.window * ring.length);
  const auto slot = [&](std::size_t t) { return scratch + t % ring.window * ring.length; };
  const auto sum = [&](std::size_t t, int lag) {
    const int chunk = ring.chunk(t, lag);
    return sums(chunk) + (ring.piece(t, lag).begin - chunks[chunk].begin);
  };
  const bool shared_sums = sums(team.after(-1)) == sums(team.after(-2));
  Pipeline{ring.items, ring.window, ring.segments, shared_sums}.run(
      channel,
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 1);
        return Outgoing{ring.right(), t < ring.segments ? in + piece.begin : sum(t, 1),
                        piece.bytes};
      },
      [&](std::size_t t) { return Incoming{ring.left(), slot(t), ring.piece(t, 2).bytes}; },
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 2);
        const Fold step = ring.chunk(t, 2) == team.own ? fold : fold.partial();
        step(in + piece.begin, slot(t), sum(t, 2), piece.bytes);
      });
}

void ring_allgather(Channel& channel, const Team& team, const Ranges& chunks, std::size_t item,
                    char* data) {
  const Ring ring(team, chunks, channel.segment(item));
  Pipeline{ring.items, ring.window, ring.segments, false}.run(
      channel,
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 0);
        return Outgoing{ring.right(), data + piece.begin, piece.bytes};
      },
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 1);
        return Incoming{ring.left(), data + piece.begin, piece.bytes};
      },
      [](std::size_t) {});
}

}  // namespace paropt
