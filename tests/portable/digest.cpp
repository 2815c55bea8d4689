// Prints a digest of the kernels' results for fixed inputs, which must be the same on all machines.
// `make portable` compares this machine with aarch64.
#include <cstdio>
#include <cstdlib>
#include <iterator>
#include <vector>

#include "../fake/low_rank_chunk.hpp"
#include "base/common.hpp"
#include "collectives/algorithms/fold.hpp"
#include "kernels/index_encoding/index_codec.hpp"
#include "kernels/index_encoding/zero_codec.hpp"
#include "kernels/optimizers/sgd.hpp"
#include "kernels/quantization/delta.hpp"
#include "kernels/quantization/few_bits.hpp"
#include "kernels/quantization/quantize.hpp"
#include "kernels/sparse_allreduce/message.hpp"
#include "kernels/sparse_allreduce/reduce.hpp"
#include "kernels/tolerance/tolerance.hpp"
#include "kernels/topk/block_sync.hpp"
#include "kernels/topk/topk.hpp"
#include "kernels/topk/topk_message.hpp"

namespace {

constexpr std::size_t kEntries = 40000, kMax = 2000;

std::uint32_t digest = 0;

template <class U>
void take(const std::vector<U>& list) {
  digest = paropt::crc32(reinterpret_cast<const std::uint8_t*>(list.data()),
                         list.size() * sizeof(U), digest);
}

// Arbitrary bit patterns, with ties; no NaN, since the sum of two may differ.
template <class T>
std::vector<T> numbers(std::uint64_t seed) {
  using Key = paropt::KeyOf<T>;
  std::vector<T> list(kEntries);
  for (std::size_t i = 0; i < list.size(); ++i) {
    seed = seed * 6364136223846793005 + 1442695040888963407;  // Knuth's MMIX
    Key bits = static_cast<Key>(seed >> (64 - 8 * sizeof(Key)));
    if ((bits & paropt::FloatBits<T>::kMagnitude) >= paropt::FloatBits<T>::kInfinity) bits = 0;
    if (i % 3 == 0) bits = static_cast<Key>(paropt::FloatBits<T>::kInfinity / 2 + seed % 7);
    std::memcpy(&list[i], &bits, sizeof bits);
  }
  return list;
}

template <class T>
std::vector<std::uint32_t> check_topk() {
  std::vector<std::uint32_t> indices(kMax);
  std::vector<T> values(kMax), residual = numbers<T>(2);
  const std::vector<T> gradient = numbers<T>(1);
  paropt::Hint hint{};
  for (int step = 0; step < 3; ++step) {
    paropt::topk<T, std::uint32_t>(gradient.data(), residual.data(), kEntries, kMax, indices.data(),
                                   values.data(), &hint);
    take(indices), take(values), take(residual);
  }
  return indices;
}

// Steps of the scaled Top-k. Its values move by lists at the lowest density, and else by masks.
template <class T>
void check_topk_messages(double density) {
  std::vector<std::uint64_t> borders;
  for (std::size_t at = 0; at <= kEntries; ++at) {
    if (at % paropt::kScaleBlock == 0 || at % 7001 == 3 || at == kEntries) borders.push_back(at);
  }
  const paropt::TopKRange range{kEntries, borders.data(), borders.size() - 1};
  const paropt::TopKRule rule{density, 1, paropt::ValueType::two_bit, 0.1, 0.5};
  std::vector<T> gradient(kEntries);
  std::vector<T> residual(kEntries);
  std::vector<double> squares(range.blocks);
  paropt::Hint hint{};
  for (std::size_t step = 1; step < 3; ++step) {
    for (std::size_t i = 0; i < kEntries; ++i) gradient[i] = T(step * i * i % 9973) - T{4986.25};
    std::vector<std::uint8_t> bytes(paropt::max_topk_bytes(range, rule));
    std::vector<paropt::TopKSource<T>> sources{
        {range, gradient.data(), residual.data(), squares.data(), step, &hint, bytes.data()}};
    paropt::encode_topk(sources, rule);
    bytes.resize(sources[0].bytes);
    paropt::decode_topk<T>({{range, {{bytes.data(), bytes.size()}}, gradient.data()}}, 3, true);
    take(bytes);
    take(gradient);
    take(residual);
    take(std::vector{sources[0].dots});
  }
}

void check_codecs(const std::vector<std::uint32_t>& indices, const std::vector<float>& values) {
  using paropt::Codec;
  for (const Codec codec :
       {Codec::rice, Codec::bitmap, Codec::elias_fano, Codec::raw, Codec::packed}) {
    const auto type = paropt::ValueType::float32;
    std::vector<std::uint8_t> bytes(paropt::max_message_bytes(kEntries, kMax, codec, type));
    const std::size_t size = paropt::encode_message(indices.data(), values.data(), kMax, kEntries,
                                                    codec, type, bytes.data());
    bytes.resize(size);
    take(bytes);
    std::vector<float> dense(kEntries);
    paropt::decode_add_message(bytes.data(), size, kEntries, 0.5f, dense.data());
    for (std::size_t i = 0; i < kMax; ++i) {
      if (dense[indices[i]] != 0.5f * values[i]) std::abort();
    }
  }
}

void check_values(const std::vector<float>& values) {
  for (int type = 3; type <= paropt::kValueTypes; ++type) {
    const auto as = static_cast<paropt::ValueType>(type);
    std::vector<std::uint8_t> bytes(paropt::value_bytes(as, kMax));
    std::vector<float> residual(kMax, 0.25f), back(kMax);
    paropt::quantize(as, values.data(), residual.data(), kMax, 7, bytes.data());
    paropt::dequantize(as, bytes.data(), kMax, 0, kMax, back.data());
    take(bytes), take(residual), take(back);
  }
}

void check_sgd(const std::vector<float>& gradient) {
  std::vector<float> params(kMax, 0.7f), velocity(kMax, -0.3f);
  paropt::sgd_step<float>(params.data(), gradient.data(), velocity.data(), kMax,
                          {0.1f, 0.9f, 1e-3f, true});
  paropt::sgd_step<float>(params.data(), gradient.data(), nullptr, kMax, {0.1f, 0, 1e-3f, false});
  take(params), take(velocity);
}

template <class T>
void check_block_sync(std::vector<float> common) {
  std::vector<T> params(kMax), snapshot(kMax);
  std::vector<float> residual(kMax, 0.3f), momentum(kMax, -0.1f);
  const paropt::SyncArrays<T> arrays = {reinterpret_cast<paropt::Unaligned<T>*>(params.data()),
                                        snapshot.data(),
                                        common.data(),
                                        residual.data(),
                                        momentum.data(),
                                        kMax};
  const paropt::BlockCode code = {300, paropt::ValueType::two_bit};
  std::vector<std::uint8_t> bytes(code.bytes(kMax));
  paropt::block_select(arrays, 0.25f, code, 7, bytes.data());
  paropt::block_apply(arrays, {bytes.data(), bytes.data()}, code, {0.5f, 0.7f, 0.9f, 0.25f});
  take(bytes), take(params), take(common), take(residual);
}

template <class T>
void check_few_bits(const std::vector<float>& values, int bits) {
  namespace few = paropt::few_bits;
  const std::size_t rows = paropt::ceil_div(kMax, few::kRow);
  std::vector<std::uint16_t> residual(rows * few::kRow), owned(residual), square(residual);
  std::vector<std::uint8_t> sent(rows * few::record_bytes(bits)), back(sent);
  std::vector<T> gradient(kMax);
  for (std::size_t step = 0; step < 3; ++step) {
    for (std::size_t i = 0; i < kMax; ++i) {
      const float x = values[(i + step) % kMax];
      if constexpr (std::is_floating_point_v<T>) gradient[i] = x;
      if constexpr (!std::is_floating_point_v<T>) gradient[i] = paropt::rounded<T>(x);
    }
    few::encode<T>(gradient.data(), kMax, residual.data(), square.data(), bits, sent.data());
    few::combine({sent.data(), 1}, owned.data(), square.data(), rows, bits, back.data());
    few::decode<T>({back.data(), 1}, square.data(), bits, {0.5f, 1.5f}, gradient.data(), kMax);
    take(sent), take(back), take(gradient), take(residual), take(owned), take(square);
  }
}

template <class T>
void check_delta(const std::vector<float>& values) {
  namespace delta = paropt::delta;
  const std::size_t rows = paropt::ceil_div(kMax, delta::kRow);
  std::vector<std::uint16_t> square(rows * delta::kRow), spare(square);
  std::vector<delta::Half<T>> error(square.size()), new_error(error);
  std::vector<std::uint8_t> sent(rows * delta::Format<T>::kBytes);
  std::vector<T> copy(square.size()), entries(kMax);
  const delta::Change<T> change = {sent.data(), copy.data()};
  for (std::size_t step = 0; step < 4; ++step) {
    for (std::size_t i = 0; i < kMax; ++i) entries[i] = values[i] + values[(i + step) % kMax] / 4;
    delta::encode<T>(entries.data(), kMax,
                       {copy.data(), error.data(), square.data(), sent.data(), new_error.data()},
                       {&change, step > 0 ? 1u : 0u, spare.data()});
    delta::decode<T>({sent.data(), 1, nullptr, copy.data(), 0, rows},
                       {square.data(), spare.data(), {0.5f, 1.5f}}, entries.data(), kMax);
    square.swap(spare);
    error.swap(new_error);
    take(sent), take(entries), take(copy), take(error), take(square);
  }
}

template <class T>
void check_low_rank(const std::vector<float>& values) {
  TestChunk state(141, 157, 5, 11, 9);
  std::vector<T> gradient(141 * 157 + 9);
  for (std::size_t step = 0; step < 6; ++step) {
    for (std::size_t i = 0; i < gradient.size(); ++i) {
      const float x = step == 3 ? 0 : values[(i + 7 * step) % kMax];
      if constexpr (std::is_same_v<T, float>) gradient[i] = x;
      if constexpr (!std::is_same_v<T, float>) gradient[i] = paropt::rounded<T>(x);
    }
    const auto note = [](const std::vector<std::uint8_t>& message) { take(message); };
    if (!state.step(gradient, {300, paropt::ValueType::two_bit}, step > 1, note)) std::abort();
    take(gradient);
    for (const auto& array : state.arrays) take(array);
  }
}

// Every 16-bit pattern, and floats around each of them and around the ties between them.
void check_conversions(paropt::Dtype dtype, paropt::ValueType type) {
  std::vector<std::uint16_t> halves(65536 + 3);
  for (std::size_t i = 0; i < halves.size(); ++i) halves[i] = static_cast<std::uint16_t>(i);
  const std::size_t n = halves.size();
  auto* const bytes = reinterpret_cast<std::uint8_t*>(halves.data());
  const paropt::Fold fold{dtype, paropt::Op::sum, 1};
  std::vector<float> exact(n), near(n);
  paropt::dequantize(type, bytes, n, 0, n, exact.data()), take(exact);
  fold.widen(exact.data(), bytes, n), take(exact);
  // The fewer bits a subnormal number has, the higher is the bit of its tie.
  for (std::uint32_t tie = 1 << 12; tie <= 1 << 23; tie *= 2) {
    for (const std::uint32_t offset : {tie - 1, tie, tie + 1, -tie}) {
      for (std::size_t i = 0; i < n; ++i)
        near[i] = paropt::float_of(paropt::bits_of(exact[i]) + offset);
      fold.narrow(bytes, near.data(), n), take(halves);
      std::vector<float> residual(n);
      for (float* const kept : {residual.data(), static_cast<float*>(nullptr)}) {
        const auto counts = paropt::quantize(type, near.data(), kept, n, 0, bytes);
        take(halves), take(std::vector{counts.saturated, counts.nonfinite});
      }
      take(residual);
    }
  }
}

// The bits of T are read as `dtype`. Products of such numbers overflow, and some become NaN.
template <class T>
void check_folds(paropt::Dtype dtype) {
  constexpr std::size_t kItems = 1237;
  const std::vector<T> a = numbers<T>(3), b = numbers<T>(4), c = numbers<T>(5);
  std::vector<T> result(kEntries);
  const void* const in[] = {a.data(), b.data(), c.data()};
  void* const out = result.data();
  for (std::size_t number = 0; number < std::size(paropt::kOps); ++number) {
    const auto op = static_cast<paropt::Op>(number);
    if (!paropt::can_fold(dtype, op)) continue;
    const paropt::Fold fold{dtype, op, op == paropt::Op::mean ? 3 : 1};
    fold(in, 3, &out, 1, kItems * fold.item()), take(result);
    if (!fold.is_narrow()) continue;
    std::vector<float> wide(kItems);
    fold.widen(wide.data(), a.data(), kItems);
    fold.into_wide(wide.data(), b.data(), kItems), take(wide);
    fold.narrow(out, wide.data(), kItems), take(result);
  }
}

void check_collectives() {
  using paropt::Dtype;
  check_conversions(Dtype::float16, paropt::ValueType::float16);
  check_conversions(Dtype::bfloat16, paropt::ValueType::bfloat16);
  check_folds<paropt::Float16>(Dtype::float16);
  check_folds<paropt::BFloat16>(Dtype::bfloat16);
  for (const Dtype dtype : {Dtype::float32, Dtype::complex64}) check_folds<float>(dtype);
  for (const Dtype dtype :
       {Dtype::float64, Dtype::complex128, Dtype::int8, Dtype::int16, Dtype::int32, Dtype::int64,
        Dtype::uint8, Dtype::uint16, Dtype::uint32, Dtype::uint64, Dtype::boolean}) {
    check_folds<double>(dtype);
  }
}

template <class T>
void check_tolerance(const std::vector<float>& values) {
  namespace tolerance = paropt::tolerance;
  const auto codec = std::get<tolerance::Codec<T>>(tolerance::kernels());
  const std::size_t blocks = values.size() / tolerance::kBlock;
  for (int width = tolerance::kMinWidth; width <= tolerance::kMaxWidth; ++width) {
    std::vector<T> own(values.begin(), values.end());
    for (std::size_t i = 0; i < own.size() / 2; ++i) own[i] *= own[i] / 7;  // without signs
    std::vector<std::uint8_t> first(blocks * tolerance::record_bytes(width));
    std::vector<std::uint8_t> second(first.size());
    codec.encode(own.data(), nullptr, blocks, {0, width}, first.data());
    codec.encode(own.data() + 1, first.data(), blocks, {width, width, 1e-3, 3}, second.data());
    codec.decode(second.data(), blocks, width, own.data());
    take(first);
    take(second);
    take(own);
  }
}

void check_zeros(int sparsity) {
  namespace zeros = paropt::zeros;
  std::vector<float> words = numbers<float>(3);
  for (float& word : words) {
    const auto bits = paropt::load<std::uint32_t>(reinterpret_cast<const std::uint8_t*>(&word));
    if (bits % sparsity != 0) word = 0;
  }
  std::vector<std::uint8_t> restored(4 * words.size() - 3, 1);
  std::vector<std::uint8_t> message(restored.size() + zeros::kSlack);
  const auto* const bytes = reinterpret_cast<const std::uint8_t*>(words.data());
  message.resize(zeros::pack(bytes, restored.size(), message.data(), restored.size()));
  zeros::unpack(message.data(), message.size(), restored.data(), restored.size());
  take(message);
  take(restored);
}

}  // namespace

int main() {
  std::vector<float> values(kMax);
  for (std::size_t i = 0; i < kMax; ++i) values[i] = static_cast<float>(i * i % 977) - 488.25f;
  check_topk<double>();
  check_topk<paropt::Float16>();
  check_topk<paropt::BFloat16>();
  check_codecs(check_topk<float>(), values);
  for (const double density : {0.01, 0.2, 0.7, 1.0}) {
    check_topk_messages<float>(density);
    check_topk_messages<double>(density);
  }
  check_values(values);
  check_sgd(values);
  check_block_sync<float>(values);
  check_block_sync<paropt::Float16>(values);
  check_block_sync<paropt::BFloat16>(values);
  for (const int bits : {2, 3, 4, 8}) {
    check_few_bits<float>(values, bits);
    check_few_bits<double>(values, bits);
    check_few_bits<paropt::Float16>(values, bits);
    check_few_bits<paropt::BFloat16>(values, bits);
  }
  check_delta<float>(values);
  check_delta<double>(values);
  check_low_rank<float>(values);
  check_low_rank<paropt::Float16>(values);
  check_low_rank<paropt::BFloat16>(values);
  check_tolerance<float>(values);
  check_tolerance<double>(values);
  check_collectives();
  for (const int sparsity : {2, 50}) check_zeros(sparsity);
  std::printf("%08x\n", static_cast<unsigned>(digest));
}
