// A whole step of a quantized mean among the peers of one share, with copies or without.
//
// paropt_hpc/exchange/quantized/pipeline.py has the same schedule in Python. Both send the same
// messages, so the ranks may take either way in the same step.
#pragma once

#include <algorithm>
#include <cstring>
#include <vector>

#include "kernels/exported/quantized_kernels.hpp"

namespace paropt::quantized {

using few_bits::kRow;

struct Bytes {
  std::uint8_t* data;
  std::size_t size;
};

// Who owns which rows. Two peers need no owners: each gets all rows from the other.
struct Owners {
  std::size_t count;  // of peers
  std::size_t own;
  const std::int64_t* borders;  // peer i owns [borders[i], borders[i + 1]), if there are owners
  std::size_t rows;

  bool exist() const { return count > 2; }
  std::size_t first(std::size_t peer) const { return exist() ? borders[peer] : 0; }
  std::size_t length(std::size_t peer) const {
    return exist() ? borders[peer + 1] - borders[peer] : rows;
  }
};

// `sent` and `result` have all rows, and may be the same; `arrived` has the owned rows of each
// peer.
struct Buffers {
  std::uint8_t* sent;
  std::uint8_t* arrived;
  std::uint8_t* result;  // unused without owners
};

// swap(outgoing, incoming) gets two functions from a peer to its Bytes. Returns what decode() does.
template <class Passes, class Swap>
auto take_step(const Passes& passes, const Swap& swap) {
  const Owners& owners = passes.owners;
  const std::size_t record = passes.record_bytes();
  const auto range_in = [&](std::uint8_t* message) {
    return [&owners, record, message](std::size_t peer) {
      return Bytes{message + owners.first(peer) * record, owners.length(peer) * record};
    };
  };
  const Bytes own = range_in(passes.buffers.sent)(owners.own);
  const auto arrived = [&](std::size_t peer) {
    return Bytes{passes.buffers.arrived + peer * own.size, own.size};
  };
  passes.encode();
  std::memcpy(arrived(owners.own).data, own.data, own.size);
  swap(range_in(passes.buffers.sent), arrived);
  if (owners.exist()) {
    const Bytes combined = range_in(passes.buffers.result)(owners.own);
    if (combined.size) passes.combine(combined.data);
    swap([&](std::size_t) { return combined; }, range_in(passes.buffers.result));
  }
  return passes.decode();
}

// What the passes of both means have.
template <class T>
struct Share {
  Owners owners;
  Buffers buffers;
  Segmented<const T> source;
  Segmented<T> target;
  std::size_t n;
  few_bits::Update update;

  std::size_t owned_at() const { return owners.first(owners.own) * kRow; }
  std::size_t owned_rows() const { return owners.length(owners.own); }
};

template <class T>
struct WithoutCopies : Share<T> {
  const QuantizerKernels<T>& kernels;
  int bits;
  std::uint16_t* square;
  std::uint16_t* residual;  // both are null without error feedback
  std::uint16_t* owned;

  std::size_t record_bytes() const { return few_bits::record_bytes(bits); }

  void encode() const {
    kernels.encode(this->source, this->n, residual, square, bits, this->buffers.sent);
  }

  void combine(std::uint8_t* out) const {
    const few_bits::Messages arrived = {this->buffers.arrived, this->owners.count};
    kernels.combine(arrived, owned, square + this->owned_at(), this->owned_rows(), bits, out);
  }

  double decode() const {
    const few_bits::Messages messages =
        this->owners.exist() ? few_bits::Messages{this->buffers.result, 1}
                             : few_bits::Messages{this->buffers.arrived, this->owners.count};
    return few_bits::magnitude_of<T>(
        kernels.decode(messages, square, bits, this->update, this->target, this->n));
  }
};

template <class T>
struct Sender {
  T* copy;
  const changes::Half<T>* error;
  changes::Half<T>* new_error;
};

template <class T>
struct WithCopies : Share<T> {
  const ChangesKernels<T>& kernels;
  const std::uint16_t* square;
  std::uint16_t* spare_square;  // gets the next one
  Sender<T> own;
  Sender<T> owner;  // its copy is the mean of all rows, but its errors are of the owned ones
  T* mirrors;       // of the other peers' copies of the owned rows
  bool is_late;     // whether the buffers have messages to apply, whose square is the spare one

  std::size_t record_bytes() const { return changes::Format<T>::kBytes; }

  void encode() const {
    if (is_late) apply_late();
    const changes::Encoder<T> encoder = {own.copy, own.error, square, this->buffers.sent,
                                         own.new_error};
    kernels.encode(this->source, this->n, encoder, {});
  }

  void combine(std::uint8_t* out) const {
    const std::size_t at = this->owned_at();
    kernels.combine(senders(), {owner.copy + at, owner.error, square + at, out, owner.new_error},
                    {});
  }

  double decode() const {
    const changes::Senders<T> of_mean = {this->buffers.result, 1, nullptr,
                                         owner.copy,           0, this->owners.rows};
    const changes::Squares squares = {square, spare_square, this->update};
    return kernels.decode(this->owners.exist() ? of_mean : senders(), squares, this->target,
                          this->n, {});
  }

 private:
  changes::Senders<T> senders() const {
    return {this->buffers.arrived,       this->owners.count, mirrors,
            own.copy + this->owned_at(), this->owners.own,   this->owned_rows()};
  }

  // The messages are about to be overwritten, and the copies of a short vector are in the cache.
  void apply_late() const {
    const changes::Change<T> whole[] = {{this->buffers.sent, own.copy},
                                        {this->buffers.result, owner.copy}};
    kernels.apply({whole, this->owners.exist() ? 2u : 1u, spare_square}, this->owners.rows);
    std::vector<changes::Change<T>> owned;
    for (std::size_t peer = 0; peer < this->owners.count; ++peer) {
      if (peer == this->owners.own) continue;
      T* const mirror = mirrors + owned.size() * this->owned_rows() * kRow;
      owned.push_back({senders().record(peer, 0), mirror});
    }
    kernels.apply({owned.data(), owned.size(), spare_square + this->owned_at()},
                  this->owned_rows());
  }
};

}  // namespace paropt::quantized
