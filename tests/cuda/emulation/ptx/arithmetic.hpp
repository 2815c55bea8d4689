// The instructions of PTX that only compute, by the chapter "Instruction Set" of its manual.
// Any that may round otherwise than IEEE 754, such as a multiplication without ".rn", is unknown.
#pragma once

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <functional>
#include <limits>

#include "memory.hpp"

namespace ptx {

constexpr unsigned kLanes = 32, kAll = 0xffffffff;
using Register = std::array<Word, kLanes>;
using Operation = std::function<void(Register* registers, const int* operands, unsigned lanes)>;
using Operations = std::map<std::string, Operation>;

// The first registers. Those of threads and blocks have three axes.
enum Special {
  kZero,
  kCarry,
  kLane,
  kThread,
  kThreads = 6,
  kBlock = 9,
  kBlocks = 12,
  kSpecials = 15
};

template <class Visit>
[[gnu::always_inline]] inline void each_lane(unsigned lanes, Visit visit) {
  if (lanes == kAll) {
    for (unsigned lane = 0; lane < kLanes; ++lane) visit(lane);
  } else {
    for (; lanes != 0; lanes &= lanes - 1) visit(__builtin_ctz(lanes));
  }
}

template <class T>
T as(Word word) {
  if constexpr (std::is_integral_v<T>) {
    return static_cast<T>(word);
  } else if constexpr (sizeof(T) == 4) {
    return __builtin_bit_cast(T, static_cast<unsigned>(word));  // a copy would not vectorize
  } else {
    T x;
    std::memcpy(&x, &word, sizeof x);
    return x;
  }
}

// A GPU's arithmetic has a single NaN.
inline Word word_of(float x) { return x != x ? 0x7fffffff : __builtin_bit_cast(unsigned, x); }
inline Word word_of(double x) { return __builtin_bit_cast(Word, x); }
template <class T>
Word word_of(T x) {
  return static_cast<Word>(x);
}

// Hundreds of inlined copies would take long to compile.
[[gnu::noinline]] inline void add(Operations& all, const std::string& name,
                                  void (*operation)(Register*, const int*, unsigned)) {
  all[name] = operation;
}

// The first operand gets the result of an expression in the next four: a, b, c and d.
// With a copy of their numbers, which no result can overwrite, the loop vectorizes.
#define PTX_OPERATION(name, T, ...)                                                     \
  add(all, name, [](Register* registers, const int* operands, unsigned lanes) {         \
    const int at[] = {operands[0], operands[1], operands[2], operands[3], operands[4]}; \
    each_lane(lanes, [&](unsigned lane) {                                               \
      [[maybe_unused]] const T a = as<T>(registers[at[1]][lane]),                       \
                               b = as<T>(registers[at[2]][lane]),                       \
                               c = as<T>(registers[at[3]][lane]),                       \
                               d = as<T>(registers[at[4]][lane]);                       \
      registers[at[0]][lane] = word_of(__VA_ARGS__);                                    \
    });                                                                                 \
  })

template <class T>
void add_common(Operations& all, const std::string& type) {
  PTX_OPERATION("mov" + type, Word, a);
  PTX_OPERATION("selp" + type, Word, c ? a : b);
  PTX_OPERATION("setp.eq" + type, T, a == b);
  PTX_OPERATION("setp.ne" + type, T, a < b || a > b);
  PTX_OPERATION("setp.lt" + type, T, a < b);
  PTX_OPERATION("setp.le" + type, T, a <= b);
  PTX_OPERATION("setp.gt" + type, T, a > b);
  PTX_OPERATION("setp.ge" + type, T, a >= b);
  PTX_OPERATION("cvt.rn.f32" + type, T, static_cast<float>(a));
}

inline Word field(Word at, Word length) {
  return at >= 64 ? 0 : (length >= 64 ? ~Word{0} : (Word{1} << length) - 1) << at;
}

// The bits of a register beyond its type may be anything.
template <class T>
void add_integer(Operations& all, const std::string& type) {
  constexpr unsigned kBits = 8 * sizeof(T);
  add_common<T>(all, type);
  PTX_OPERATION("add" + type, Word, a + b);
  PTX_OPERATION("sub" + type, Word, a - b);
  PTX_OPERATION("neg" + type, Word, -a);
  PTX_OPERATION("mul.lo" + type, Word, a * b);
  PTX_OPERATION("mad.lo" + type, Word, a * b + c);
  PTX_OPERATION("mul.wide" + type, T, word_of(a) * word_of(b));
  PTX_OPERATION("mad.wide" + type, Word, word_of(as<T>(a)) * word_of(as<T>(b)) + c);
  PTX_OPERATION("div" + type, T, b ? a / b : throw Error("a division by zero"));
  PTX_OPERATION("rem" + type, T, b ? a % b : throw Error("a division by zero"));
  PTX_OPERATION("min" + type, T, std::min(a, b));
  PTX_OPERATION("max" + type, T, std::max(a, b));
  PTX_OPERATION("and" + type, Word, a & b);
  PTX_OPERATION("or" + type, Word, a | b);
  PTX_OPERATION("xor" + type, Word, a ^ b);
  PTX_OPERATION("not" + type, Word, ~a);
  PTX_OPERATION("shl" + type, Word, as<unsigned>(b) < kBits ? a << as<unsigned>(b) : 0);
  PTX_OPERATION("shr" + type, Word,
                as<unsigned>(b) < kBits ? as<T>(a) >> as<unsigned>(b) : -(as<T>(a) < 0));
  PTX_OPERATION("bfi" + type, Word, b ^ ((b ^ a << (c & 63)) & field(c & 255, d & 255)));
  for (const std::string to : {"u16", "s16", "u32", "s32", "u64", "s64"}) {
    PTX_OPERATION("cvt." + to + type, T, a);
  }
}

template <class T>
void add_float(Operations& all, const std::string& type) {
  constexpr Word kSign = Word{1} << (8 * sizeof(T) - 1);
  add_common<T>(all, type);
  PTX_OPERATION("add.rn" + type, T, a + b);
  PTX_OPERATION("sub.rn" + type, T, a - b);
  PTX_OPERATION("mul.rn" + type, T, a * b);
  PTX_OPERATION("div.rn" + type, T, a / b);
  PTX_OPERATION("rcp.rn" + type, T, 1 / a);
  PTX_OPERATION("sqrt.rn" + type, T, std::sqrt(a));
  PTX_OPERATION("abs" + type, T, std::fabs(a));
  PTX_OPERATION("neg" + type, T, -a);
  PTX_OPERATION("min" + type, T, std::fmin(a, b));
  PTX_OPERATION("max" + type, T, std::fmax(a, b));
  PTX_OPERATION("copysign" + type, Word, (a & kSign) | (b & ~kSign));
  PTX_OPERATION("setp.equ" + type, T, !(a < b || a > b));
  PTX_OPERATION("setp.neu" + type, T, a != b);
  PTX_OPERATION("setp.ltu" + type, T, !(a >= b));
  PTX_OPERATION("setp.leu" + type, T, !(a > b));
  PTX_OPERATION("setp.gtu" + type, T, !(a <= b));
  PTX_OPERATION("setp.geu" + type, T, !(a < b));
  PTX_OPERATION("setp.nan" + type, T, a != a || b != b);
  PTX_OPERATION("setp.num" + type, T, a == a && b == b);
  PTX_OPERATION("cvt.rni" + type + type, T, std::nearbyint(a));
  PTX_OPERATION("cvt.f64" + type, T, static_cast<double>(a));
  PTX_OPERATION("cvt.rzi.s32" + type, T,
                a != a ? 0 : static_cast<int>(std::clamp<double>(a, INT32_MIN, INT32_MAX)));
}

inline unsigned permuted(Word bytes, unsigned selectors) {
  unsigned result = 0;
  for (unsigned i = 0; i < 4; ++i, selectors >>= 4) {
    const unsigned byte = bytes >> 8 * (selectors & 7) & 255;
    result |= (selectors & 8 ? byte / 128 * 255 : byte) << 8 * i;
  }
  return result;
}

inline unsigned reversed(unsigned x) {
  unsigned result = 0;
  for (unsigned i = 0; i < 32; ++i) result |= (x >> i & 1) << (31 - i);
  return result;
}

inline Operations all_operations() {
  Operations all;
  for (const std::string kind : {".u", ".b"}) {
    add_integer<std::uint16_t>(all, kind + "16"), add_integer<unsigned>(all, kind + "32");
    add_integer<Word>(all, kind + "64");
  }
  add_integer<std::int16_t>(all, ".s16"), add_integer<int>(all, ".s32");
  add_integer<std::int64_t>(all, ".s64");
  add_float<float>(all, ".f32"), add_float<double>(all, ".f64");
  for (const std::string to : {"u16", "s16", "u32", "s32", "u64", "s64"}) {
    PTX_OPERATION("cvt." + to + ".s8", std::int8_t, a);
    PTX_OPERATION("cvt." + to + ".u8", std::uint8_t, a);
  }
  PTX_OPERATION("mov.pred", bool, a);
  PTX_OPERATION("not.pred", bool, !a);
  PTX_OPERATION("and.pred", bool, a&& b);
  PTX_OPERATION("or.pred", bool, a || b);
  PTX_OPERATION("xor.pred", bool, a != b);
  PTX_OPERATION("cvta.to.global.u64", Word, a);
  PTX_OPERATION("popc.b32", unsigned, __builtin_popcount(a));
  PTX_OPERATION("clz.b32", unsigned, a ? __builtin_clz(a) : 32);
  PTX_OPERATION("bfind.shiftamt.u32", unsigned, a ? __builtin_clz(a) : -1);
  PTX_OPERATION("bfe.u32", unsigned, (a & field(b & 255, c & 255)) >> (b & 63));
  PTX_OPERATION("brev.b32", unsigned, reversed(a));
  PTX_OPERATION("prmt.b32", unsigned, permuted(Word{b} << 32 | a, c));
  return all;
}

inline const Operation* exact_operation(const std::string& name) {
  static const Operations all = all_operations();
  return all.count(name) ? &all.at(name) : nullptr;
}

}  // namespace ptx
