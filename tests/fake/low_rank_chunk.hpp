// A chunk of one matrix and one small parameter with its state, for the tests in C++.
#pragma once

#include <deque>
#include <vector>

#include "kernels/low_rank/low_rank.hpp"
#include "kernels/low_rank/subspace.hpp"

struct TestChunk {
  std::deque<std::vector<float>> arrays;
  paropt::low_rank::Chunk chunk;

  TestChunk(std::size_t m, std::size_t n, std::size_t left, std::size_t right, std::size_t small)
      : chunk({{side(m, left), side(n, right), array(1, 1), array(1), array(1), array(1), array(1),
                array(1)}},
              {small}) {
    for (std::size_t i = 0; i < chunk.values.size(); ++i) chunk.values[i] = array(chunk.lengths[i]);
    chunk.summed = array(chunk.lengths[paropt::low_rank::kCoefficients]);
    chunk.held = array(m * n);
  }

  float* array(std::size_t n, float value = 0) {
    arrays.emplace_back(n, value).reserve(1);  // as in NumPy, an empty array has an address
    return arrays.back().data();
  }

  paropt::low_rank::Side side(std::size_t n, std::size_t rank) {
    float *const images = array(rank * n), *const basis = array(rank * n);
    for (std::size_t i = 0; i < rank * n; ++i) images[i] = 1e-6f * (i * i % 101 - 50.0f);
    paropt::subspace::orthonormalize(images, rank, n, basis, array(rank));
    return {n, rank, array(n, 1), array(n, 1), array(n, 1), array(n), basis, images};
  }

  // Two shards of the streams from `first` to `end`.
  paropt::low_rank::Format format(std::size_t first, std::size_t end, paropt::BlockCode code) {
    paropt::low_rank::Format::Bounds bounds;
    for (std::size_t i = 0; i < bounds.size(); ++i) {
      const std::size_t records = first <= i && i < end ? chunk.records[i] : 0;
      bounds[i] = {0, records / 2, records};
    }
    return {chunk, bounds, code};
  }

  // Take a gradient through all calls; spoil(bytes) may change each message on its way.
  template <class T, class Spoil>
  bool step(std::vector<T>& entries, paropt::BlockCode code, bool late, Spoil spoil) {
    namespace low = paropt::low_rank;
    const low::Gradient<T> gradient = {entries.data(), &entries[chunk.matrices[0].entries()]};
    const auto exchange = [&](const low::Format& form) {
      std::vector<std::uint8_t> bytes(form.bytes()), arrived(form.bytes(1));
      low::pack(form, 1, bytes.data());
      low::combine(form, 1, {}, arrived.data());
      spoil(arrived);
      low::combine(form, 1, {arrived.data()}, bytes.data() + form.start(1));
      spoil(bytes);
      return bytes;
    };
    const low::Format now = format(0, late ? 3 : 4, code), before = format(3, 4, code);
    const auto last = exchange(before);
    low::project(chunk, gradient);
    const auto current = exchange(now);
    if (!low::decode({&now, {current.data()}}, {&before, {last.data()}}, 3, 0.3f, gradient)) {
      return false;
    }
    low::update_subspace(chunk, 0.2f, late ? low::Gradient<T>{} : gradient);
    return true;
  }
};
