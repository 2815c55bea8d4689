// The launcher of crc_kernels.cuh for one message.

#include "cuda/crc_kernels.cuh"
#include "message.cuh"

namespace paropt::cuda {
namespace {

using namespace crc_kernels;

__global__ void __launch_bounds__(kThreads)
    crc_kernel(const std::uint8_t* data, std::size_t size, Powers powers, std::size_t hole,
               std::uint32_t* crc) {
  add_crc(data, size, powers, hole, crc);
}

}  // namespace

void crc32(const std::uint8_t* data, std::size_t size, std::size_t hole, std::uint32_t* crc,
           cudaStream_t stream) {
  constexpr Powers powers = make_powers();
  CUDA_CHECK(cudaMemsetAsync(crc, 0, sizeof *crc, stream));
  const std::size_t pieces = ceil_div(size, kPiece);
  launch(crc_kernel, grid_for(ceil_div(pieces, kThreads)), stream, data, size, powers, hole, crc);
}

}  // namespace paropt::cuda
