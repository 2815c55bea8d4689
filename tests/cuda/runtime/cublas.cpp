// The products of cuBLAS that CuPy calls for matrices of float32 and float64.
#include <library_types.h>

#include "memory.hpp"

namespace emulated::blas {

constexpr int kInvalidValue = 7, kNotSupported = 15;

struct Handle {
  int device;
  cudaStream_t stream;
};

// A batch of matrices, stored by columns.
struct Matrix {
  const void* address;
  long leading, stride;
  bool is_transposed;

  long index(long batch, long row, long column) const {
    return batch * stride + (is_transposed ? column + row * leading : row + column * leading);
  }
};

struct Product {
  Matrix a, b, c;
  long m, n, k, batches;

  template <class T>
  T* entries(const Matrix& matrix, long rows, long columns) const {
    const Word size =
        rows * columns * batches ? matrix.index(batches - 1, rows - 1, columns - 1) + 1 : 0;
    require(is_accessible(matrix.address, size * sizeof(T), current_device()), kInvalidValue,
            "a matrix is not on the current GPU");
    return reinterpret_cast<T*>(bytes_at(matrix.address));
  }

  template <class T>
  Work work(const void* alpha, const void* beta) const {
    T *left = entries<T>(a, m, k), *right = entries<T>(b, k, n), *result = entries<T>(c, m, n);
    const T scale = *static_cast<const T*>(alpha), kept = *static_cast<const T*>(beta);
    return {[=, *this] {
      for (long at = 0; at < batches * n * m; ++at) {
        const long row = at % m, column = at / m % n, batch = at / m / n;
        T sum = 0, &entry = result[c.index(batch, row, column)];
        for (long i = 0; i < k; ++i)
          sum += left[a.index(batch, row, i)] * right[b.index(batch, i, column)];
        entry = kept == 0 ? scale * sum : scale * sum + kept * entry;
      }
      return true;
    }};
  }

  void launch(const Handle& handle, int type, const void* alpha, const void* beta) const {
    Stream& stream = stream_of(handle.stream);
    require(handle.device == current_device() && stream.device == handle.device, kInvalidValue,
            "the handle and its stream must be of the current GPU");
    require(type == CUDA_R_32F || type == CUDA_R_64F, kNotSupported, "the type is not emulated");
    ++counts.launches, trace("launch of a product");
    enqueue(stream, type == CUDA_R_32F ? work<float>(alpha, beta) : work<double>(alpha, beta));
  }
};

extern "C" {

int cublasCreate_v2(Handle** made) {
  ENTRY(int, set_device(selected_device()), *made = new Handle{current_device()});
}
int cublasDestroy_v2(Handle* handle) { ENTRY(int, delete handle); }
int cublasSetStream_v2(Handle* handle, cudaStream_t stream) { ENTRY(int, handle->stream = stream); }
int cublasGetMathMode(Handle*, int* mode) { ENTRY(int, *mode = 0); }

int cublasGemmStridedBatchedEx(Handle* handle, int transa, int transb, int m, int n, int k,
                               const void* alpha, const void* a, int type, int lda, long stride_a,
                               const void* b, int, int ldb, long stride_b, const void* beta,
                               void* c, int, int ldc, long stride_c, int batches, int, int) {
  const Matrix left = {a, lda, stride_a, transa != 0}, right = {b, ldb, stride_b, transb != 0};
  const Product product = {left, right, {c, ldc, stride_c}, m, n, k, batches};
  ENTRY(int, product.launch(*handle, type, alpha, beta));
}

int cublasSgemmEx(Handle* handle, int transa, int transb, int m, int n, int k, const void* alpha,
                  const void* a, int type, int lda, const void* b, int, int ldb, const void* beta,
                  void* c, int, int ldc) {
  const Product product = {
      {a, lda, 0, transa != 0}, {b, ldb, 0, transb != 0}, {c, ldc}, m, n, k, 1};
  ENTRY(int, product.launch(*handle, type, alpha, beta));
}

// Its two further arguments choose the precision and the algorithm.
[[gnu::alias("cublasSgemmEx")]] decltype(cublasSgemmEx) cublasGemmEx;

}  // extern "C"

}  // namespace emulated::blas
