// Runs every emulated kernel under ThreadSanitizer, with several numbers of blocks, and prints
// errors. An argument selects one of the deliberately broken kernels instead.

#include <cuda_runtime.h>

#include <cstdio>
#include <cstdlib>
#include <random>
#include <string>
#include <vector>

#include "cuda/cuda_common.cuh"
#include "cuda/delta.cuh"
#include "cuda/few_bits.cuh"
#include "cuda/gossip.cuh"
#include "cuda/index_codec.cuh"
#include "cuda/message.cuh"
#include "cuda/pack.cuh"
#include "cuda/quantize.cuh"
#include "cuda/reduce.cuh"
#include "cuda/sketch.cuh"
#include "cuda/sum_rows.cuh"
#include "cuda/survey.cuh"
#include "cuda/topk.cuh"
#include "cuda/topk_ranges.cuh"

namespace paropt {
namespace {

// ---- broken kernels ----------------------------------------------------------------------------

// Every thread reads a value that another one wrote, with no barrier in between.
__global__ void no_barrier_kernel(unsigned* out, bool barrier) {
  __shared__ unsigned shared[kThreads];
  shared[threadIdx.x] = threadIdx.x;
  if (barrier) __syncthreads();
  out[grid_thread()] = shared[(threadIdx.x + 1) % kThreads];
}

// A shuffle does not order memory accesses.
__global__ void no_warp_barrier_kernel(unsigned* out, bool barrier) {
  __shared__ unsigned shared[kThreads];
  shared[threadIdx.x] = threadIdx.x;
  const unsigned zero = __shfl_sync(kAllLanes, 0u, 0);
  if (barrier) __syncwarp();
  out[grid_thread()] = shared[threadIdx.x ^ 1] + zero;
}

// Nothing orders two blocks.
__global__ void across_blocks_kernel(unsigned* out, bool apart) {
  out[apart ? grid_thread() : threadIdx.x] = 1;
}

// Half of a warp waits for the other half, which waits at a barrier for the first.
__global__ void divergent_kernel(unsigned* out, bool together) {
  if (together || lane_number() < kWarp / 2) {
    __syncthreads();
  } else {
    out[0] = __shfl_sync(kAllLanes, 0u, 0);
  }
}

template <class T>
T* allocate(std::size_t count) {
  T* memory = nullptr;
  CUDA_CHECK(cudaMalloc(&memory, count * sizeof(T)));
  return memory;
}

template <class T>
T* upload(const std::vector<T>& x) {
  T* memory = allocate<T>(x.size());
  CUDA_CHECK(cudaMemcpyAsync(memory, x.data(), x.size() * sizeof(T), cudaMemcpyDefault, nullptr));
  return memory;
}

int run_broken(const std::string& name, bool fixed) {
  auto* out = allocate<unsigned>(2 * kThreads);
  const auto run = [&](auto* kernel) { launch(kernel, 2, nullptr, out, fixed); };
  if (name == "no barrier") run(no_barrier_kernel);
  if (name == "no warp barrier") run(no_warp_barrier_kernel);
  if (name == "across blocks") run(across_blocks_kernel);
  if (name == "divergent") run(divergent_kernel);
  return 0;
}

// ---- the kernels that ship ---------------------------------------------------------------------

std::vector<float> normal(std::size_t n) {
  std::mt19937 random(1);
  std::normal_distribution<float> distribution;
  std::vector<float> x(n);
  for (float& entry : x) entry = distribution(random);
  return x;
}

unsigned* new_flag() { return upload(std::vector<unsigned>(1)); }

void run_topk(std::size_t n, std::size_t k) {
  std::vector<float> before(n, 0);
  before[n / 2] = NAN;  // its tile is read again
  float* gradient = upload(normal(n));
  float* residual = upload(before);
  auto* indices = allocate<std::uint32_t>(k);
  float* values = allocate<float>(k);
  auto* workspace = allocate<char>(cuda::topk_workspace<float>(n, k));
  cuda::topk(gradient, residual, n, k, {indices, false}, values, workspace, nullptr);
  cuda::count_at_least(gradient, residual, n, 0x40400000, workspace, nullptr);
  const std::size_t found = cuda::reached(workspace, nullptr).k;
  auto* more = allocate<std::uint32_t>(found);
  cuda::take_at_least(residual, residual, n, 0x40400000, found, {more, false},
                      allocate<float>(found), workspace, nullptr);
  cuda::Survey* const survey = upload(std::vector<cuda::Survey>(1));
  cuda::survey(gradient, n, 1, survey, new_flag(), nullptr);
  cuda::guard(gradient, n, {-9, -12, 0}, &survey->peak, allocate<Count>(1), nullptr);
  cuda::take(gradient, upload(std::vector<std::int64_t>(k)), k, values, nullptr);
}

void run_codec(std::size_t n, std::size_t k, Codec codec) {
  std::vector<std::uint32_t> positions(k);
  for (std::size_t i = 0; i < k; ++i) positions[i] = static_cast<std::uint32_t>(n / k * i + i % 2);
  auto* indices = upload(positions);
  auto* workspace = allocate<char>(cuda::codec_workspace(n, k, codec));
  auto* out = allocate<std::uint8_t>(4 * n);
  cuda::encode_indices(indices, k, n, codec, out, workspace, nullptr);
  const std::size_t size = cuda::encoded_bytes(workspace, nullptr);
  auto* decoded = allocate<std::uint32_t>(k);
  cuda::decode_indices(out, size, n, k, codec, decoded, workspace, nullptr);
  cuda::check_decoded(workspace, nullptr);
  float* values = upload(normal(k));
  float* dense = upload(normal(n));
  cuda::scatter_add(dense, n, decoded, values, k, 1.0f, workspace, nullptr);
  cuda::check_scatter(workspace, nullptr);
  cuda::crc32(out, size, size, allocate<std::uint32_t>(1), nullptr);
  for (std::size_t i = 0; i < k; ++i) {
    if (decoded[i] != positions[i]) throw std::runtime_error("decoded indices differ");
  }
}

void run_values(std::size_t n) {
  float* values = upload(normal(n));
  float* residual = upload(normal(n));
  auto* workspace = allocate<char>(cuda::kQuantizeWorkspace);
  for (int type = 3; type <= kValueTypes; ++type) {
    auto* out = allocate<std::uint8_t>(4 * n + 64);
    const auto kind = static_cast<ValueType>(type);
    cuda::quantize(kind, values, residual, n, 1, out, workspace, nullptr);
    cuda::dequantize(kind, out, n, values, nullptr);
  }
  cuda::add(values, residual, n, nullptr);
}

void run_few_bits(std::size_t n, int bits) {
  const std::size_t rows = (n + few_bits::kRow - 1) / few_bits::kRow;
  const std::vector<std::uint16_t> zeros(rows * few_bits::kRow);
  auto *residual = upload(zeros), *square = upload(zeros);
  auto* sent = allocate<std::uint8_t>(2 * zeros.size());
  auto* combined = allocate<std::uint8_t>(2 * zeros.size());
  const few_bits::Pieces gradient = {1, {{upload(normal(n)), 0, n}}};
  cuda::few_bits_encode<float>(gradient, residual, square, bits, sent, nullptr);
  cuda::few_bits_combine({sent, 1}, residual, square, rows, bits, combined, nullptr);
  cuda::few_bits_decode<float>({combined, 1}, square, bits, {0.5f, 1.5f}, gradient, new_flag(),
                               nullptr);
}

void run_delta(std::size_t n) {
  const std::size_t rows = (n + few_bits::kRow - 1) / few_bits::kRow;
  const std::vector<std::uint16_t> zeros(rows * few_bits::kRow);
  auto* sent = allocate<std::uint8_t>(zeros.size());
  float* copy = upload(normal(zeros.size()));
  float* source = upload(normal(n));
  delta::Encoder<float> encoder = {copy, upload(zeros), upload(zeros), sent, upload(zeros)};
  const delta::Senders<float> senders = {sent, 1, nullptr, copy, 0, rows};
  cuda::delta_encode(source, n, encoder, nullptr);
  encoder.out = allocate<std::uint8_t>(zeros.size());
  cuda::delta_combine(senders, encoder, nullptr);
  cuda::delta_decode(senders, {encoder.square, upload(zeros), {0.5f, 1.5f}}, source, n, new_flag(),
                     nullptr);
  cuda::delta_apply(sent, encoder.square, rows, copy, nullptr);
}

void run_gossip(std::size_t n, int bits) {
  namespace gossip = cuda::gossip;
  const gossip::Vectors<float> vectors = {upload(normal(n)), upload(normal(n)), upload(normal(n)),
                                          n};
  auto* message = allocate<std::uint8_t>(2 * n);
  const std::vector<gossip::Neighbor> rows = {{upload(normal(n)), message, 0.5}};
  const gossip::Table<gossip::Neighbor> neighbors = {upload(rows), rows.size()};
  gossip::publish(vectors, 0.9f, 1.0f, bits, message, allocate<Count>(2), nullptr);
  gossip::pull(vectors, bits, neighbors, 0.5f, nullptr);
  gossip::weighted_sum(vectors, 0.5f, neighbors, nullptr);
}

void run_pack(std::size_t n) {
  float *tied = upload(normal(n)), *vector = allocate<float>(3 * n);
  const std::vector<cuda::Piece> pieces = {
      {tied, 0, n, 'f'}, {upload(normal(n)), n, 2 * n, 'E'}, {tied, 2 * n, 3 * n, 'f'}};
  cuda::pack(pieces, upload(pieces), vector, {new_flag(), upload(std::vector<Count>(1))}, nullptr);
  cuda::unpack(pieces, upload(pieces), vector, {new_flag(), nullptr}, nullptr);
  const auto* rows = reinterpret_cast<const char*>(vector + n);
  cuda::sum_rows(vector, n, {rows, n * sizeof(float), 3, 0, 1, 1}, 3, nullptr);
  cuda::divide(vector, 3.0f, 3 * n, nullptr);
  const std::vector<cuda::Fold> folds = {{0, n, 0, 1200, 0, 300}, {n, 2 * n, 1200, 40, 300, 5}};
  cuda::fold(folds, upload(folds), vector, allocate<float>(1240), allocate<float>(305), nullptr);
}

// Two ranges with scales, whose messages are then added to one.
void run_ranges(std::size_t blocks, std::size_t k) {
  namespace ranges = cuda::ranges;
  const std::size_t n = 512 * blocks;
  std::vector<std::size_t> table;
  for (const std::size_t factor : {512, 1}) {
    for (std::size_t b = 0; b <= blocks; ++b) table.push_back(factor * b);
  }
  const ranges::Blocks own = {upload(table), blocks};
  std::vector<ranges::Source> sources(2);
  for (auto& one : sources) {
    std::uint8_t* message = upload(std::vector<std::uint8_t>(2 * n)) + n;
    one = {upload(normal(n)),
           upload(normal(n)),
           n,
           k,
           0,
           message,
           own,
           upload(std::vector<double>(blocks, 1))};
  }
  const ranges::Rule rule = {ValueType::two_bit, 0.1, 1, 0.7, 0.5};
  void* room = allocate<char>(ranges::encode<float>(sources, rule, nullptr, nullptr));
  ranges::encode<float>(sources, rule, room, nullptr);
  std::vector<ranges::Arrival> arrivals;
  for (const auto& one : sources) {
    const auto made = fetch(static_cast<ranges::Encoded*>(room) + arrivals.size(), nullptr);
    arrivals.push_back({one.message, sources[0].residual, n, made.k, made.index_bytes, made.codec,
                        static_cast<std::uint64_t>(rule.values), own});
  }
  room = allocate<char>(ranges::add<float>(arrivals, 1, nullptr, nullptr, nullptr));
  ranges::add<float>(arrivals, 1, new_flag(), room, nullptr);
  if (fetch(static_cast<std::int64_t*>(room), nullptr) >= 0) throw FormatError("invalid message");
}

void run_all() {
  for (const char* multiprocessors : {"1", "3"}) {
    setenv("EMULATED_MULTIPROCESSORS", multiprocessors, 1);
    run_topk(33'000, 100);  // candidates in a pool
    run_topk(5'000, 3'000);
    for (const Codec codec : {Codec::rice, Codec::elias_fano, Codec::bitmap, Codec::raw}) {
      run_codec(9'000, 2'100, codec);
    }
    for (const std::size_t k : {1'100, 4'200}) run_ranges(17, k);
    run_values(3'001);
    run_pack(1'001);
    for (const int bits : {0, 3}) run_gossip(1'500, bits);
    for (const int bits : {2, 3, 4, 8}) run_few_bits(1'500, bits);
    run_delta(700);
  }
}

}  // namespace
}  // namespace paropt

int main(int count, char** arguments) {
  try {
    if (count > 1) return paropt::run_broken(arguments[1], count > 2);
    paropt::run_all();
  } catch (const std::exception& error) {
    std::printf("%s\n", error.what());
    return 1;
  }
}
