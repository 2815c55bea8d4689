// The contract is in survey.cuh.

#include <cmath>

#include "cuda_common.cuh"
#include "survey.cuh"

namespace paropt::cuda {
namespace survey_kernels {

constexpr unsigned kVectors = 4;  // loads in flight per thread

template <class T>
struct Tally {
  KeyOf<T> peak = 0, high = 0, low = 0;
  unsigned nonzeros = 0;
  bool has_infinity = false;

  __device__ __forceinline__ void count(T x) {
    const KeyOf<T> key = key_of(x), finite = is_nonfinite(x) ? 0 : key;
    peak = key > peak ? key : peak;
    high = x > 0 && finite > high ? finite : high;
    low = x < 0 && finite > low ? finite : low;
    nonzeros += finite != 0;
    has_infinity |= key == FloatBits<T>::kInfinity;
  }

  // For the whole warp.
  __device__ __forceinline__ void add_to(Survey* total) const {
    const Survey own = {warp_max(Count{peak}), warp_max(Count{high}), warp_max(Count{low}),
                        warp_sum(Count{nonzeros}), warp_max(Count{has_infinity})};
    if (lane_number() != 0) return;
    atomicMax(&total->peak, own.peak), atomicMax(&total->has_infinity, own.has_infinity);
    atomicMax(&total->high, own.high), atomicMax(&total->low, own.low);
    atomicAdd(&total->nonzeros, own.nonzeros);
  }
};

// With a stride of 1 this reads whole vectors.
template <class T>
__global__ void __launch_bounds__(kThreads)
    survey_kernel(const T* values, std::size_t n, std::size_t stride, Survey* found,
                  unsigned* nonfinite) {
  const bool aligned = vectors_fit(values);
  const std::size_t each = stride == 1 ? Vector<T>::kCount : stride, step = grid_threads() * each;
  Tally<T> tally;
  for (std::size_t start = grid_thread() * each; start < n; start += kVectors * step) {
    Vector<T> parts[kVectors];
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      const std::size_t first = start + v * step;
      parts[v] = load_vector(values, first, stride > 1 && first < n ? first + 1 : n, aligned);
    }
#pragma unroll
    for (unsigned v = 0; v < kVectors; ++v) {
      for (const T x : parts[v].at) tally.count(x);
    }
  }
  raise_if(tally.peak >= FloatBits<T>::kInfinity, nonfinite);
  if (found != nullptr) tally.add_to(found);
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    take_kernel(const T* values, const std::int64_t* places, std::size_t count, T* sample) {
  for (std::size_t i = grid_thread(); i < count; i += grid_threads()) sample[i] = values[places[i]];
}

template <class T>
__global__ void __launch_bounds__(kThreads)
    guard_kernel(T* gradient, std::size_t n, Guard rule, const Count* peak, Count* seen) {
  constexpr int kFraction = sizeof(T) == 4 ? 23 : 52, kLevelOfZero = sizeof(T) == 4 ? -126 : -1022;
  const Count key = *peak;
  if (grid_thread() == 0) *seen = key;
  const int level = static_cast<int>(key >> kFraction) + kLevelOfZero;
  const bool is_bad = key >= FloatBits<T>::kInfinity;
  if (!is_bad && level <= rule.highest) return;
  for (std::size_t i = grid_thread(); i < n; i += grid_threads()) {
    const double halved = ldexp(static_cast<double>(gradient[i]), rule.level - level);
    gradient[i] = static_cast<T>(is_bad ? rule.stand_in : halved);
  }
}

}  // namespace survey_kernels

template <class T>
void survey(const T* values, std::size_t n, std::size_t stride, Survey* found, unsigned* nonfinite,
            cudaStream_t stream) {
  using namespace survey_kernels;
  const std::size_t each = kThreads * kVectors * (stride == 1 ? Vector<T>::kCount : stride);
  launch(survey_kernel<T>, grid_for(ceil_div(n, each)), stream, values, n, stride, found,
         nonfinite);
}

template <class T>
void take(const T* values, const std::int64_t* places, std::size_t count, T* sample,
          cudaStream_t stream) {
  launch(survey_kernels::take_kernel<T>, grid_for(ceil_div(count, kThreads)), stream, values,
         places, count, sample);
}

template <class T>
void guard(T* gradient, std::size_t n, Guard rule, const Count* peak, Count* seen,
           cudaStream_t stream) {
  launch(survey_kernels::guard_kernel<T>, grid_for(ceil_div(n, kThreads)), stream, gradient, n,
         rule, peak, seen);
}

#define PAROPT_CUDA_SURVEY(T)                                                                 \
  template void survey(const T*, std::size_t, std::size_t, Survey*, unsigned*, cudaStream_t); \
  template void take(const T*, const std::int64_t*, std::size_t, T*, cudaStream_t);           \
  template void guard(T*, std::size_t, Guard, const Count*, Count*, cudaStream_t);
PAROPT_CUDA_SURVEY(float)
PAROPT_CUDA_SURVEY(double)

}  // namespace paropt::cuda
