// Prefetching for the loops of block_sync.cpp; see foreach_isa.hpp.

// For loops that stream: the processor's own prefetching stops at the end of each page.
template <class... T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_ahead(const T*... entries) {
  constexpr std::size_t kBytesAhead = 512;
  (__builtin_prefetch(
       reinterpret_cast<const void*>(reinterpret_cast<std::uintptr_t>(entries) + kBytesAhead)),
   ...);
}

// For loops that work in the cache: keeps the memory busy with the block that is streamed next.
template <class T, bool kSnapshot>
struct Lookahead {
  SyncArrays<T> arrays;
  std::size_t at, end;

  Lookahead(const SyncArrays<T>& a, std::size_t first)
      : arrays(a), at(first), end(std::min(a.n, first + kSyncBlock)) {}

  PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_line() {
    if (at >= end) return;
    if (arrays.params != nullptr) {
      __builtin_prefetch(arrays.params + at, 0, 2);
      __builtin_prefetch(arrays.common + at, 0, 2);
    }
    __builtin_prefetch(arrays.residual + at, 0, 2);
    if constexpr (kSnapshot) __builtin_prefetch(arrays.snapshot + at, 0, 2);
    at += 16;
  }
};

struct NoLookahead {
  PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_line() {}
};
