// The launchers of topk_kernels.cuh for a whole vector.

#include "cuda/topk_plan.cuh"
#include "topk.cuh"

namespace paropt::cuda {
namespace {

using namespace topk_kernels;

template <class T>
struct WholeVector {
  Room<T> room;
  Search<T> search;

  WholeVector(const Plan& plan, const T* gradient, T* residual, std::size_t n, std::size_t k,
              void* workspace) {
    Arena arena(workspace);
    room = room_in<T>(arena, plan, n);
    search = room.search(0, gradient, residual, n, k);
  }

  void write_to(Indices indices, T* values) {
    search.selected = indices.data;
    search.is_wide = indices.is_wide;
    search.winning_values = values;
  }

  Stages<T, Search<T>> on(cudaStream_t stream) const { return {search, room, 1, stream}; }
};

}  // namespace

template <class T>
std::size_t topk_workspace(std::size_t n, std::size_t k) {
  Arena measure(nullptr);
  room_in<T>(measure, plan_for<T>(n, k), n);
  return measure.used();
}

// A launch that finds nothing to do still takes time. So the rare vector that needs further
// histograms gets them after the wait.
template <class T>
std::size_t topk(const T* gradient, T* residual, std::size_t n, std::size_t k, Indices indices,
                 T* values, void* workspace, cudaStream_t stream) {
  WholeVector<T> whole(plan_for<T>(n, k), gradient, residual, n, k, workspace);
  whole.write_to(indices, values);
  const auto stages = whole.on(stream);
  const Answer<Outcome> answer;
  const unsigned likely = likely_histograms<T>(whole.room.plan);
  stages.collect(residual != nullptr);
  stages.finish(1, likely, answer.place());
  if (const Outcome outcome = answer.await(stream); outcome.is_complete) return outcome.nonfinite;
  stages.finish(likely, kRounds<T> + 1, answer.place());
  return answer.await(stream).nonfinite;
}

template <class T>
void count_at_least(const T* gradient, T* residual, std::size_t n, std::uint64_t bound,
                    void* workspace, cudaStream_t stream) {
  const WholeVector<T> whole(plan_from<T>(bound, n), gradient, residual, n, 0, workspace);
  whole.on(stream).collect(residual != nullptr);
}

Reached reached(const void* workspace, cudaStream_t stream) {
  const State state = fetch(static_cast<const State*>(workspace), stream);
  return {state.candidates, state.nonfinite};
}

template <class T>
void take_at_least(const T* acc, T* residual, std::size_t n, std::uint64_t bound, std::size_t k,
                   Indices indices, T* values, void* workspace, cudaStream_t stream) {
  if (k == 0) return;
  WholeVector<T> whole(plan_from<T>(bound, n), acc, residual, n, k, workspace);
  whole.write_to(indices, values);
  whole.on(stream).finish(0, 0, nullptr);
}

#define PAROPT_CUDA_TOPK(T)                                                                       \
  template std::size_t topk_workspace<T>(std::size_t, std::size_t);                               \
  template std::size_t topk(const T*, T*, std::size_t, std::size_t, Indices, T*, void*,           \
                            cudaStream_t);                                                        \
  template void count_at_least(const T*, T*, std::size_t, std::uint64_t, void*, cudaStream_t);    \
  template void take_at_least(const T*, T*, std::size_t, std::uint64_t, std::size_t, Indices, T*, \
                              void*, cudaStream_t);
PAROPT_CUDA_TOPK(float)
PAROPT_CUDA_TOPK(double)
PAROPT_CUDA_TOPK(Float16)
PAROPT_CUDA_TOPK(BFloat16)

}  // namespace paropt::cuda
