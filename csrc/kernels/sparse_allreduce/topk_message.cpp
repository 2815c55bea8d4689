// The contract is in topk_message.hpp.
#include "topk_message.hpp"

#include <cmath>
#include <limits>

#include "base/ranges.hpp"
#include "base/workspace.hpp"
#include "kernels/index_encoding/index_ranges.hpp"
#include "kernels/quantization/quantize.hpp"
#include "reduce.hpp"

namespace paropt {
namespace {

template <class T>
constexpr std::size_t kUnitBytes = sizeof(T) == 8 ? 8 : 0;

std::size_t count_of(std::size_t n, double density) {
  return std::min(n, static_cast<std::size_t>(std::ceil(density * static_cast<double>(n))));
}

bool needs_wide_indices(std::size_t n) { return n > std::uint64_t{1} << 32; }

// One of the arrays that the calling thread keeps for its next call.
template <class U>
U* kept_array(int number, std::size_t count) {
  thread_local Workspace arrays[5];
  return reinterpret_cast<U*>(arrays[number].room(std::max<std::size_t>(1, count) * sizeof(U)));
}

template <class T>
T finite_or_zero(T x) {
  return key_of(x) < FloatBits<T>::kInfinity ? x : 0;
}

// A quantizer would give a zero the magnitude of its neighbors, and Adam a step of full length.
template <class T, class I>
std::size_t drop_zeros(I* indices, T* values, std::size_t k) {
  std::size_t kept = 0;
  for (std::size_t i = 0; i < k; ++i) {
    indices[kept] = indices[i], values[kept] = values[i];
    kept += key_of(values[i]) != 0;
  }
  return kept;
}

// The power of two that brings the values into the range of float32.
template <class T>
T unit_of(const T* values, std::size_t k) {
  if constexpr (kUnitBytes<T> == 0) return 1;
  T largest = 0;
  for (std::size_t i = 0; i < k; ++i) {
    largest = std::max(largest, std::abs(finite_or_zero(values[i])));
  }
  int exponent = 0;
  std::frexp(largest, &exponent);
  return std::ldexp(T{1}, std::clamp(exponent, -1000, 1000));
}

// Quantize overshoot * values in this unit, and write all that is not sent to the residual.
template <class T, class I>
const std::uint8_t* quantize_entries(const I* indices, const T* values, std::size_t k, T unit,
                                     const TopKRule& rule, T* residual) {
  constexpr std::size_t kAhead = 32;
  float *const sent = kept_array<float>(2, k), *const lost = kept_array<float>(3, k);
  auto* const codes = kept_array<std::uint8_t>(4, value_bytes(rule.type, k));
  const T factor = static_cast<T>(rule.overshoot) / unit;
  parallel_ranges(k, 16, k, [=](std::size_t first, std::size_t end) {
    for (std::size_t i = first; i < end; ++i) sent[i] = static_cast<float>(values[i] * factor);
    std::fill(lost + first, lost + end, 0.0f);
  });
  quantize(rule.type, sent, lost, k, rule.seed, codes);
  parallel_ranges(k, 16, kScatterWork * k, [=](std::size_t first, std::size_t end) {
    for (std::size_t i = first; i < end; ++i) {
      __builtin_prefetch(residual + indices[std::min(i + kAhead, end - 1)], 1);
      residual[indices[i]] = finite_or_zero((values[i] - unit * sent[i]) + unit * lost[i]);
    }
  });
  return codes;
}

template <class T, class I>
TopKMessage encode_with(Segmented<const T> gradient, T* residual, std::size_t n,
                        const TopKRule& rule, Hint& hint, std::uint8_t* out) {
  std::size_t k = count_of(n, rule.density);
  I* const indices = kept_array<I>(0, k);
  T* const values = kept_array<T>(1, k);
  const std::size_t nonfinite = topk(gradient, residual, n, k, indices, values, &hint);
  if (hint.cut == 0) k = drop_zeros(indices, values, k);
  if (nonfinite > k) std::transform(residual, residual + n, residual, finite_or_zero<T>);
  const T unit = unit_of(values, k);
  const std::uint8_t* const codes = quantize_entries(indices, values, k, unit, rule, residual);
  std::memcpy(out, &unit, kUnitBytes<T>);
  const Codec codec = choose_codec(indices, k, n);
  out += kUnitBytes<T>;
  return {kUnitBytes<T> + encode_message(indices, codes, k, n, codec, rule.type, out), nonfinite};
}

template <class T>
MessageHeader header_of(MessageBytes message, std::size_t n) {
  const std::size_t skipped = std::min(kUnitBytes<T>, message.size);
  const MessageHeader header = read_header(message.data + skipped, message.size - skipped);
  if (header.n != n || header.value_type == ValueType::float64) {
    throw FormatError("message must have quantized values for " + std::to_string(n) +
                      " entries, got one for " + std::to_string(header.n));
  }
  return header;
}

// The vectors are valid until the thread's next call of these kernels.
template <class T, class I>
std::vector<Sparse<T, I>> decoded(const MessageBytes* messages, std::size_t count, std::size_t n) {
  std::size_t entries = 0;
  for (std::size_t m = 0; m < count; ++m) entries += header_of<T>(messages[m], n).k;
  I* indices = kept_array<I>(0, entries);
  T* values = kept_array<T>(1, entries);
  std::vector<Sparse<T, I>> vectors;
  for (std::size_t m = 0; m < count; ++m) {
    const MessageHeader header = header_of<T>(messages[m], n);
    const std::uint8_t* const data = messages[m].data + kUnitBytes<T>;
    verify_message(data, messages[m].size - kUnitBytes<T>, header);
    if constexpr (kUnitBytes<T> == 0) {
      decode_message(data, header, indices, values);
    } else {
      float* const narrow = kept_array<float>(2, header.k);
      decode_message(data, header, indices, narrow);
      const T unit = load<T>(messages[m].data);
      parallel_ranges(header.k, 16, header.k, [=](std::size_t first, std::size_t end) {
        for (std::size_t i = first; i < end; ++i) values[i] = unit * narrow[i];
      });
    }
    vectors.push_back({indices, values, header.k});
    indices += header.k, values += header.k;
  }
  return vectors;
}

}  // namespace

// No codec is chosen that takes more than a bitmap.
std::size_t max_topk_bytes(std::size_t n, const TopKRule& rule) {
  return kUnitBytes<double> +
         max_message_bytes(n, count_of(n, rule.density), Codec::bitmap, rule.type);
}

template <class T>
TopKMessage encode_topk(Segmented<const T> gradient, T* residual, std::size_t n,
                        const TopKRule& rule, Hint& hint, std::uint8_t* out) {
  const auto encode =
      needs_wide_indices(n) ? encode_with<T, std::uint64_t> : encode_with<T, std::uint32_t>;
  return encode(gradient, residual, n, rule, hint, out);
}

template <class T>
void add_topk(MessageBytes message, std::size_t n, T* dense) {
  const auto add = [=](const auto& vectors) {
    scatter_add(dense, n, vectors[0].indices, vectors[0].values, vectors[0].k, T{1});
  };
  needs_wide_indices(n) ? add(decoded<T, std::uint64_t>(&message, 1, n))
                        : add(decoded<T, std::uint32_t>(&message, 1, n));
}

template <class T>
double sum_topk(const MessageBytes* messages, std::size_t count, std::size_t n, T scale,
                Segmented<T> dense) {
  const auto sum = [=](const auto& all) {
    double bound = 0;
    for (const auto& one : all) bound += scale * peak(one.values, one.k);
    scatter_sum(dense, n, all.data(), count, scale, T{1}, true);
    return bound;
  };
  return needs_wide_indices(n) ? sum(decoded<T, std::uint64_t>(messages, count, n))
                               : sum(decoded<T, std::uint32_t>(messages, count, n));
}

#define PAROPT_TOPK_MESSAGE(T)                                                                  \
  template TopKMessage encode_topk(Segmented<const T>, T*, std::size_t, const TopKRule&, Hint&, \
                                   std::uint8_t*);                                              \
  template void add_topk(MessageBytes, std::size_t, T*);                                        \
  template double sum_topk(const MessageBytes*, std::size_t, std::size_t, T, Segmented<T>)
PAROPT_TOPK_MESSAGE(float);
PAROPT_TOPK_MESSAGE(double);

}  // namespace paropt
