// ring_allreduce.hpp has the contract and defines chunk, segment and step.
#include "ring_allreduce.hpp"

namespace paropt {
namespace {

std::size_t longest_chunk(const Stripes& stripes) {
  std::size_t bytes = 0;
  for (const Stripe& stripe : stripes) bytes = std::max(bytes, longest(stripe.ranges));
  return bytes;
}

// The items of a phase are ordered by step, then by segment, then by stripe. That order is the same
// on all ranks, whichever stripes they have, so the first unfinished item can always proceed.
struct Ring {
  const Stripes& stripes;
  const Team& team;    // all have its size and own index
  std::size_t length;  // of a segment
  std::size_t per_step;
  std::size_t items;
  std::size_t window;

  Ring(const Stripes& stripes, std::size_t segment)
      : stripes(stripes),
        team(stripes[0].team),
        length(std::clamp<std::size_t>(longest_chunk(stripes), 1, segment)),
        per_step(ceil_div(longest_chunk(stripes), length) * stripes.size()),
        items(per_step * (team.size() - 1)),
        window(std::min(items, window_for(length))) {}

  const Stripe& stripe(std::size_t t) const { return stripes[t % stripes.size()]; }
  int left(std::size_t t) const { return stripe(t).team.ranks[team.after(-1)]; }
  int right(std::size_t t) const { return stripe(t).team.ranks[team.after(1)]; }
  // In step s, the chunk that is lag + s places before this rank's.
  int chunk(std::size_t t, int lag) const {
    return team.after(-lag - static_cast<int>(t / per_step));
  }
  Range piece(std::size_t t, int lag) const {
    return stripe(t).ranges[chunk(t, lag)].segment(t % per_step / stripes.size(), length);
  }
  auto once_per_step(const ForChunk& call, int lag) const {
    return [this, &call, lag](std::size_t t) {
      if (call && t % per_step == 0) call(chunk(t, lag));
    };
  }
};

// For 16-bit floats. Here all steps of one segment follow each other.
void reduce_at_owners(Channel& channel, const Stripe& stripe, const Fold& fold, const char* in,
                      char* result) {
  const Team& team = stripe.team;
  const Ranges& chunks = stripe.ranges;
  const std::size_t segment = channel.segment(fold.item(), SIZE_MAX, fold.is_narrow());
  const std::size_t length = std::clamp<std::size_t>(longest(chunks), 1, segment);
  const std::size_t steps = team.size() - 1, items = steps * ceil_div(longest(chunks), length);
  const std::size_t window = std::min(items, window_for(length));
  char* const scratch = channel.scratch((2 + window) * length);
  float* const wide = reinterpret_cast<float*>(scratch);
  const auto slot = [&](std::size_t t) { return scratch + (2 + t % window) * length; };
  const auto distance = [&](std::size_t t) { return static_cast<int>(1 + t % steps); };
  const auto piece = [&](std::size_t t, int owner) {
    return chunks[owner].segment(t / steps, length);
  };
  Pipeline{items, window, items, false}.run(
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
        const std::size_t n = own.bytes / 2, at = own.begin - chunks[team.own].begin;
        if (t % steps == 0) fold.widen(wide, in + own.begin, n);
        fold.into_wide(wide, slot(t), n);
        if (t % steps == steps - 1) fold.narrow(result + at, wide, n);
      });
}

// Fold a range of `in` with what has arrived, into `sums`, and copy each tile of that to `out`.
void fold_pieces(const Fold& fold, Range range, const Pieces& in, const char* arrived,
                 const Pieces& sums, const Pieces& out) {
  const auto of_tile = [&](const char* own, std::size_t done, std::size_t count) {
    sums.for_each(range.begin + done, count, [&](char* sum, std::size_t at, std::size_t bytes) {
      fold(own + at, arrived + done + at, sum, bytes);
      out.write(range.begin + done + at, bytes, sum);
    });
  };
  in.for_tiles<const char>(range.begin, range.bytes, fold.item(), of_tile);
}

}  // namespace

void ring_reduce_scatter(Channel& channel, const Stripes& stripes, const Fold& fold, const char* in,
                         const Sums& sums, const ForChunk& prepare) {
  if (fold.is_narrow()) {
    for (const Stripe& one : stripes) {
      reduce_at_owners(channel, one, fold, in, sums.of(one, one.team.own));
    }
    return;
  }
  const Ring ring(stripes, channel.segment(fold.item(), longest_chunk(stripes)));
  const std::size_t room = ring.window * ring.length;
  char* const scratch = prepare ? channel.own.take(room) : channel.scratch(room);
  const auto slot = [&](std::size_t t) { return scratch + t % ring.window * ring.length; };
  const auto sum = [&](std::size_t t, int lag) {
    const int chunk = ring.chunk(t, lag);
    const std::size_t at = ring.piece(t, lag).begin - ring.stripe(t).ranges[chunk].begin;
    return sums.of(ring.stripe(t), chunk) + at;
  };
  if (prepare) prepare(ring.team.after(-1));
  Pipeline{ring.items, ring.window, ring.per_step, sums.passing != nullptr}.run(
      channel,
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 1);
        return Outgoing{ring.right(t), t < ring.per_step ? in + piece.begin : sum(t, 1),
                        piece.bytes};
      },
      [&](std::size_t t) { return Incoming{ring.left(t), slot(t), ring.piece(t, 2).bytes}; },
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 2);
        const Fold step = ring.chunk(t, 2) == ring.team.own ? fold : fold.partial();
        channel.threads.fold(step, in + piece.begin, slot(t), sum(t, 2), piece.bytes);
      },
      ring.once_per_step(prepare, 2));
}

void ring_allgather(Channel& channel, const Stripes& stripes, Dtype dtype, char* data,
                    const ForChunk& deliver) {
  const Ring ring(stripes,
                  channel.segment(item_bytes(dtype), longest_chunk(stripes), is_narrow(dtype)));
  Pipeline{ring.items, ring.window, ring.per_step, false}.run(
      channel,
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 0);
        return Outgoing{ring.right(t), data + piece.begin, piece.bytes};
      },
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 1);
        return Incoming{ring.left(t), data + piece.begin, piece.bytes};
      },
      Nothing(), ring.once_per_step(deliver, 0));
  if (deliver) deliver(ring.team.after(1));
}

void ring_allreduce(Channel& channel, const Team& team, const Fold& fold, const Pieces& in,
                    const Pieces& sums, const Pieces& out) {
  const Stripes stripes{{team, chunks_of({0, in.bytes()}, team.size(), fold.item())}};
  const Ring ring(stripes, channel.segment(fold.item(), longest_chunk(stripes)));
  const Pipeline pipeline{ring.items, ring.window, ring.per_step, false};
  const std::size_t joined = pipeline.open_sends() + 1;
  char* const scratch = channel.scratch((ring.window + joined) * ring.length);
  const auto slot = [&](std::size_t t) { return scratch + t % ring.window * ring.length; };
  const auto room = [&](std::size_t i) { return scratch + (ring.window + i) * ring.length; };
  const ThreadLimits& threads = channel.threads;
  const auto outgoing = [&](std::size_t t, const Pieces& from, int lag) {
    const Range piece = ring.piece(t, lag);
    // A source with a factor is usually its own target, whose lines the conversion reads anyway.
    char* const own = out.contiguous(piece.begin, piece.bytes);
    return Outgoing{ring.right(t), threads.view(from, piece, own ? own : room(t % joined)),
                    piece.bytes};
  };
  pipeline.run(
      channel, [&](std::size_t t) { return outgoing(t, t < ring.per_step ? in : sums, 1); },
      [&](std::size_t t) { return Incoming{ring.left(t), slot(t), ring.piece(t, 2).bytes}; },
      [&](std::size_t t) {
        const Range piece = ring.piece(t, 2);
        const bool is_last = ring.chunk(t, 2) == team.own;
        threads.divide(3 * piece.bytes, [&](Division& work) {
          work.add(piece.bytes, [&](Range part) {
            fold_pieces(is_last ? fold : fold.partial(), {piece.begin + part.begin, part.bytes}, in,
                        slot(t) + part.begin, sums, is_last ? out : sums);
          });
        });
      });
  const auto place = [&](std::size_t t) {
    const auto [begin, bytes] = ring.piece(t, 1);
    char* const own = (t + ring.per_step < ring.items ? sums : out).contiguous(begin, bytes);
    return own ? own : slot(t);
  };
  pipeline.run(
      channel, [&](std::size_t t) { return outgoing(t, sums, 0); },
      [&](std::size_t t) { return Incoming{ring.left(t), place(t), ring.piece(t, 1).bytes}; },
      [&](std::size_t t) { threads.write(out, ring.piece(t, 1), place(t)); });
}

}  // namespace paropt
