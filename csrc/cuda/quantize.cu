// The launchers of quantize_kernels.cuh for one vector, and the decoders.

#include "capture.hpp"
#include "cuda/quantize_kernels.cuh"
#include "quantize.cuh"

namespace paropt::cuda {
namespace {

using namespace quantize_kernels;

constexpr unsigned kVectors = 4;  // loads in flight per thread

static_assert(sizeof(QuantizeCounts) == kQuantizeWorkspace, "the workspace must hold the counts");

struct Counts {
  Count saturated, nonfinite;
};

// ---- kernels -----------------------------------------------------------------------------------

__device__ void add_to(Count* counter, unsigned mine) {
  const unsigned all = block_sum(mine);
  if (threadIdx.x == 0 && all > 0) atomicAdd(counter, Count{all});
}

template <ValueType kType>
__global__ void __launch_bounds__(kThreads) quantize_kernel(Task task, Counts* counts) {
  task.thread = grid_thread();
  task.threads = grid_threads();
  const Unusual found = quantize_as(kType, task);
  if (kType < ValueType::int8) add_to(&counts->saturated, found.saturated);
  add_to(&counts->nonfinite, found.nonfinite);
}

template <ValueType kType>
constexpr unsigned kCodeBits = code_bits(kType);

// The codes of four values, all below the count; `first` is a multiple of four.
template <ValueType kType>
__device__ std::uint64_t load_codes(const std::uint8_t* codes, std::size_t first) {
  if constexpr (kCodeBits<kType> == 16)
    return reinterpret_cast<const std::uint64_t*>(codes)[first / 4];
  if constexpr (kCodeBits<kType> == 8)
    return reinterpret_cast<const std::uint32_t*>(codes)[first / 4];
  if constexpr (kCodeBits<kType> == 4)
    return reinterpret_cast<const std::uint16_t*>(codes)[first / 4];
  if constexpr (kCodeBits<kType> == 2) return codes[first / 4];
  return codes[first / 8] >> first % 8;
}

template <ValueType kType>
__device__ Vector<float> decode_four(const Values& values, std::size_t first) {
  Vector<float> out = {};
  if (first + kFour > values.count) {
    for (unsigned i = 0; first + i < values.count; ++i) out.at[i] = value_at(values, first + i);
    return out;
  }
  const std::uint64_t codes = load_codes<kType>(values.codes(), first);
  const float* scales = reinterpret_cast<const float*>(values.data);
  const float scale = kCodeBits<kType> == 16 ? 0 : scales[first / kGroup];
#pragma unroll
  for (unsigned i = 0; i < kFour; ++i) {
    const auto code =
        static_cast<unsigned>(codes >> kCodeBits<kType> * i) & ((1u << kCodeBits<kType>)-1);
    const auto bits = static_cast<std::uint16_t>(code);
    out.at[i] = kType == ValueType::float16    ? to_float(Float16{bits})
                : kType == ValueType::bfloat16 ? to_float(BFloat16{bits})
                                               : scaled_value(kType, code, scale);
  }
  return out;
}

template <ValueType kType>
__global__ void __launch_bounds__(kThreads) decode_kernel(Values values, float* out) {
  values.type = kType;  // now a constant for the compiler
  const bool aligned = vectors_fit(out);
  const std::size_t stride = grid_threads() * kFour;
  for (std::size_t start = grid_thread() * kFour; start < values.count;
       start += kVectors * stride) {
    Vector<float> decoded[kVectors];
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      decoded[v] = decode_four<kType>(values, start + v * stride);
    }
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      store_vector(out, start + v * stride, values.count, aligned, decoded[v]);
    }
  }
}

// ---- launchers ---------------------------------------------------------------------------------

unsigned grid_of_groups(std::size_t count, unsigned groups_per_block) {
  return grid_for(ceil_div(ceil_div(count, kGroup), groups_per_block));
}

}  // namespace

void quantize(ValueType type, const float* values, float* residual, std::size_t count,
              std::uint64_t seed, std::uint8_t* out, void* workspace, cudaStream_t stream) {
  auto* counts = static_cast<Counts*>(workspace);
  CUDA_CHECK(cudaMemsetAsync(counts, 0, sizeof *counts, stream));
  if (count == 0) return;
  auto* scales = reinterpret_cast<float*>(out);
  std::uint8_t* codes = out + codes_at(type, count);
  const bool aligned = vectors_fit(values) && vectors_fit(residual);
  const Task task = {values, residual, count, seed, scales, codes, aligned, 0, 0};
  const auto kernel = type == ValueType::float16    ? quantize_kernel<ValueType::float16>
                      : type == ValueType::bfloat16 ? quantize_kernel<ValueType::bfloat16>
                      : type == ValueType::int8     ? quantize_kernel<ValueType::int8>
                      : type == ValueType::qsgd4    ? quantize_kernel<ValueType::qsgd4>
                      : type == ValueType::sign     ? quantize_kernel<ValueType::sign>
                                                    : quantize_kernel<ValueType::two_bit>;
  launch(kernel, grid_of_groups(count, type < ValueType::sign ? kWarps : 2 * kWarps), stream, task,
         counts);
}

QuantizeCounts quantize_counts(const void* workspace, cudaStream_t stream) {
  const Counts counts = fetch(static_cast<const Counts*>(workspace), stream);
  return {static_cast<std::size_t>(counts.saturated), static_cast<std::size_t>(counts.nonfinite)};
}

void dequantize(ValueType type, const std::uint8_t* data, std::size_t count, float* out,
                cudaStream_t stream) {
  if (count == 0) return;
  const Values values = {type, data, count};
  const unsigned grid = grid_for(ceil_div(count, kThreads * kVectors * kFour));
  switch (type) {
    case ValueType::float16:
      return launch(decode_kernel<ValueType::float16>, grid, stream, values, out);
    case ValueType::bfloat16:
      return launch(decode_kernel<ValueType::bfloat16>, grid, stream, values, out);
    case ValueType::int8:
      return launch(decode_kernel<ValueType::int8>, grid, stream, values, out);
    case ValueType::qsgd4:
      return launch(decode_kernel<ValueType::qsgd4>, grid, stream, values, out);
    case ValueType::sign:
      return launch(decode_kernel<ValueType::sign>, grid, stream, values, out);
    case ValueType::two_bit:
      return launch(decode_kernel<ValueType::two_bit>, grid, stream, values, out);
    default:
      CUDA_CHECK(
          cudaMemcpyAsync(out, data, count * sizeof(float), cudaMemcpyDeviceToDevice, stream));
  }
}

void validate_values(ValueType type, const std::uint8_t* data, std::size_t count,
                     cudaStream_t stream) {
  const std::size_t bits = count * code_bits(type), spare = (8 - bits % 8) % 8;
  if (spare == 0) return;
  const std::uint8_t* codes = Values{type, data, count}.codes();
  refuse_capture(stream);
  const std::uint8_t last = fetch(codes + bits / 8, stream);
  if (last >> (8 - spare) != 0) throw FormatError("spare bits after the values must be zero");
}

}  // namespace paropt::cuda
