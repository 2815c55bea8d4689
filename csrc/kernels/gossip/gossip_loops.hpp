// The loops of gossip.cpp; see foreach_isa.hpp. It needs few_bits_loops.hpp.

using gossip::Nonfinite;
using gossip::Pass;
constexpr std::size_t kGossipTile = 2 * kRow;  // entries of all vectors stay in the L1 cache

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T zero_unless(bool keep, T x) {
  KeyOf<T> bits;  // a choice between floats would not vectorize
  std::memcpy(&bits, &x, sizeof x);
  bits &= -static_cast<KeyOf<T>>(keep);
  std::memcpy(&x, &bits, sizeof x);
  return x;
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T or_zero(T x) {
  using Signed = std::make_signed_t<KeyOf<T>>;  // AVX2 compares no unsigned numbers
  return zero_unless(Signed(key_of(x)) < Signed(FloatBits<T>::kInfinity), x);
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void fetch_later(const T* entries, std::size_t n) {
#pragma GCC unroll 16
  for (std::size_t i = 0; i < n / kFloats; ++i) fetch_later_row(entries, i);
}

// ---- publish ---------------------------------------------------------------------------------

// Returns the new value of the parameter.
template <bool kMomentum, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T extrapolate_at(T* params, T* velocity, T momentum,
                                                    std::size_t i) {
  if constexpr (!kMomentum) return params[i];
  const T decayed = momentum * velocity[i];
  const T kept = zero_unless(!(std::abs(decayed) < std::numeric_limits<T>::min()), decayed);
  const T moved = params[i] + kept;
  velocity[i] = kept;
  return params[i] = moved;
}

template <class T>
PAROPT_TARGET void extrapolate_all(T* __restrict params, T* __restrict velocity, T momentum,
                                   std::size_t n) {
#pragma GCC unroll 2
  for (std::size_t i = 0; i < n; ++i) extrapolate_at<true>(params, velocity, momentum, i);
}

template <class T>
PAROPT_TARGET __attribute__((noinline)) Nonfinite count_nonfinite(const T* x, std::size_t n) {
  unsigned all = 0, nans = 0;
  for (std::size_t i = 0; i < n; ++i) {
    all += key_of(x[i]) >= FloatBits<T>::kInfinity, nans += key_of(x[i]) > FloatBits<T>::kInfinity;
  }
  return {all, nans};
}

template <bool kMomentum, class T>
PAROPT_TARGET Nonfinite publish_exact(T* __restrict params, T* __restrict velocity,
                                      T* __restrict own, T momentum, T share, std::size_t n) {
  KeyOf<T> left_out = 0;
  for (std::size_t i = 0; i < n; ++i) {
    const T change = share * (extrapolate_at<kMomentum>(params, velocity, momentum, i) - own[i]);
    left_out += key_of(change) >= FloatBits<T>::kInfinity;
    own[i] += or_zero(change);
  }
  return left_out ? count_nonfinite(params, n) : Nonfinite{};
}

// Write what a block is to send, and return the key of its largest magnitude.
template <std::size_t kBlock, bool kMomentum, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE std::uint32_t write_deltas(T* params, T* velocity, const T* own,
                                                              T momentum, T share, float* changes) {
  std::int32_t peak = 0;
#pragma GCC ivdep
  for (std::size_t i = 0; i < kBlock; ++i) {
    const T x = extrapolate_at<kMomentum>(params, velocity, momentum, i);
    // Adding the residual of 0 clears the sign of a zero, which 2 bits would send.
    const float change = changes[i] = static_cast<float>(share * (x - own[i])) + 0.0f;
    const auto key = static_cast<std::int32_t>(key_of(change));
    peak = key > peak ? key : peak;
  }
  return peak;
}

// Returns the key of the largest magnitude that is left.
PAROPT_TARGET __attribute__((noinline)) inline std::uint32_t drop_nonfinite(float* x,
                                                                            std::size_t n) {
  std::uint32_t peak = 0;
  for (std::size_t i = 0; i < n; ++i) peak = std::max(peak, key_of(x[i] = or_zero(x[i])));
  return peak;
}

// encode_row() and decode_row() for a second moment and a residual of 0: no entry is divided, and
// the codes need not be unpacked again.
template <int kBits, class T>
PAROPT_TARGET __attribute__((noinline)) Nonfinite publish_row(T* __restrict params,
                                                              T* __restrict velocity,
                                                              T* __restrict own, T momentum,
                                                              T share,
                                                              std::uint8_t* __restrict record) {
  using L = Layout<kBits>;
  Floats changes[kRowVectors], codes[kRowVectors];
  std::uint32_t peaks[L::kBlocks];
  Nonfinite found;
  for (std::size_t block = 0, at = 0; block < L::kBlocks; ++block, at += L::kBlock) {
    float* const out = reinterpret_cast<float*>(changes) + at;
    peaks[block] = velocity ? write_deltas<L::kBlock, true>(params + at, velocity + at, own + at,
                                                            momentum, share, out)
                            : write_deltas<L::kBlock, false>(params + at, velocity, own + at,
                                                             momentum, share, out);
    if (peaks[block] >= FloatBits<float>::kInfinity) {
      found += count_nonfinite(params + at, L::kBlock);
      peaks[block] = drop_nonfinite(out, L::kBlock);
    }
    if (!few_bits::Peak(float_of(peaks[block])).usable) std::fill_n(out, L::kBlock, 0.0f);
  }
  Planes<kBits> planes;
  std::uint16_t scales[L::kBlocks];
#pragma GCC unroll 4
  for (std::size_t block = 0; block < L::kBlocks; ++block) {
    scales[block] = code_block<kBits>(changes, block * L::kBlock / kFloats,
                                      few_bits::Peak(float_of(peaks[block])), false, codes, planes,
                                      params, velocity ? velocity : own);
  }
  planes.write(kBits > 3 ? bits_of(kRounder) : 0, record);
  std::memcpy(record, scales, sizeof scales);
  for (std::size_t block = 0, at = 0; block < L::kBlocks; ++block, at += L::kBlock) {
    const float scale = few_bits::widen(scales[block]);
    const float* const code = reinterpret_cast<const float*>(codes) + at;
    fetch_later(own + at, L::kBlock);
    if (key_of(scale) < key_of(0x1p100f)) {  // so that every product is finite
      for (std::size_t i = 0; i < L::kBlock; ++i) own[at + i] += code[i] * scale;
    } else {
      for (std::size_t i = 0; i < L::kBlock; ++i) own[at + i] += or_zero(code[i] * scale);
    }
  }
  return found;
}

// ---- pull ------------------------------------------------------------------------------------

template <int kBits>
PAROPT_TARGET void decode_deltas(const std::uint8_t* record, Floats* changes) {
  if (add_record<kBits, false>(record, 1, changes)) return;
  drop_nonfinite(reinterpret_cast<float*>(changes), kRow);
}

// The vectors of a tile; `own` may be `params`.
template <class T>
struct GossipTile {
  T *params, *velocity, *own;
  std::size_t at, n;
  T retention;
};

template <bool kDecodes, class T>
PAROPT_TARGET void pull_directly(const GossipTile<T> tile, T* copy, const float* changes,
                                 T weight) {
#pragma GCC ivdep
  for (std::size_t i = 0; i < tile.n; ++i) {
    const T other = kDecodes ? copy[i] += changes[i] : copy[i];
    tile.params[i] += or_zero(weight * (other - tile.own[i]));
  }
}

template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void move_at(const GossipTile<T>& tile, T move, std::size_t i) {
  const T velocity = or_zero(tile.velocity[i] + tile.retention * move);
  // A NaN keeps its bits. Which of two NaNs a sum returns would be up to the compiler.
  tile.params[i] += zero_unless(tile.params[i] == tile.params[i], move);
  tile.velocity[i] = velocity;
}

// Pulls the entries [first, first + count) of a tile. The first neighbor begins the sums of the
// moves, and the last applies them. With kSpreads, a move counts even if it is not finite.
template <bool kDecodes, bool kFirst, bool kLast, bool kSpreads, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void pull_entries(const GossipTile<T>& tile, T* copy,
                                                     const float* changes, T weight, T* sums,
                                                     std::size_t first, std::size_t count) {
#pragma GCC ivdep
  for (std::size_t j = 0; j < count; ++j) {
    const std::size_t i = first + j;
    const T own = tile.own[i], other = kDecodes ? copy[i] += changes[i] : copy[i];
    const T move = zero_unless(other != own, weight * (other - own));  // equal infinities cancel
    const T sum = (kFirst ? 0 : sums[i]) + (kSpreads ? move : or_zero(move));
    kLast ? move_at(tile, sum, i) : void(sums[i] = sum);
  }
}

// Pulls a whole tile. Prefetches are spread over the loop, since a burst of them would stall it.
template <bool kDecodes, bool kFirst, bool kLast, class T>
PAROPT_TARGET void pull_by_sums(const GossipTile<T> tile, T* copy, const float* changes, T weight,
                                T* sums) {
  constexpr std::size_t kStep = 128 / sizeof(T);
  std::size_t i = 0;
  for (; kDecodes && i + kStep <= tile.n; i += kStep) {
    fetch_later(copy + i, kStep);
    if (tile.retention == 1) {
      pull_entries<kDecodes, kFirst, kLast, true>(tile, copy, changes, weight, sums, i, kStep);
    } else {
      pull_entries<kDecodes, kFirst, kLast, false>(tile, copy, changes, weight, sums, i, kStep);
    }
  }
  if (tile.retention == 1) {
    pull_entries<kDecodes, kFirst, kLast, true>(tile, copy, changes, weight, sums, i, tile.n - i);
  } else {
    pull_entries<kDecodes, kFirst, kLast, false>(tile, copy, changes, weight, sums, i, tile.n - i);
  }
}

template <bool kDecodes, class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE void pull_toward(const GossipTile<T>& tile, T* copy,
                                                    const float* changes, T weight, bool first,
                                                    bool last, T* sums) {
  if (tile.velocity == nullptr) return pull_directly<kDecodes>(tile, copy, changes, weight);
  if (first && last) return pull_by_sums<kDecodes, true, true>(tile, copy, changes, weight, sums);
  if (first) return pull_by_sums<kDecodes, true, false>(tile, copy, changes, weight, sums);
  if (last) return pull_by_sums<kDecodes, false, true>(tile, copy, changes, weight, sums);
  pull_by_sums<kDecodes, false, false>(tile, copy, changes, weight, sums);
}

// ---- a pass ----------------------------------------------------------------------------------

template <class T>
struct RowCodec {
  decltype(&publish_row<4, T>) publish;
  decltype(&decode_deltas<4>) decode;
  std::size_t bytes;

  static RowCodec of(int bits) {
    return few_bits::with_bits(bits, [](auto kBits) {
      return RowCodec{publish_row<kBits(), T>, decode_deltas<kBits()>, Layout<kBits()>::kBytes};
    });
  }
};

template <class T>
PAROPT_TARGET void pull_tile(const Pass<T>& pass, const RowCodec<T>& codec,
                             const GossipTile<T>& tile) {
  alignas(64) T sums[kGossipTile];
  Floats decoded[kGossipTile / kFloats];
  const std::size_t degree = pass.neighbors->size();
  for (std::size_t j = 0; j < degree; ++j) {
    const auto [copy, message, weight] = (*pass.neighbors)[j];
    if (message == nullptr) {
      pull_toward<false>(tile, copy + tile.at, nullptr, weight, j == 0, j + 1 == degree, sums);
      continue;
    }
    for (std::size_t at = 0; at < tile.n; at += kRow) {
      if (tile.velocity == nullptr) fetch_later(copy + tile.at + at, kRow);
      codec.decode(message + (tile.at + at) / kRow * codec.bytes, decoded + at / kFloats);
    }
    pull_toward<true>(tile, copy + tile.at, reinterpret_cast<const float*>(decoded), weight, j == 0,
                      j + 1 == degree, sums);
  }
  if (degree > 0 || tile.velocity == nullptr) return;
  for (std::size_t i = 0; i < tile.n; ++i) move_at<T>(tile, 0, i);
}

template <class T>
PAROPT_TARGET Nonfinite publish_rows(const Pass<T>& pass, const RowCodec<T>& codec,
                                     const GossipTile<T>& tile) {
  Nonfinite found;
  for (std::size_t at = 0; at < tile.n; at += kRow) {
    std::uint8_t* const record = pass.message + (tile.at + at) / kRow * codec.bytes;
    T* const rows[] = {tile.params + at, tile.velocity ? tile.velocity + at : nullptr,
                       tile.own + at};
    if (tile.n - at >= kRow) {
      found += codec.publish(rows[0], rows[1], rows[2], pass.momentum, pass.share, record);
      continue;
    }
    T padded[3][kRow] = {};
    for (int i = 0; i < 3; ++i) std::copy_n(rows[i], rows[i] ? tile.n - at : 0, padded[i]);
    found += codec.publish(padded[0], rows[1] ? padded[1] : nullptr, padded[2], pass.momentum,
                           pass.share, record);
    for (int i = 0; i < 3; ++i) std::copy_n(padded[i], rows[i] ? tile.n - at : 0, rows[i]);
  }
  return found;
}

// The entries [first, first + n) of a pass, whose parameters are contiguous from `params` on.
template <class T>
PAROPT_TARGET Nonfinite gossip_pass(const Pass<T>& pass, T* params, std::size_t first,
                                    std::size_t n) {
  const auto codec = pass.bits ? RowCodec<T>::of(pass.bits) : RowCodec<T>{};
  const std::size_t length = pass.neighbors ? kGossipTile : n;
  Nonfinite found;
  for (std::size_t done = 0, at = first; done < n; done += length, at += length) {
    const GossipTile<T> tile{params + done,
                             pass.velocity ? pass.velocity + at : nullptr,
                             pass.own ? pass.own + at : params + done,
                             at,
                             std::min(length, n - done),
                             pass.retention};
    if (pass.neighbors) pull_tile(pass, codec, tile);
    if (!pass.publishes) continue;
    if (pass.own == nullptr) {
      extrapolate_all(tile.params, tile.velocity, pass.momentum, tile.n);
    } else if (pass.bits) {
      found += publish_rows(pass, codec, tile);
    } else {
      const auto publish = tile.velocity ? publish_exact<true, T> : publish_exact<false, T>;
      found += publish(tile.params, tile.velocity, tile.own, pass.momentum, pass.share, tile.n);
    }
  }
  return found;
}
