// The sparse all-reduce among threads, with damaged messages; a part of fuzz_decoders.cpp.
//
// Checks beyond memory safety: all ranks throw the same error or have the same bits, none waits for
// ever, and without damage result and dropped entries add up to the sum.
#include <pthread.h>

#include <cstdio>
#include <cstdlib>
#include <string>
#include <thread>

#include "collectives/sparse/sparse_allreduce.hpp"

namespace {

using namespace paropt;
using Bytes = std::vector<std::uint8_t>;

void demand(bool fine, const char* what) {
  if (!fine) std::fprintf(stderr, "%s\n", what), std::abort();
}

// The fuzzer's bytes, over and over.
struct Input {
  MessageBytes bytes;
  std::size_t at = 0;
  std::uint8_t next() { return bytes.data[at++ % bytes.size]; }
};

// Without a fitting checksum hardly any damage would reach the decoders.
void damage(Bytes& message, Input& input) {
  const std::size_t at = input.next() % message.size();
  message[at] ^= input.next();
  if (input.next() % 4 == 0) return message.resize(message.size() - input.next() % 2);
  store<std::uint32_t>(message.data() + 32, 0);
  store(message.data() + 32, crc32(message.data(), message.size()));
}

struct WaitTable {
  std::vector<std::vector<Bytes>> posted;  // by sender and receiver
  pthread_barrier_t barrier;
};

// Each message has memory of its own, so that AddressSanitizer sees a read past its end.
class Threads final : public SparseTransport {
 public:
  Threads(WaitTable& board, int rank, Input* damages) : board_(board), rank_(rank), damages_(damages) {}
  int rank() const override { return rank_; }
  int size() const override { return board_.posted.size(); }

  const Frames& announce(Frame own, std::size_t head_bytes) override {
    own_.assign(own.body.data, own.body.data + own.body.size);
    own.has_body = own.has_body && own.body.size < 200;
    Bytes bytes(frame_bytes(own, head_bytes));
    write_frame(own, head_bytes, bytes.data());
    heads_ = swap(std::vector(size(), bytes));
    frames_.clear();
    for (const Bytes& one : heads_)
      frames_.push_back(read_frame({one.data(), one.size()}, head_bytes));
    return frames_;
  }

  void gather_bodies() override {
    bodies_ = swap(std::vector(size(), own_));
    for (int from = 0; from < size(); ++from) frames_[from].body.data = bodies_[from].data();
  }

  std::vector<MessageBytes> alltoall(const std::uint8_t* in, const Ranges& given) override {
    std::vector<Bytes> parts;
    for (const Range part : given) parts.emplace_back(in + part.begin, in + part.end());
    if (damages_) damage(parts.back(), *damages_);
    std::vector<MessageBytes> arrived;
    for (const Bytes& one : bodies_ = swap(parts)) arrived.push_back({one.data(), one.size()});
    return arrived;
  }

  void allreduce(void* dense, std::size_t n, std::size_t item) override {
    const auto* const bytes = static_cast<std::uint8_t*>(dense);
    const auto all = swap(std::vector(size(), Bytes(bytes, bytes + n * item)));
    for (std::size_t i = 0; i < n; ++i) {
      float& sum = static_cast<float*>(dense)[i] = 0;
      for (const Bytes& one : all) sum += load<float>(one.data() + i * item);
    }
  }

 private:
  std::vector<Bytes> swap(std::vector<Bytes> given) {
    board_.posted[rank_] = given;
    pthread_barrier_wait(&board_.barrier);
    for (int from = 0; from < size(); ++from) given[from] = board_.posted[from][rank_];
    pthread_barrier_wait(&board_.barrier);
    return given;
  }

  WaitTable& board_;
  int rank_;
  Input* damages_;
  Bytes own_;
  std::vector<Bytes> heads_, bodies_;
  Frames frames_;
};

// Small whole numbers, which add without rounding.
Bytes message_of(Input& input, ValueType type, std::vector<float>& total) {
  std::vector<std::uint32_t> indices;
  std::vector<float> values;
  const std::size_t n = total.size(), spread = 1 + input.next();
  for (std::size_t at = input.next(); at < n; at += 1 + input.next() % spread) {
    indices.push_back(at), values.push_back(input.next() % 9 - 4);
    total[at] += values.back();
  }
  const std::size_t k = indices.size();
  Bytes codes(value_bytes(type, k) + 1), out(max_chosen_message_bytes(n, k, type));
  if (type != ValueType::float32) quantize(type, values.data(), nullptr, k, 0, codes.data());
  for (std::size_t i = 0; type == ValueType::float32 && i < k; ++i) store(&codes[4 * i], values[i]);
  const Codec codec = choose_codec(indices.data(), k, n);
  const std::size_t size =
      encode_message(indices.data(), codes.data(), k, n, codec, type, out.data());
  return Bytes(out.begin(), out.begin() + size);
}

struct Rank {
  Bytes message;
  std::vector<float> dense;
  SparseWorkspace workspace;
  SparseResult result{};
  std::string error;
};

void run_all(std::vector<Rank>& ranks, SparseCall call, Input* damages) {
  WaitTable board{decltype(WaitTable::posted)(ranks.size()), {}};
  pthread_barrier_init(&board.barrier, nullptr, ranks.size());
  std::vector<std::thread> threads;
  for (std::size_t number = 0; number < ranks.size(); ++number) {
    threads.emplace_back([&, number, call]() mutable {
      Rank& own = ranks[number];
      Threads transport(board, number, number == 0 ? damages : nullptr);
      own.dense.assign(call.n, 1);
      call.message = {own.message.data(), own.message.size()}, call.dense = own.dense.data();
      try {
        own.result = sparse_allreduce(transport, sparse_kernels(), own.workspace, call);
      } catch (const Damaged& error) {
        own.error = error.what();
      }
    });
  }
  for (std::thread& thread : threads) thread.join();
  pthread_barrier_destroy(&board.barrier);
}

void fuzz_frame(MessageBytes bytes) {
  try {
    const Frame frame = read_frame(bytes, bytes.data[bytes.size - 1]);
    if (frame.has_body) crc32(frame.body.data, frame.body.size);
  } catch (const std::runtime_error&) {
  }
}

}  // namespace

void fuzz_sparse_allreduce(const std::uint8_t* data, std::size_t size) {
  if (size < 16) return;
  fuzz_frame({data, size});
  Input input{{data, size}};
  SparseCall call{
      {}, nullptr, 1 + 9u * input.next(),           4, Scheme(input.next() % 5), false, 1,
      {}, {},      {1e-6, 1e8, 1e-5 * input.next()}};
  if (input.next() % 2) call.keep = input.next() % call.n;
  const int kind = input.next() % kValueTypes, fault = input.next() % 3;
  const auto type = static_cast<ValueType>(kind < 2 ? 1 : kind + 1);
  std::vector<Rank> ranks(2 + input.next() % 3);
  std::vector<float> total(call.n);
  for (Rank& rank : ranks) rank.message = message_of(input, type, total);
  if (fault == 1) damage(ranks[0].message, input);
  call.message = {ranks[0].message.data(), ranks[0].message.size()};
  if (is_for_another_vector(sparse_kernels(), call)) return;
  run_all(ranks, call, fault == 2 ? &input : nullptr);
  for (const Rank& rank : ranks) {
    demand(rank.error == ranks[0].error && (fault || rank.error.empty()), "errors differ");
    if (!rank.error.empty()) continue;
    demand(std::memcmp(rank.dense.data(), ranks[0].dense.data(), 4 * call.n) == 0, "bits differ");
    for (std::size_t at = 0; at < rank.result.dropped_values.size; at += 4) {
      total.at(load<std::uint32_t>(rank.result.dropped_indices.data + at)) -=
          load<float>(rank.result.dropped_values.data + at);
    }
  }
  demand(fault || type > ValueType::bfloat16 || total == ranks[0].dense, "entries are lost");
}
