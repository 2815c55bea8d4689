// The loops of tracking.hpp; see foreach_isa.hpp. It needs gossip_loops.hpp.

// Subnormal numbers are slow, and one that is not finite would stay in the state for ever.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T normal_or_zero(T x) {
  // One more than their exponents is 1 or, with a carry, 0.
  const auto one = key_of(std::numeric_limits<T>::min());
  KeyOf<T> bits;
  std::memcpy(&bits, &x, sizeof x);
  return zero_unless(((bits + one) & (FloatBits<T>::kInfinity - one)) != 0, x);
}

// The two records of a row in a message: the change of the reference vector, and the shifted
// gradient.
template <int kBits, class T>
struct RowRecords {
  static constexpr std::size_t kBytes = Layout<kBits>::kBytes;
  using Value = float;

  PAROPT_TARGET static void write(const gossip::Member& own, std::size_t at, std::size_t, T* params,
                                  const T* shifted) {
    std::uint8_t* const records = own.message + at / kRow * 2 * kBytes;
    publish_row<kBits, T>(params, nullptr, static_cast<T*>(own.copy) + at, 0, 1, records);
    encode_row<kBits, T>(shifted, nullptr, own.square + at, records + kBytes);
  }

  PAROPT_TARGET static void read_change(const gossip::Member& from, std::size_t at, std::size_t,
                                        float* change) {
    decode_deltas<kBits>(from.message + at / kRow * 2 * kBytes, reinterpret_cast<Floats*>(change));
  }

  PAROPT_TARGET static void read_shifted(const gossip::Member& from, std::size_t at, std::size_t,
                                         few_bits::Update update, float* shifted) {
    const Records record{from.message + (at / kRow * 2 + 1) * kBytes, 1, 0};
    decode_row<kBits, float>(record, from.square + at, update, shifted);
  }
};

// Exact values, of which the last row has only its `count`.
template <class T>
struct RowRecords<0, T> {
  using Value = T;

  PAROPT_TARGET static void write(const gossip::Member& own, std::size_t at, std::size_t count,
                                  T* params, const T* shifted) {
    T* const copy = static_cast<T*>(own.copy) + at;
    T change[kRow];
    for (std::size_t i = 0; i < kRow; ++i) copy[i] += change[i] = or_zero(params[i] - copy[i]);
    std::memcpy(own.message + 2 * at * sizeof(T), change, count * sizeof(T));
    std::memcpy(own.message + (2 * at + count) * sizeof(T), shifted, count * sizeof(T));
  }

  PAROPT_TARGET static void read_change(const gossip::Member& from, std::size_t at,
                                        std::size_t count, T* change) {
    std::memcpy(change, from.message + 2 * at * sizeof(T), count * sizeof(T));
    std::fill(change + count, change + kRow, T{0});
  }

  PAROPT_TARGET static void read_shifted(const gossip::Member& from, std::size_t at,
                                         std::size_t count, few_bits::Update, T* shifted) {
    std::memcpy(shifted, from.message + (2 * at + count) * sizeof(T), count * sizeof(T));
    std::fill(shifted + count, shifted + kRow, T{0});
  }
};

// Prefetches are spread over the loops in steps of so many entries, since a burst would stall them.
template <class T>
constexpr std::size_t kSpread = 128 / sizeof(T);

// Both ends leave out an edge that is not finite, so that the moves still sum to 0.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T edge(T weight, T theirs, T ours) {
  return or_zero(weight * (theirs - ours));
}

// Take in the gradients of a row, and write the tracked one to `result`, which may be `gradient`.
template <int kBits, bool kSums, class T>
PAROPT_TARGET void receive_gradients(const gossip::TrackingPass& pass, std::size_t at,
                                     std::size_t count, const T* gradient, T* result) {
  using R = RowRecords<kBits, T>;
  const auto& members = pass.state.members;
  const gossip::Factors& f = pass.factors;
  const few_bits::Update update{static_cast<float>(f.rate), static_cast<float>(f.surge)};
  alignas(64) typename R::Value ours[kRow], theirs[kRow];
  alignas(64) T moves[kRow];
  R::read_shifted(members[0], at, count, update, ours);
  if constexpr (kSums) std::fill_n(moves, kRow, T{0});
  T weight = 0;
  for (std::size_t j = 1; j < members.size(); ++j) {
    R::read_shifted(members[j], at, count, update, theirs);
    weight = members[j].weight;
    if (!kSums || j + 1 == members.size()) break;
    for (std::size_t i = 0; i < kRow; ++i) moves[i] += edge<T>(weight, theirs[i], ours[i]);
  }
  T* const offset = static_cast<T*>(pass.state.offset) + at;
  T* const smooth = static_cast<T*>(pass.state.smooth) + at;
  const T gain = f.gain, leak = f.leak, kept = f.smoothing, taken = 1 - f.smoothing;
  for (std::size_t first = 0; first < kRow; first += kSpread<T>) {
    fetch_later(smooth + first, kSpread<T>);
#pragma GCC ivdep
    for (std::size_t k = 0; k < kSpread<T>; ++k) {
      const std::size_t i = first + k;
      const T last = edge<T>(weight, theirs[i], ours[i]);
      const T moved = offset[i] + gain * (kSums ? moves[i] + last : last);
      result[i] = smooth[i] = normal_or_zero(kept * smooth[i] + taken * (gradient[i] + moved));
      offset[i] = normal_or_zero(leak * moved);
    }
  }
}

// Take in the changes of a row's reference vectors. `drift` gets what the mixing will add to the
// parameters.
template <int kBits, bool kSums, class T>
PAROPT_TARGET void receive_changes(const gossip::TrackingPass& pass, std::size_t at,
                                   std::size_t count, T* drift) {
  using R = RowRecords<kBits, T>;
  const auto& members = pass.state.members;
  const T* const own = static_cast<const T*>(members[0].copy) + at;
  alignas(64) typename R::Value change[kRow];
  if constexpr (kSums) std::fill_n(drift, kRow, T{0});
  T* copy = nullptr;
  T weight = 0;
  for (std::size_t j = 1; j < members.size(); ++j) {
    R::read_change(members[j], at, count, change);
    copy = static_cast<T*>(members[j].copy) + at, weight = members[j].weight;
    if (!kSums || j + 1 == members.size()) break;
    for (std::size_t first = 0; first < kRow; first += kSpread<T>) {
      fetch_later(copy + first, kSpread<T>);
#pragma GCC ivdep
      for (std::size_t k = 0; k < kSpread<T>; ++k) {
        const std::size_t i = first + k;
        drift[i] += weight * ((copy[i] += change[i]) - own[i]);
      }
    }
  }
  T* const update = static_cast<T*>(pass.state.update) + at;
  T* const velocity = static_cast<T*>(pass.state.velocity) + at;
  const T pull = pass.factors.pull, momentum = pass.factors.momentum;
  const T inverse = pass.factors.inverse;
  for (std::size_t first = 0; first < kRow; first += kSpread<T>) {
    for (const T* one : {copy, velocity, update}) fetch_later(one + first, kSpread<T>);
#pragma GCC ivdep
    for (std::size_t k = 0; k < kSpread<T>; ++k) {
      const std::size_t i = first + k;
      const T last = weight * ((copy[i] += change[i]) - own[i]);
      const T toward = or_zero(pull * (kSums ? drift[i] + last : last));
      drift[i] = toward + (velocity[i] = normal_or_zero(momentum * (velocity[i] + toward)));
      update[i] = drift[i] - inverse * update[i];
    }
  }
}

// Return the gradient of a row, where it is or in `room`.
template <class T>
PAROPT_TARGET const T* gradient_row(const gossip::TrackingPass& pass, std::size_t at,
                                    std::size_t count, T* room) {
  if (pass.gradient == nullptr) {
    const T* const smooth = static_cast<const T*>(pass.state.smooth) + at;
    const T* const offset = static_cast<const T*>(pass.state.offset) + at;
    for (std::size_t i = 0; i < count; ++i) room[i] = smooth[i] - offset[i];
  } else {
    const char* const there = pass.gradient->contiguous(at * sizeof(T), count * sizeof(T));
    if (there && count == kRow) return reinterpret_cast<const T*>(there);
    pass.gradient->read(at * sizeof(T), count * sizeof(T), room);
  }
  std::fill(room + count, room + kRow, T{0});
  return room;
}

// Write the records of a row; a `drift` is added to the parameters, in its own memory.
template <int kBits, class T>
PAROPT_TARGET void send_row(const gossip::Tracking& state, std::size_t at, std::size_t count,
                            const T* gradient, T* drift) {
  T* const params = static_cast<T*>(state.at) + at;
  const T* const offset = static_cast<const T*>(state.offset) + at;
  alignas(64) T shifted[kRow];
  for (std::size_t first = 0; first < kRow; first += kSpread<T>) {
    for (const T* one : {gradient, offset}) fetch_later(one + first, kSpread<T>);
    for (std::size_t k = 0; k < kSpread<T>; ++k) {
      shifted[first + k] = gradient[first + k] + offset[first + k];
    }
  }
  if (drift) {
    for (std::size_t i = 0; i < kRow; ++i) drift[i] += params[i];
  }
  RowRecords<kBits, T>::write(state.members[0], at, count, drift ? drift : params, shifted);
}

template <int kBits, class T>
PAROPT_TARGET void track_rows(const gossip::TrackingPass& pass, std::size_t at, std::size_t end) {
  const bool sums = pass.state.members.size() > 2;
  const auto gradients =
      sums ? receive_gradients<kBits, true, T> : receive_gradients<kBits, false, T>;
  const auto changes = sums ? receive_changes<kBits, true, T> : receive_changes<kBits, false, T>;
  alignas(64) T room[kRow], drift[kRow], tracked[kRow];
  for (; at < end; at += kRow) {
    const std::size_t count = std::min(kRow, end - at);
    const T* const gradient = gradient_row(pass, at, count, room);
    if (pass.result == nullptr) {
      if (pass.sends) send_row<kBits, T>(pass.state, at, count, gradient, nullptr);
      continue;
    }
    char* const there = pass.result->contiguous(at * sizeof(T), count * sizeof(T));
    T* const result = there && count == kRow && !pass.sends ? reinterpret_cast<T*>(there) : tracked;
    gradients(pass, at, count, gradient, result);
    changes(pass, at, count, drift);
    if (pass.sends) send_row<kBits>(pass.state, at, count, gradient, drift);
    if (result == tracked) pass.result->write(at * sizeof(T), count * sizeof(T), tracked);
  }
}

template <class T>
PAROPT_TARGET void settle_all(T* __restrict params, const T* __restrict at, T* __restrict update,
                              T inverse, std::size_t n) {
  for (std::size_t i = 0; i < n; ++i) {
    const T step = or_zero(params[i] - at[i]);
    params[i] += inverse * step + update[i];
    update[i] = step;
  }
}
