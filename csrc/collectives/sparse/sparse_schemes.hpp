// The schemes of the sparse all-reduce, after its first round. Part of sparse_allreduce.cpp.
//
// A rank that finds a damaged message goes on without entries, and reports it in its next frame. So
// all ranks throw at the same point, and the communicator stays usable.
#pragma once

#include <string>
#include <type_traits>

#include "sparse_allreduce.hpp"

namespace paropt {

// The start of a head. If `damaged` is set, the body is the text of the error.
struct Status {
  std::uint64_t damaged;
};

// Run decoders, and return the text of their error, if there is one.
template <class Decode>
std::string damage_in(Decode decode) {
  try {
    decode();
    return {};
  } catch (const std::runtime_error& error) {
    return error.what();
  }
}

template <class T>
MessageBytes as_bytes(const T* data, std::size_t count) {
  return {reinterpret_cast<const std::uint8_t*>(data), count * sizeof(T)};
}

template <class Head>
Frame frame_of(const Head& head, MessageBytes body, const std::string& damage) {
  return {as_bytes(&head, 1).data, damage.empty() ? body : as_bytes(damage.data(), damage.size()),
          true};
}

inline void throw_any_damage(SparseTransport& transport, const Frames& frames) {
  for (std::size_t rank = 0; rank < frames.size(); ++rank) {
    if (!load<Status>(frames[rank].head).damaged) continue;
    transport.gather_bodies();
    const auto [text, length] = frames[rank].body;
    throw Damaged("rank " + std::to_string(rank) + ": " + std::string(text, text + length));
  }
}

struct SparseContext {
  SparseTransport& transport;
  const SparseKernels& kernels;
  SparseWorkspace& workspace;
  const SparseCall& call;
  MessageHeader header;  // of this rank's message
};

// The schemes "allgather" and "dense", and what they share with the others.
template <class T, class I>
class SparseSum : protected SparseContext {
 public:
  explicit SparseSum(const SparseContext& context) : SparseContext(context) {}

  SparseResult allgather(const Frames& frames) {
    transport.gather_bodies();
    std::vector<MessageBytes> messages(frames.size());
    for (std::size_t rank = 0; rank < frames.size(); ++rank) messages[rank] = frames[rank].body;
    write_result(messages.data(), messages.size(), 0, call.n);
    return {Scheme::allgather};
  }

  SparseResult dense() {
    T* const sums = contiguous(0, call.n);
    const std::string damage = damage_in([&] {
      if (!try_sparse_sum(&call.message, 1, sums, call.n, 1))
        add_all(&call.message, 1, sums, call.n);
    });
    const Status status{!damage.empty()};
    throw_any_damage(transport, transport.announce(frame_of(status, {}, damage), sizeof status));
    transport.allreduce(sums, call.n, sizeof(T));
    write_scaled(sums, 0, call.n);
    return {Scheme::dense};
  }

 protected:
  struct Entries {
    I* indices;
    T* values;
    std::size_t k;
  };

  template <class U>
  static U* take(Workspace& memory, std::size_t count) {
    return reinterpret_cast<U*>(memory.room(std::max<std::size_t>(1, count * sizeof(U))));
  }
  static Entries take(SparseWorkspace::Entries& memory, std::size_t k) {
    return {take<I>(memory.indices, k), take<T>(memory.values, k), k};
  }

  std::size_t entries_in(const MessageBytes* messages, std::size_t count) const {
    std::size_t entries = 0;
    for (std::size_t m = 0; m < count; ++m) {
      entries += kernels.read_header(messages[m].data, messages[m].size).k;
    }
    return entries;
  }

  // All ranks have the same messages here, so all throw or none.
  void write_result(const MessageBytes* messages, std::size_t count, std::size_t first,
                    std::size_t end) {
    const std::string damage = damage_in([&] {
      if (try_sparse_sum(messages, count, dense_.from(first), end - first, call.after)) return;
      T* const sums = contiguous(first, end);
      add_all(messages, count, sums, end - first);
      write_scaled(sums, first, end);
    });
    if (!damage.empty()) throw Damaged(damage);
  }

  const TypedKernels<T, I>& typed_ = std::get<TypedKernels<T, I>>(kernels.typed);

 private:
  // Messages with many entries are left to add_all(), which bounds the workspace.
  bool try_sparse_sum(const MessageBytes* messages, std::size_t count, Segmented<T> out,
                      std::size_t n, T after) {
    constexpr std::size_t kMinSparsity = 8;
    const std::size_t entries = entries_in(messages, count);
    if (kMinSparsity * entries > n) return false;
    const Entries all = take(workspace.decoded, entries);
    typed_.decode_sum(messages, count, n, scale_, all.indices, all.values, all.k, out, after);
    note_bound(count * typed_.peak(all.values, all.k));
    return true;
  }

  void add_all(const MessageBytes* messages, std::size_t count, T* out, std::size_t n) {
    std::fill_n(out, n, T{0});
    for (std::size_t m = 0; m < count; ++m) {
      typed_.decode_add(messages[m].data, messages[m].size, n, scale_, out);
    }
  }

  // Memory for the sums of a range: if possible that of the result.
  T* contiguous(std::size_t first, std::size_t end) {
    return call.pieces ? take<T>(workspace.contiguous, end - first) : dense_.address(first);
  }

  // The pass that scales the sums also moves them to their segments.
  void write_scaled(const T* sums, std::size_t first, std::size_t end) {
    const auto write = [&](T* out, std::size_t at, std::size_t count) {
      const T factor = call.after;
      const T* const in = sums + (at - first);
      note_bound(typed_.peak(in, count));
      if (in != out) {
        for (std::size_t i = 0; i < count; ++i) out[i] = in[i] * factor;
      } else if (factor != 1) {
        for (std::size_t i = 0; i < count; ++i) out[i] *= factor;
      }
    };
    constexpr std::size_t kCached = Pieces::kTile / sizeof(T);
    for (std::size_t at = first; at < end; at += kCached) {
      dense_.for_each(at, std::min(end, at + kCached), write);
    }
  }

  void note_bound(double bound) { workspace.bound = std::max(workspace.bound, bound); }

  const T scale_ = call.mean ? 1.0 / transport.size() : 1;
  const Segmented<T> dense_ =
      call.pieces ? Segmented<T>(*call.pieces) : static_cast<T*>(call.dense);
};

// The schemes "split" and "reselect": each rank sums one range, and all gather the sums.
template <class T, class I>
class SumByRanges : SparseSum<T, I> {
  using Base = SparseSum<T, I>;
  using Base::call, Base::header, Base::kernels, Base::transport, Base::workspace;
  using Base::take, Base::typed_;
  using typename Base::Entries;

 public:
  SumByRanges(const SparseContext& context, Scheme scheme) : Base(context), result_{scheme} {}

  SparseResult run(const EntryCounts& counts, const Bounds& remembered) {
    const Entries own = decode_own();
    const bool known = are_bounds_of(remembered, counts.size(), call.n);
    bounds_ = known ? remembered : cut_ranges(own, counts);
    const Entries sums = sum_range(send_parts(own));
    if (result_.scheme == Scheme::split) {
      gather_sums(sums);
    } else {
      reselect(own, sums, call.keep.value_or(*std::max_element(counts.begin(), counts.end())));
    }
    return result_;
  }

 private:
  // The head of the frame with a range's sums.
  struct Summary {
    Status status;
    std::uint64_t load, union_size;
  };

  std::uint64_t width(int rank) const { return bounds_[rank + 1] - bounds_[rank]; }

  Entries decode_own() {
    Entries own = take(workspace.own, header.k);
    damage_ = damage_in([&] {
      kernels.verify(call.message.data, call.message.size, header);
      typed_.decode(call.message.data, header, own.indices, own.values);
    });
    if (!damage_.empty()) own.k = 0;
    return own;
  }

  Bounds cut_ranges(const Entries& own, const EntryCounts& counts) {
    const std::size_t count = sample_count(counts);
    std::vector<I> sample(count), all(count * counts.size());
    for (std::size_t i = 0; i < count && own.k > 0; ++i) {
      sample[i] = own.indices[(2 * i + 1) * own.k / (2 * count)];
    }
    const Frames& frames = transport.announce({nullptr, as_bytes(sample.data(), count), true}, 0);
    transport.gather_bodies();
    for (std::size_t i = 0; i < all.size(); ++i) {
      const MessageBytes body = frames[i / count].body;
      if (body.size == count * sizeof(I)) all[i] = load<I>(body.data + i % count * sizeof(I));
    }
    return range_bounds(call.n, all, counts);
  }

  // Return the bytes written. Values that it quantizes are replaced by their rounding errors.
  std::size_t encode(const Entries& entries, std::uint64_t n, std::uint8_t* out) {
    const auto [indices, values, k] = entries;
    const void* sent = values;
    if constexpr (std::is_same_v<T, float>) {
      if (quantizes_) {
        auto* codes =
            Base::template take<std::uint8_t>(workspace.codes, kernels.value_bytes(type_, k));
        T* const errors = Base::template take<T>(workspace.errors, k);
        std::fill_n(errors, k, T{0});
        kernels.quantize(type_, values, errors, k, header.checksum, codes);
        std::copy_n(errors, k, values);
        sent = codes;
      }
    }
    return typed_.encode(indices, sent, k, n, typed_.choose_codec(indices, k, n), type_, out);
  }

  // Send each rank the entries of its range, with indices relative to its start.
  std::vector<MessageBytes> send_parts(const Entries& own) {
    I* const relative = take(workspace.decoded, own.k).indices;
    std::vector<Entries> parts;
    std::size_t at = 0, room = 0;
    for (int rank = 0; rank < transport.size(); ++rank) {
      const std::size_t end =
          std::lower_bound(own.indices + at, own.indices + own.k, bounds_[rank + 1]) - own.indices;
      parts.push_back({relative + at, own.values + at, end - at});
      room += kernels.max_bytes(width(rank), end - at, type_);
      for (const I low = bounds_[rank]; at < end; ++at) relative[at] = own.indices[at] - low;
    }
    std::uint8_t* const out = workspace.encoded.room(room);
    Ranges given;
    for (int rank = 0; rank < transport.size(); ++rank) {
      const std::size_t begin = rank == 0 ? 0 : given.back().end();
      given.push_back({begin, encode(parts[rank], width(rank), out + begin)});
    }
    return transport.alltoall(out, given);
  }

  // The sums that are not zero, with relative indices.
  Entries sum_range(const std::vector<MessageBytes>& parts) {
    Entries sums = take(workspace.sums, 0);
    const std::string damage = damage_in([&] {
      summary_.load = this->entries_in(parts.data(), parts.size());
      const Entries all = take(workspace.decoded, summary_.load);
      sums = take(workspace.sums, all.k);
      summary_.union_size =
          typed_.decode_merge(parts.data(), parts.size(), width(rank_), all.indices, all.values,
                              all.k, sums.indices, sums.values);
    });
    if (damage_.empty() && !damage.empty()) damage_ = "received a damaged part; " + damage;
    sums.k = summary_.union_size;
    return sums;
  }

  void gather_sums(const Entries& sums) {
    constexpr double kMaxImbalance = 1.05;
    std::uint8_t* const out =
        workspace.encoded.room(kernels.max_bytes(width(rank_), sums.k, type_));
    const MessageBytes message{out, encode(sums, width(rank_), out)};
    summary_.status.damaged = !damage_.empty();
    const Frames& frames =
        transport.announce(frame_of(summary_, message, damage_), sizeof summary_);
    throw_any_damage(transport, frames);
    transport.gather_bodies();
    double loads = 0, largest = 0, union_size = 0;
    for (std::size_t rank = 0; rank < frames.size(); ++rank) {
      this->write_result(&frames[rank].body, 1, bounds_[rank], bounds_[rank + 1]);
      const auto summary = load<Summary>(frames[rank].head);
      loads += summary.load, union_size += summary.union_size;
      largest = std::max<double>(largest, summary.load);
    }
    result_.imbalance = largest / std::max(1.0, loads / frames.size());
    result_.memory = {result_.imbalance > kMaxImbalance ? Bounds() : bounds_, union_size};
  }

  // Gather this range's share of the `kept` largest sums, and drop the others.
  void reselect(const Entries& own, const Entries& sums, std::uint64_t kept) {
    const std::size_t share =
        (rank_ + 1) * kept / transport.size() - rank_ * kept / transport.size();
    const Entries chosen = take(workspace.chosen, std::min(share, sums.k));
    typed_.topk(sums.values, nullptr, sums.k, chosen.k, chosen.indices, chosen.values, nullptr);
    for (std::size_t i = 0; i < chosen.k; ++i) chosen.indices[i] = sums.indices[chosen.indices[i]];
    gather_sums(chosen);
    Entries dropped{sums.indices, sums.values, 0};
    for (std::size_t i = 0, next = 0; i < sums.k; ++i) {
      const bool sent = next < chosen.k && chosen.indices[next] == sums.indices[i];
      dropped.values[dropped.k] = sent ? chosen.values[next++] : sums.values[i];
      dropped.indices[dropped.k] = sums.indices[i] + bounds_[rank_];
      dropped.k += !sent || quantizes_;
    }
    if (quantizes_) dropped = merged(own, dropped);
    result_.dropped_indices = as_bytes(dropped.indices, dropped.k);
    result_.dropped_values = as_bytes(dropped.values, dropped.k);
  }

  Entries merged(const Entries& a, const Entries& b) {
    Entries both = take(workspace.dropped, a.k + b.k);
    std::size_t i = 0, j = 0;
    for (both.k = 0; i < a.k || j < b.k; ++both.k) {
      const bool in_a = j == b.k || (i < a.k && a.indices[i] <= b.indices[j]);
      const I index = both.indices[both.k] = in_a ? a.indices[i] : b.indices[j];
      T& sum = both.values[both.k] = 0;
      if (in_a) sum += a.values[i++];
      if (j < b.k && b.indices[j] == index) sum += b.values[j++];
    }
    return both;
  }

  static constexpr ValueType kPlain = sizeof(T) == 4 ? ValueType::float32 : ValueType::float64;

  SparseResult result_;
  const ValueType type_ = result_.scheme == Scheme::reselect ? header.value_type : kPlain;
  const bool quantizes_ = type_ != kPlain;
  const int rank_ = transport.rank();
  Bounds bounds_;
  Summary summary_ = {};
  std::string damage_;
};

}  // namespace paropt
