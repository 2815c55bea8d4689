// The loops of tracking.hpp; see foreach_isa.hpp. It needs gossip_loops.hpp.

// Subnormal numbers are slow, and one that is not finite would stay in the state for ever.
template <class T>
PAROPT_TARGET PAROPT_ALWAYS_INLINE T normal_or_zero(T x) {
  const auto least = key_of(std::numeric_limits<T>::min());
  return zero_unless(key_of(x) - least < FloatBits<T>::kInfinity - least, x);
}

// The two records of a row in a message: the change of the copy, and the shifted gradient.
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
    decode_changes<kBits>(from.message + at / kRow * 2 * kBytes, reinterpret_cast<Floats*>(change));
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

// Write the weighted sums over the neighbors of how their copies and gradients differ from ours.
template <int kBits, class T>
PAROPT_TARGET void sum_differences(const gossip::TrackingPass& pass, std::size_t at,
                                   std::size_t count, T* __restrict toward, T* __restrict move) {
  using R = RowRecords<kBits, T>;
  const auto& members = pass.state.members;
  const few_bits::Update update{static_cast<float>(pass.factors.rate),
                                static_cast<float>(pass.factors.surge)};
  alignas(64) typename R::Value ours[kRow], theirs[kRow], change[kRow];
  const T* const own = static_cast<const T*>(members[0].copy) + at;
  R::read_shifted(members[0], at, count, update, ours);
  std::fill_n(toward, kRow, T{0});
  std::fill_n(move, kRow, T{0});
  for (std::size_t j = 1; j < members.size(); ++j) {
    T* const copy = static_cast<T*>(members[j].copy) + at;
    const auto weight = static_cast<T>(members[j].weight);
    fetch_later(copy, kRow);
    R::read_change(members[j], at, count, change);
    R::read_shifted(members[j], at, count, update, theirs);
#pragma GCC ivdep
    for (std::size_t i = 0; i < kRow; ++i) {
      toward[i] += weight * ((copy[i] += change[i]) - own[i]);
      // Both ends leave out an edge that is not finite, so that the moves still sum to 0.
      move[i] += or_zero(weight * (static_cast<T>(theirs[i]) - static_cast<T>(ours[i])));
    }
  }
}

// Take in the messages of a row. `drift` gets what the mixing will add to the parameters.
template <int kBits, class T>
PAROPT_TARGET void receive_row(const gossip::TrackingPass& pass, std::size_t at, std::size_t count,
                               const T* gradient, T* drift) {
  const gossip::Tracking& state = pass.state;
  const gossip::Factors& f = pass.factors;
  T *const offset = static_cast<T*>(state.offset) + at,
           *smooth = static_cast<T*>(state.smooth) + at;
  T* const update = static_cast<T*>(state.update) + at;
  T* const velocity = static_cast<T*>(state.velocity) + at;
  const T gain = f.gain, pull = f.pull, momentum = f.momentum, leak = f.leak;
  const T kept = f.smoothing, taken = 1 - f.smoothing, inverse = f.inverse;
  alignas(64) T move[kRow];
  sum_differences<kBits>(pass, at, count, drift, move);
  fetch_later(smooth, kRow);
  fetch_later(offset, kRow);
#pragma GCC ivdep
  for (std::size_t i = 0; i < kRow; ++i) {
    const T moved = offset[i] + gain * move[i];
    smooth[i] = normal_or_zero(kept * smooth[i] + taken * (gradient[i] + moved));
    offset[i] = normal_or_zero(leak * moved);
  }
  fetch_later(velocity, kRow);
  fetch_later(update, kRow);
#pragma GCC ivdep
  for (std::size_t i = 0; i < kRow; ++i) {
    const T toward = or_zero(pull * drift[i]);
    drift[i] = toward + (velocity[i] = normal_or_zero(momentum * (velocity[i] + toward)));
    update[i] = drift[i] - inverse * update[i];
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
    if (there && count == kRow) {
      fetch_later(reinterpret_cast<const T*>(there), kRow);
      return reinterpret_cast<const T*>(there);
    }
    pass.gradient->read(at * sizeof(T), count * sizeof(T), room);
  }
  std::fill(room + count, room + kRow, T{0});
  return room;
}

template <int kBits, class T>
PAROPT_TARGET void track_rows(const gossip::TrackingPass& pass, std::size_t at, std::size_t end) {
  const gossip::Tracking& state = pass.state;
  alignas(64) T room[kRow], ahead[kRow], shifted[kRow];
  for (; at < end; at += kRow) {
    const std::size_t count = std::min(kRow, end - at);
    const T* const gradient = gradient_row(pass, at, count, room);
    T* params = static_cast<T*>(state.at) + at;
    if (pass.result) receive_row<kBits>(pass, at, count, gradient, ahead);
    if (pass.sends) {
      if (pass.result) {
        for (std::size_t i = 0; i < kRow; ++i) ahead[i] += params[i];
        params = ahead;
      }
      const T* const offset = static_cast<const T*>(state.offset) + at;
      fetch_later(offset, kRow);
      for (std::size_t i = 0; i < kRow; ++i) shifted[i] = gradient[i] + offset[i];
      RowRecords<kBits, T>::write(state.members[0], at, count, params, shifted);
    }
    if (pass.result) {
      pass.result->write(at * sizeof(T), count * sizeof(T), static_cast<T*>(state.smooth) + at);
    }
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
