// Each collective of a lane, with a check of its result that needs no communication.
#pragma once

#include <map>
#include <random>

#include "cluster.hpp"
#include "collectives/sparse/ragged.hpp"

namespace simulated {

using namespace paropt;
using Words = std::vector<std::uint32_t>;
constexpr std::size_t kWord = 4;

template <class T>
char* raw(std::vector<T>& values, std::size_t first = 0) {
  return reinterpret_cast<char*>(values.data() + first);
}

template <class T>
void expect(Span found, std::vector<T> expected) {
  if (found.bytes != expected.size() * sizeof(T)) fail("wrong length");
  if (found.bytes > 0 && std::memcmp(found.data, raw(expected), found.bytes)) fail("wrong result");
}

template <class T>
void expect(const char* found, const std::vector<T>& expected) {
  expect({found, expected.size() * sizeof(T)}, expected);
}

template <class Error, class F>
void expect_error(F call) {
  try {
    call();
  } catch (const Error&) {
    return;
  }
  fail("nothing was thrown");
}

// Buffers are freed when a check returns, so ThreadSanitizer finds any later access.
struct Call {
  Lane& lane;
  Ragged& ragged;
  char* shared;  // from allocate()
  std::uint32_t salt;
  std::size_t n;  // elements of a vector
  int root;
  Algorithm algorithm;
  bool in_place;  // the only argument that differs between the ranks

  int rank = lane.rank(), size = lane.size();
  std::size_t part = ceil_div(n, size);
  int target = lane.all().after(1 + root % (size - 1)),
      source = lane.all().after(-1 - root % (size - 1));

  // Inputs are proportional to rank + 1, so that their sum is the input of one imaginary rank.
  std::uint32_t word(int of, std::size_t i) const { return (of + 1) * (salt + i * 0x9e3779b1); }
  int sum() const { return size * (size + 1) / 2 - 1; }

  Words input(int of, std::size_t count, std::size_t first = 0) const {
    Words words(count);
    for (std::size_t i = 0; i < count; ++i) words[i] = word(of, first + i);
    return words;
  }

  std::vector<float> floats(int of, std::size_t count) const {
    const Words words = input(of, count);
    return {words.begin(), words.end()};
  }

  Words parts_of_all(std::size_t first = 0) const {
    Words words(size * part);
    for (std::size_t i = 0; i < words.size(); ++i) words[i] = word(i / part, first + i % part);
    return words;
  }

  Ranges parts() const { return chunks_of({0, size * part * kWord}, size, kWord); }

  Words message(int from, int to = 0) const {
    const std::size_t lengths[] = {0, part / 50, part, 2 * part};
    return input(from, lengths[word(from, to) >> 30], to);
  }

  static Span span(Words& words) { return {raw(words), words.size() * kWord}; }

  // ---- reductions

  void allreduce() {
    Words in = input(rank, n), other(n), &out = in_place ? in : other;
    lane.allreduce(algorithm, raw(in), raw(out), n * kWord, Dtype::int32, Op::sum);
    expect(raw(out), input(sum(), n));
  }

  // At times one rank has its buffer elsewhere.
  void zero_copy() {
    Words in = input(rank, n);
    char* const data = rank == root && salt % 2 ? raw(in) : shared;
    copy_own(data, raw(in), n * kWord);
    lane.allreduce(algorithm, data, data, n * kWord, Dtype::int32, Op::sum);
    expect(data, input(sum(), n));
  }

  void narrow() {
    std::vector<std::uint16_t> data(n), largest(n);
    for (std::size_t i = 0; i < n; ++i) {
      largest[i] = 0x2000 + word(0, i) % 0x2000;
      data[i] = largest[i] - (rank + i) % size;
    }
    lane.allreduce(salt % 2 && lane.group() ? Algorithm::hierarchical_narrow : algorithm, raw(data),
                   raw(data), 2 * n, Dtype::bfloat16, Op::max);
    expect(raw(data), largest);
  }

  void reduce_scatter() {
    Words in = input(rank, size * part), other(part);
    char* const out = in_place ? raw(in, rank * part) : raw(other);
    lane.reduce_scatter(algorithm, raw(in), out, in.size() * kWord, Dtype::int32, Op::sum);
    expect(out, input(sum(), part, rank * part));
  }

  // Both reductions round alike, and a node adds its ranks in their order.
  void rounding() {
    std::vector<float> all = floats(rank, size * part), own(part), in_order(part);
    lane.reduce_scatter(algorithm, raw(all), raw(own), all.size() * kWord, Dtype::float32, Op::sum);
    lane.allreduce(algorithm, raw(all), raw(all), all.size() * kWord, Dtype::float32, Op::sum);
    expect(raw(all, rank * part), own);
    if (!lane.on_one_node() || !needs_group(algorithm)) return;
    const Words terms = parts_of_all(rank * part);
    for (std::size_t i = 0; i < terms.size(); ++i) in_order[i % part] += terms[i];
    expect(raw(own), in_order);
  }

  void gossip() {
    std::vector<float> in = floats(rank, n), other(n), &out = in_place ? in : other;
    std::vector<float> mixed = floats(source, n);
    for (std::size_t i = 0; i < n; ++i) mixed[i] = in[i] / 2 + mixed[i] / 4;
    lane.mix(raw(in), raw(out), n, Dtype::float32,
             {{target}, {source}, {0.25}, 0.5, 1 << 16, salt % 4 > 0});
    expect(raw(out), mixed);
  }

  // ---- data movement

  void barrier() {
    static std::atomic<long> entered;
    thread_local long barriers = 0;
    entered.fetch_add(1, std::memory_order_relaxed);
    lane.barrier();
    if (entered.load(std::memory_order_relaxed) < ++barriers * size) fail("left too early");
  }

  void broadcast() {
    Words data = input(rank, n);
    lane.broadcast(raw(data), n * kWord, root);
    expect(raw(data), input(root, n));
  }

  char* placed(Words& own, Words& all) const {
    if (!in_place) return raw(own);
    std::copy(own.begin(), own.end(), all.begin() + rank * part);
    return raw(all, rank * part);
  }

  void allgather() {
    Words own = input(rank, part), all(size * part);
    lane.allgather(placed(own, all), raw(all), parts());
    expect(raw(all), parts_of_all());
  }

  void gather() {
    Words own = input(rank, part), all(size * part);
    lane.gather(placed(own, all), raw(all), part * kWord, root);
    if (rank == root) expect(raw(all), parts_of_all());
  }

  void scatter() {
    Words all = input(rank, size * part), other(part);
    char* const own = in_place ? raw(all, rank * part) : raw(other);
    lane.scatter(raw(all), own, part * kWord, root);
    expect(own, input(root, part, rank * part));
  }

  void alltoall() {
    Words in = input(rank, size * part), out(size * part);
    lane.alltoall(raw(in), parts(), raw(out), parts());
    expect(raw(out), parts_of_all(rank * part));
  }

  // ---- messages of any length; each is passed on as it has arrived

  void gather_twice(Arrived (Ragged::*collective)(Span)) {
    Words own = message(rank);
    const Arrived first = (ragged.*collective)(span(own));
    const Arrived second = (ragged.*collective)(first.messages[lane.all().after(1)]);
    for (int from = 0; from < size; ++from)
      expect(second.messages[from], message((from + 1) % size));
  }

  void allgather_bytes() { gather_twice(&Ragged::allgather); }

  void share() {
    if (lane.on_one_node()) gather_twice(&Ragged::share);
  }

  void alltoall_bytes() {
    std::vector<Words> messages(size);
    std::vector<Span> given;
    for (int to = 0; to < size; ++to) given.push_back(span(messages[to] = message(rank, to)));
    const Arrived there = ragged.alltoall(given), back = ragged.alltoall(there.messages);
    for (int other = 0; other < size; ++other) {
      expect(there.messages[other], message(other, rank));
      expect(back.messages[other], messages[other]);
    }
  }

  void neighbor_bytes() {
    Words own = message(rank);
    const Arrived there = ragged.with_neighbors(span(own), {{target}, {source}, {}, 0});
    const Arrived back = ragged.with_neighbors(there.messages[0], {{source}, {target}, {}, 0});
    expect(there.messages[0], message(source));
    expect(back.messages[0], own);
  }

  // ---- errors

  void mismatch() {
    if (!lane.on_one_node()) return;
    algorithm = Algorithm::shared;
    // The ranks from one on differ, so that at times each subtree agrees within itself.
    const bool differs = salt % 2 ? rank == root : rank >= std::max(root, 1);
    if (differs) n = n / 3 + n + 1;
    expect_error<Mismatch>([&] { differs&& salt % 3 == 0 ? lane.barrier() : allreduce(); });
  }

  // The lane is unusable afterwards.
  void abandoned_alltoall() {
    lane.waiting().timeout = 1;
    if (rank == root) expect_error<TimedOut>([&] { alltoall(); });
  }
};

inline const std::map<std::string, void (Call::*)()> kCalls = {
    {"allreduce", &Call::allreduce},
    {"zero_copy", &Call::zero_copy},
    {"narrow", &Call::narrow},
    {"reduce_scatter", &Call::reduce_scatter},
    {"rounding", &Call::rounding},
    {"gossip", &Call::gossip},
    {"barrier", &Call::barrier},
    {"broadcast", &Call::broadcast},
    {"allgather", &Call::allgather},
    {"gather", &Call::gather},
    {"scatter", &Call::scatter},
    {"alltoall", &Call::alltoall},
    {"allgather_bytes", &Call::allgather_bytes},
    {"share", &Call::share},
    {"alltoall_bytes", &Call::alltoall_bytes},
    {"neighbor_bytes", &Call::neighbor_bytes},
    {"mismatch", &Call::mismatch},
    {"abandoned_alltoall", &Call::abandoned_alltoall},
};

}  // namespace simulated
