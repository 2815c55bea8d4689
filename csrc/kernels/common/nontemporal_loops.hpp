// Stores that bypass the caches, for outputs that do not fit into them; see foreach_isa.hpp.

// Copy 64 bytes to the start of a cache line.
PAROPT_TARGET PAROPT_ALWAYS_INLINE void stream_line(void* out, const void* in) {
#if PAROPT_LEVEL == 2
  _mm512_stream_si512(static_cast<__m512i*>(out), _mm512_loadu_si512(in));
#elif PAROPT_LEVEL == 1
  for (int i = 0; i < 2; ++i) {
    _mm256_stream_si256(static_cast<__m256i*>(out) + i,
                        _mm256_loadu_si256(static_cast<const __m256i*>(in) + i));
  }
#elif PAROPT_X86
  for (int i = 0; i < 4; ++i) {
    _mm_stream_si128(static_cast<__m128i*>(out) + i,
                     _mm_loadu_si128(static_cast<const __m128i*>(in) + i));
  }
#else
  std::memcpy(out, in, 64);
#endif
}

// memcpy with non-temporal stores. Call finish_streaming() before other threads read `out`.
PAROPT_TARGET inline void stream_bytes(std::uint8_t* out, const std::uint8_t* in,
                                       std::size_t bytes) {
#if PAROPT_X86
  const std::size_t head = -reinterpret_cast<std::uintptr_t>(out) % 64;
  std::size_t at = head < bytes ? head : bytes;
  std::memcpy(out, in, at);
  for (; at + 64 <= bytes; at += 64) stream_line(out + at, in + at);
  std::memcpy(out + at, in + at, bytes - at);
#else
  std::memcpy(out, in, bytes);
#endif
}
