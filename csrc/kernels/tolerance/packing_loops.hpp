// Between the codes of a block and the bytes of its record; see tolerance.hpp and foreach_isa.hpp.

constexpr std::size_t kVectorBytes = 16 << PAROPT_LEVEL;
template <class T>
using Vector = typename VectorOf<T, kVectorBytes>::Type;
using Codes = Vector<std::uint32_t>;
constexpr std::size_t kLanes = kVectorBytes / 4;
constexpr std::size_t kColumns = 16;
constexpr int kRows = kBlock / kColumns;

template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE V read(const void* from) {
  V x;
  std::memcpy(&x, from, sizeof x);
  return x;
}

template <class V>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void write(void* to, V x) {
  std::memcpy(to, &x, sizeof x);
}

// Store the low bits of each lane as a Piece of 8 or 16 bits.
template <class Piece>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void write_pieces(std::uint8_t* to, Codes x) {
#if PAROPT_LEVEL == 1  // GCC would convert lane by lane
  const auto low = reinterpret_cast<__m256i>(x & std::numeric_limits<Piece>::max());
  __m128i narrow = _mm_packus_epi32(_mm256_castsi256_si128(low), _mm256_extracti128_si256(low, 1));
  if (sizeof(Piece) == 1) narrow = _mm_packus_epi16(narrow, narrow);
  std::memcpy(to, &narrow, kLanes * sizeof(Piece));
#else
  write(to, __builtin_convertvector(x, typename VectorOf<Piece, kLanes * sizeof(Piece)>::Type));
#endif
}

template <class Piece>
PAROPT_TARGET PAROPT_ALWAYS_INLINE Codes read_pieces(const std::uint8_t* from) {
#if PAROPT_LEVEL == 2
  return reinterpret_cast<Codes>(sizeof(Piece) == 1
                                     ? _mm512_maskz_cvtepu8_epi32(0xffff, read<__m128i>(from))
                                     : _mm512_maskz_cvtepu16_epi32(0xffff, read<__m256i>(from)));
#elif PAROPT_LEVEL == 1
  return reinterpret_cast<Codes>(sizeof(Piece) == 1
                                     ? _mm256_cvtepu8_epi32(__m128i{read<long long>(from), 0})
                                     : _mm256_cvtepu16_epi32(read<__m128i>(from)));
#else
  using Pieces = typename VectorOf<Piece, kLanes * sizeof(Piece)>::Type;
  return __builtin_convertvector(read<Pieces>(from), Codes);
#endif
}

template <int kWidth>
PAROPT_TARGET void pack(const std::uint32_t* codes, std::uint8_t* bytes) {
#pragma GCC unroll 1
  for (std::size_t column = 0; column < kColumns; column += kLanes) {
    Codes word{};
#pragma GCC unroll 8
    for (int row = 0; row < kRows; ++row) {
      const int at = row * kWidth % 32;
      const Codes code = read<Codes>(codes + row * kColumns + column);
      word |= code << at;
      if (at + kWidth < 32) continue;
      write(bytes + 4 * (row * kWidth / 32 * kColumns + column), word);
      word = at + kWidth > 32 ? code >> (32 - at) : Codes{};
    }
    if (kWidth & 2) {
      write_pieces<std::uint16_t>(bytes + (kWidth & ~3) * kColumns + 2 * column, word);
      word >>= 16;
    }
    if (kWidth & 1) write_pieces<std::uint8_t>(bytes + (kWidth - 1) * kColumns + column, word);
  }
}

template <int kWidth>
PAROPT_TARGET void unpack(const std::uint8_t* bytes, std::uint32_t* codes) {
#pragma GCC unroll 1
  for (std::size_t column = 0; column < kColumns; column += kLanes) {
    Codes words[kWidth / 4 + 1];
#pragma GCC unroll 8
    for (int i = 0; i < kWidth / 4; ++i) {
      words[i] = read<Codes>(bytes + 4 * (i * kColumns + column));
    }
    Codes last{};
    if (kWidth & 1) last = read_pieces<std::uint8_t>(bytes + (kWidth - 1) * kColumns + column);
    if (kWidth & 2) {
      last = last << 16 | read_pieces<std::uint16_t>(bytes + (kWidth & ~3) * kColumns + 2 * column);
    }
    words[kWidth / 4] = last;
#pragma GCC unroll 8
    for (int row = 0; row < kRows; ++row) {
      const int at = row * kWidth % 32;
      Codes code = words[row * kWidth / 32] >> at;
      if (at + kWidth > 32) code |= words[row * kWidth / 32 + 1] << (32 - at);
      write(codes + row * kColumns + column, code & (~0u >> (32 - kWidth)));
    }
  }
}

struct Packer {
  void (*pack)(const std::uint32_t*, std::uint8_t*);
  void (*unpack)(const std::uint8_t*, std::uint32_t*);
};

template <int... kMore>
constexpr std::array<Packer, sizeof...(kMore)> packers(std::integer_sequence<int, kMore...>) {
  return {Packer{pack<kMinWidth + kMore>, unpack<kMinWidth + kMore>}...};
}

// By the width less kMinWidth.
constexpr auto kPackers = packers(std::make_integer_sequence<int, kMaxWidth - kMinWidth + 1>());
