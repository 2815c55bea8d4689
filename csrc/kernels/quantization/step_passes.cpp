// The contract is in step_passes.hpp.
#include "step_passes.hpp"

#include <cstring>
#include <mutex>
#include <vector>

#include "base/work_stealing.hpp"
#include "rows.hpp"

namespace paropt::quantized {
namespace {

// Some rows of the piece of a peer in a segment, counted from the start of that piece.
struct Part {
  std::size_t peer;
  std::size_t segment;
  std::size_t first;
  std::size_t count;
};

// One of `count` equal portions of the pieces of a group.
class Portion {
 public:
  Portion(const Layout& layout, Group group, std::size_t number, std::size_t count)
      : layout_(layout), group_(group), number_(number), count_(count) {}

  // Call visit(part) for this portion's parts of the pieces of all owners.
  template <class Visit>
  void for_all_pieces(const Visit& visit) const {
    const auto length = [this](std::size_t peer, std::size_t segment) {
      return layout_.piece(peer, segment).count;
    };
    const bool has_owners = layout_.has_owners();
    for_parts(has_owners ? 0 : layout_.position, layout_.owners(), length, visit);
  }

  // The same for the owned pieces, which count as long as the longest of any owner.
  template <class Visit>
  void for_owned_pieces(const Visit& visit) const {
    const std::size_t longest = layout_.longest_piece();
    for_parts(layout_.position, 1, [longest](std::size_t, std::size_t) { return longest; }, visit);
  }

 private:
  template <class Length, class Visit>
  void for_parts(std::size_t first_peer, std::size_t peers, const Length& length,
                 const Visit& visit) const {
    const auto for_pieces = [&](const auto& of_piece) {
      for (std::size_t peer = first_peer; peer < first_peer + peers; ++peer) {
        for (std::size_t segment = group_.first; segment < group_.end; ++segment) {
          of_piece(peer, segment, length(peer, segment));
        }
      }
    };
    std::size_t total = 0;
    for_pieces([&](std::size_t, std::size_t, std::size_t rows) { total += rows; });
    const std::size_t begin = total * number_ / count_;
    const std::size_t end = total * (number_ + 1) / count_;
    std::size_t before = 0;
    for_pieces([&](std::size_t peer, std::size_t segment, std::size_t rows) {
      const std::size_t first = std::max(begin, before);
      const std::size_t last = std::min(end, before + rows);
      if (first < last) visit(Part{peer, segment, first - before, last - first});
      before += rows;
    });
  }

  const Layout& layout_;
  Group group_;
  std::size_t number_;
  std::size_t count_;
};

// Call work(portion) for all portions of a group. The whole share decides whether threads pay: the
// passes of a step follow each other so closely that only the first has to wake them.
template <class Work>
void on_threads(const Layout& layout, Group group, const Work& work) {
  const std::size_t threads = threads_for(layout.rows() * kRow * few_bits::kWorkPerEntry);
  constexpr std::size_t kGrain = 64;  // rows that a thread takes at least
  const std::size_t rows = layout.rows() * (group.end - group.first) / layout.segments;
  parallel_balanced(rows / kGrain, threads, [&](std::size_t number, std::size_t count) {
    work(Portion(layout, group, number, count));
  });
}

// Where a part is in the vectors and in the buffers of a step.
template <class Step>
class Place {
 public:
  // Rows beyond the end of the piece are left out.
  Place(const Step& step, Group group, Part part)
      : step_(step),
        layout_(step.layout),
        group_(group),
        part_(part),
        record_(step.record_bytes()),
        piece_(layout_.piece(part.peer, part.segment)) {}

  std::size_t peer() const { return part_.peer; }
  bool is_owned() const { return part_.peer == layout_.position; }
  std::size_t rows() const { return rows_within(piece_); }
  std::size_t piece_rows() const { return piece_.count; }

  // In entries: the start in the share and in the owned range, and the length without padding.
  std::size_t at() const { return (piece_.first + part_.first) * kRow; }
  std::size_t in_range() const { return (before() + part_.first) * kRow; }
  std::size_t entries() const { return std::min(rows() * kRow, step_.n - at()); }

  std::uint8_t* sent() const {
    return step_.buffers.sent ? step_.buffers.sent + at() / kRow * record_ : arrived(part_.peer);
  }
  std::uint8_t* result() const { return step_.buffers.result + at() / kRow * record_; }

  // The remaining ones are for a part of an owned piece.
  std::uint8_t* arrived(std::size_t peer) const {
    const std::size_t row = layout_.peers * before() + peer * piece_.count + part_.first;
    return step_.buffers.arrived + row * record_;
  }
  // In entries, for the other peer with this number.
  std::size_t mirror_at(std::size_t other) const {
    return ((layout_.peers - 1) * before() + other * piece_.count + part_.first) * kRow;
  }

  std::uint8_t* kept(std::size_t peer) const {
    const std::size_t slot = (part_.segment - group_.first) * layout_.peers + peer;
    return group_.room + (slot * longest_ + part_.first) * record_;
  }

  void copy_own_message() const {
    std::uint8_t* const to = arrived(part_.peer);
    if (to != sent()) std::memcpy(to, sent(), rows() * record_);
  }

  void keep_arrived() const {
    for (std::size_t peer = 0; peer < layout_.peers && rows() > 0; ++peer) {
      if (peer != layout_.position) std::memcpy(kept(peer), arrived(peer), rows() * record_);
    }
  }

  // These rows of the other owners' pieces take the place of those that keep_arrived() has kept.
  void keep_results() const {
    for (std::size_t peer = 0; peer < layout_.peers; ++peer) {
      const Rows piece = layout_.piece(peer, part_.segment);
      if (peer == layout_.position || rows_within(piece) == 0) continue;
      const std::uint8_t* const from = step_.buffers.result + (piece.first + part_.first) * record_;
      std::memcpy(kept(peer), from, rows_within(piece) * record_);
    }
  }

 private:
  std::size_t before() const { return piece_.first - layout_.range(part_.peer).first; }
  std::size_t rows_within(Rows piece) const {
    return std::min(part_.count, piece.count - std::min(piece.count, part_.first));
  }

  const Step& step_;
  const Layout& layout_;
  Group group_;
  Part part_;
  std::size_t record_;
  Rows piece_;
  std::size_t longest_ = group_.room ? layout_.longest_piece() : 0;
};

template <class T>
T* offset(T* vector, std::size_t entries) {
  return vector ? vector + entries : nullptr;
}

template <class T>
using Plain = Place<ValueStep<T>>;

template <class T>
void encode_part(const ValueStep<T>& step, const Plain<T>& place, bool) {
  const std::size_t at = place.at();
  few_bits::encode(step.source.from(at), place.entries(), offset(step.residual, at),
                   step.square + at, step.bits, place.sent());
}

template <class T>
void combine_part(const ValueStep<T>& step, const Plain<T>& place, bool) {
  few_bits::combine({place.arrived(0), step.layout.peers}, offset(step.owned, place.in_range()),
                    step.square + place.at(), place.rows(), step.bits, place.result(),
                    place.piece_rows());
}

template <class T>
double decode_part(const ValueStep<T>& step, const Plain<T>& place, bool) {
  const few_bits::Messages messages = step.layout.has_owners()
                                          ? few_bits::Messages{place.result(), 1}
                                          : few_bits::Messages{place.arrived(0), step.layout.peers};
  return few_bits::magnitude_of<T>(few_bits::decode(messages, step.square + place.at(), step.bits,
                                                    step.update, step.target.from(place.at()),
                                                    place.entries(), place.piece_rows()));
}

template <class T>
using Delta = Place<DeltaStep<T>>;
template <class T>
using Changes = std::vector<delta::Change<T>>;

template <class T>
delta::Late<T> late_at(const DeltaStep<T>& step, const Delta<T>& place, const Changes<T>& all) {
  return {all.data(), all.size(), step.spare_square + place.at()};
}

// The changes of the mirrors of an owned part; message(peer) says where each has its records.
template <class T, class Message>
Changes<T> of_mirrors(const DeltaStep<T>& step, const Delta<T>& place, const Message& message) {
  Changes<T> found;
  found.reserve(step.layout.peers);
  for (std::size_t peer = 0; peer < step.layout.peers; ++peer) {
    if (peer == step.layout.position) continue;
    found.push_back({message(peer), step.mirrors + place.mirror_at(found.size())});
  }
  return found;
}

template <class T>
Changes<T> kept_for_mirrors(const DeltaStep<T>& step, const Delta<T>& place) {
  return of_mirrors(step, place, [&](std::size_t peer) { return place.kept(peer); });
}

template <class T>
delta::Senders<T> senders_at(const DeltaStep<T>& step, const Delta<T>& place) {
  return {place.arrived(0),           step.layout.peers,    step.mirrors + place.mirror_at(0),
          step.own.copy + place.at(), step.layout.position, place.piece_rows()};
}

template <class T>
void encode_part(const DeltaStep<T>& step, const Delta<T>& place, bool has_kept) {
  const std::size_t at = place.at();
  const delta::Change<T> late[] = {
      {place.sent(), step.own.copy + at},
      {step.layout.has_owners() ? place.result() : nullptr, offset(step.owner.copy, at)}};
  const std::size_t count = !step.is_late ? 0 : has_kept || !step.layout.has_owners() ? 1 : 2;
  const delta::Encoder<T> encoder = {step.own.copy + at,      step.own.error + at,
                                     step.square + at,        place.sent(),
                                     step.own.new_error + at, step.keeps_errors};
  delta::encode(step.source.from(at), place.entries(), encoder,
                {late, count, step.spare_square + at});
}

template <class T>
void combine_part(const DeltaStep<T>& step, const Delta<T>& place, bool has_kept) {
  T* const mean = step.owner.copy + place.at();
  Changes<T> late;
  if (has_kept) {
    late = kept_for_mirrors(step, place);
    late.push_back({place.result(), mean});
  }
  const delta::Encoder<T> encoder = {
      mean,           step.owner.error + place.in_range(),     step.square + place.at(),
      place.result(), step.owner.new_error + place.in_range(), step.keeps_errors};
  delta::combine(senders_at(step, place), place.rows(), encoder, late_at(step, place, late));
}

template <class T>
double decode_part(const DeltaStep<T>& step, const Delta<T>& place, bool has_kept) {
  const std::size_t at = place.at();
  const auto decode = [&](delta::Senders<T> senders, const Changes<T>& late) {
    return delta::decode(senders, {step.square + at, step.spare_square + at, step.update},
                         step.target.from(at), place.entries(), late_at(step, place, late));
  };
  if (!step.layout.has_owners()) {
    return decode(senders_at(step, place), has_kept ? kept_for_mirrors(step, place) : Changes<T>());
  }
  T* const mean = step.owner.copy + at;
  Changes<T> late;
  if (has_kept && !place.is_owned()) late.push_back({place.kept(place.peer()), mean});
  return decode({place.result(), 1, nullptr, mean, 0, place.rows()}, late);
}

// Deal with the late messages that have arrived for an owned part, before the next ones do.
template <class T>
void clear_arrived(const DeltaStep<T>& step, const Delta<T>& place, bool keeps) {
  if (keeps) return place.keep_arrived();
  if (!step.is_late || place.rows() == 0) return;
  const auto late = of_mirrors(step, place, [&](std::size_t peer) { return place.arrived(peer); });
  delta::apply(late_at(step, place, late), place.rows());
}

template <class T>
void clear_arrived(const ValueStep<T>&, const Plain<T>&, bool) {}

template <class T>
bool keeps_messages(const DeltaStep<T>& step, Group group) {
  return step.is_late && group.room;
}

template <class T>
bool keeps_messages(const ValueStep<T>&, Group) {
  return false;
}

template <class Step>
void encode(const Step& step, Group group) {
  const bool keeps = keeps_messages(step, group);
  on_threads(step.layout, group, [&](const Portion& portion) {
    portion.for_owned_pieces([&](Part part) { clear_arrived(step, {step, group, part}, keeps); });
    portion.for_all_pieces([&](Part part) {
      const Place<Step> place(step, group, part);
      encode_part(step, place, keeps);
      if (place.is_owned()) place.copy_own_message();
    });
  });
}

template <class Step>
void combine(const Step& step, Group group) {
  const bool keeps = keeps_messages(step, group);
  on_threads(step.layout, group, [&](const Portion& portion) {
    portion.for_owned_pieces([&](Part part) {
      const Place<Step> place(step, group, part);
      if (place.rows() > 0) combine_part(step, place, keeps);
      if (keeps) place.keep_results();
    });
  });
}

template <class Step>
double decode(const Step& step, Group group) {
  const bool keeps = keeps_messages(step, group);
  std::mutex mutex;
  double peak = 0;
  on_threads(step.layout, group, [&](const Portion& portion) {
    double own = 0;
    portion.for_all_pieces(
        [&](Part part) { own = std::max(own, decode_part(step, {step, group, part}, keeps)); });
    const std::lock_guard lock(mutex);
    peak = std::max(peak, own);
  });
  return peak;
}

template <class Step>
constexpr Passes<Step> kPasses = {encode<Step>, combine<Step>, decode<Step>};

}  // namespace

const Kernels& kernels() {
  static const Kernels table{kPasses<ValueStep<float>>, kPasses<ValueStep<double>>,
                             kPasses<DeltaStep<float>>, kPasses<DeltaStep<double>>};
  return table;
}

}  // namespace paropt::quantized
