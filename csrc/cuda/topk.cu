// The launchers of topk_kernels.cuh for a whole vector.

#include "cuda/topk_kernels.cuh"
#include "topk.cuh"

namespace paropt::cuda {
namespace {

using namespace topk_kernels;

static_assert(offsetof(State, nonfinite) == kNonfiniteAt && offsetof(State, pooled) == kFoundAt);

template <class T, class I>
void carve(Arena& arena, Search<T, I>& search) {
  search.state = arena.take<State>(1);
  search.bins = arena.take<std::uint32_t>(kRounds<T> * kBins);
  search.runs = arena.take<Run>(search.tiles);
  search.won_before = arena.take<SelectedCounts>(search.tiles);
  search.won = arena.take<SelectedCounts>(grid_for(search.tiles));
  search.positions = arena.take<I>(search.capacity);
  search.values = arena.take<T>(search.capacity);
}

template <class T, class I>
Search<T, I> search_for(const T* gradient, T* residual, std::size_t n, std::size_t k) {
  Search<T, I> search = {};
  search.gradient = gradient;
  search.residual = residual;
  search.n = n;
  search.k = k;
  search.tiles = ceil_div(n, kTile<T>);
  search.capacity = k > 0 && pools<T>(n, k) ? pool_size<T>(n, k) : 0;
  return search;
}

template <class T, class I>
Search<T, I> search_in(void* workspace, const T* gradient, T* residual, std::size_t n,
                       std::size_t k) {
  Search<T, I> search = search_for<T, I>(gradient, residual, n, k);
  Arena arena(workspace);
  carve(arena, search);
  return search;
}

template <class T, class I>
void clear(const Search<T, I>& search, cudaStream_t stream) {
  CUDA_CHECK(cudaMemsetAsync(search.state, 0, sizeof(State), stream));
  CUDA_CHECK(cudaMemsetAsync(search.bins, 0, kRounds<T> * kBins * sizeof(std::uint32_t), stream));
}

__global__ void set_kernel(State* state, Count bound, Count found) {
  if (threadIdx.x > 0) return;
  state->bound = bound;
  state->pooled = state->ties = found;
}

template <class T, class I>
void take_selected(Search<T, I> search, I* indices, T* values, cudaStream_t stream) {
  search.selected = indices;
  search.winning_values = values;
  const unsigned grid = grid_for(search.tiles);
  launch(count_kernel<T, I>, grid, stream, search);
  launch(write_kernel<T, I>, grid, stream, search);
}

// Set the bound by a sample. If there is no pool, set it so high that no key reaches it.
template <class T, class I>
void find_bound(const Search<T, I>& search, cudaStream_t stream) {
  if (search.capacity > 0) {
    launch(sample_kernel<T, I>, 1, stream, search, sample_rank<T>(search.n, search.k));
  } else {
    CUDA_CHECK(cudaMemsetAsync(&search.state->bound, 0xff, sizeof(Count), stream));
  }
}

}  // namespace

template <class T, class I>
std::size_t topk_workspace(std::size_t n, std::size_t k) {
  Search<T, I> search = search_for<T, I>(nullptr, nullptr, n, k);
  Arena measure(nullptr);
  carve(measure, search);
  return measure.used();
}

template <class T, class I>
void topk(const T* gradient, T* residual, std::size_t n, std::size_t k, I* indices, T* values,
          void* workspace, cudaStream_t stream) {
  const Search<T, I> search = search_in<T, I>(workspace, gradient, residual, n, k);
  clear(search, stream);
  if (n == 0) return;
  find_bound(search, stream);
  const unsigned grid = grid_for(search.tiles);
  launch(collect_kernel<T, I>, grid, stream, search);
  if (k == 0) return;
  for (unsigned round = 0; round < kRounds<T>; ++round) {
    launch(histogram_kernel<T, I>, grid, stream, search, round);
  }
  take_selected(search, indices, values, stream);
}

std::size_t topk_nonfinite(const void* workspace, cudaStream_t stream) {
  return fetch(&static_cast<const State*>(workspace)->nonfinite, stream);
}

// Without room for candidates the first pass of a search only counts them.
template <class T, class I>
void count_at_least(const T* gradient, T* residual, std::size_t n, std::uint64_t bound,
                    void* workspace, cudaStream_t stream) {
  const Search<T, I> search = search_in<T, I>(workspace, gradient, residual, n, 0);
  clear(search, stream);
  if (n == 0) return;
  launch(set_kernel, 1, stream, search.state, bound, Count{0});
  launch(collect_kernel<T, I>, grid_for(search.tiles), stream, search);
}

std::size_t reach_found(const void* workspace, cudaStream_t stream) {
  return fetch(&static_cast<const State*>(workspace)->pooled, stream);
}

// The last passes of a search whose cut is the bound; all ties win.
template <class T, class I>
void take_at_least(const T* acc, T* residual, std::size_t n, std::uint64_t bound, std::size_t k,
                   I* indices, T* values, void* workspace, cudaStream_t stream) {
  Search<T, I> search = search_in<T, I>(workspace, acc, residual, n, 0);
  search.k = k;
  if (k == 0) return;
  launch(set_kernel, 1, stream, search.state, bound, Count{k});
  take_selected(search, indices, values, stream);
}

#define PAROPT_CUDA_TOPK(T, I)                                                               \
  template std::size_t topk_workspace<T, I>(std::size_t, std::size_t);                       \
  template void topk(const T*, T*, std::size_t, std::size_t, I*, T*, void*, cudaStream_t);   \
  template void count_at_least<T, I>(const T*, T*, std::size_t, std::uint64_t, void*,        \
                                     cudaStream_t);                                          \
  template void take_at_least(const T*, T*, std::size_t, std::uint64_t, std::size_t, I*, T*, \
                              void*, cudaStream_t);
#define PAROPT_CUDA_TOPK_BOTH(T)     \
  PAROPT_CUDA_TOPK(T, std::uint32_t) \
  PAROPT_CUDA_TOPK(T, std::uint64_t)
PAROPT_CUDA_TOPK_BOTH(float)
PAROPT_CUDA_TOPK_BOTH(double)
PAROPT_CUDA_TOPK_BOTH(Float16)
PAROPT_CUDA_TOPK_BOTH(BFloat16)

}  // namespace paropt::cuda
