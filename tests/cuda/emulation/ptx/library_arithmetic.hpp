// The further instructions that the kernels of CuPy and Numba have. Approximate ones are computed
// as exactly as the host can, and a multiplication is never fused with an addition.
#pragma once

#include <cfenv>

#include "arithmetic.hpp"
#include "source.hpp"

namespace ptx {

inline double of_half(Word word) { return __builtin_bit_cast(_Float16, as<std::uint16_t>(word)); }
inline Word half_of(double x) {
  return x != x ? 0x7fff : __builtin_bit_cast(std::uint16_t, static_cast<_Float16>(x));
}

// Keep the bit above a sum or difference as the carry.
template <class T>
Word carrying(Word& carry, __int128 total) {
  return carry = total >> 8 * sizeof(T) & 1, total;
}

template <class T>
void add_wide_integer(Operations& all, const std::string& type) {
  using U = std::make_unsigned_t<T>;
  using Wide = unsigned __int128;
  constexpr unsigned kBits = 8 * sizeof(T);
  PTX_OPERATION("abs" + type, T, a < 0 ? -word_of(a) : a);
  PTX_OPERATION("mul.hi" + type, T, Wide(a) * b >> kBits);
  PTX_OPERATION("cvt.rn.f64" + type, T, static_cast<double>(a));
  if constexpr (kBits >= 32) {
#define CARRY registers[kCarry][lane]
    PTX_OPERATION("add.cc" + type, U, carrying<T>(CARRY, Wide(a) + b));
    PTX_OPERATION("sub.cc" + type, U, carrying<T>(CARRY, Wide(a) - b));
    PTX_OPERATION("addc" + type, U, a + b + CARRY);
    PTX_OPERATION("subc" + type, U, a - b - CARRY);
    PTX_OPERATION("addc.cc" + type, U, carrying<T>(CARRY, Wide(a) + b + CARRY));
    PTX_OPERATION("subc.cc" + type, U, carrying<T>(CARRY, Wide(a) - b - CARRY));
    if constexpr (std::is_unsigned_v<T>) {
      PTX_OPERATION("mad.lo.cc" + type, T, carrying<T>(CARRY, Wide(a * b) + c));
      PTX_OPERATION("madc.lo.cc" + type, T, carrying<T>(CARRY, Wide(a * b) + c + CARRY));
      PTX_OPERATION("madc.hi" + type, T, (Wide(a) * b >> kBits) + c + CARRY);
      PTX_OPERATION("madc.hi.cc" + type, T, carrying<T>(CARRY, (Wide(a) * b >> kBits) + c + CARRY));
    }
#undef CARRY
  }
}

template <class To>
To saturated(double x) {
  using Limits = std::numeric_limits<To>;
  return x != x ? 0
                : static_cast<To>(
                      std::clamp<long double>(std::nearbyint(x), Limits::min(), Limits::max()));
}

template <class T>
void add_functions(Operations& all, const std::string& type) {
  PTX_OPERATION("fma.rn" + type, T, std::fma(a, b, c));
  PTX_OPERATION("rsqrt" + type, T, 1 / std::sqrt(a));
  PTX_OPERATION("testp.finite" + type, T, std::isfinite(a));
  PTX_OPERATION("cvt.rn.f16" + type, T, half_of(a));
  PTX_OPERATION("cvt" + type + ".f16", Word, static_cast<T>(of_half(a)));
  PTX_OPERATION("cvt.rni.s16" + type, T, saturated<std::int16_t>(a));
  PTX_OPERATION("cvt.rni.u16" + type, T, saturated<std::uint16_t>(a));
  PTX_OPERATION("cvt.rni.s32" + type, T, saturated<int>(a));
  PTX_OPERATION("cvt.rni.u32" + type, T, saturated<unsigned>(a));
  PTX_OPERATION("cvt.rni.s64" + type, T, saturated<std::int64_t>(a));
  PTX_OPERATION("cvt.rni.u64" + type, T, saturated<Word>(a));
}

inline void add_bits(Operations& all) {
  PTX_OPERATION("popc.b64", Word, __builtin_popcountll(a));
  PTX_OPERATION("clz.b64", Word, a ? __builtin_clzll(a) : 64);
  PTX_OPERATION("brev.b64", Word, Word{reversed(a)} << 32 | reversed(a >> 32));
  PTX_OPERATION("bfind.u32", unsigned, a ? 31 - __builtin_clz(a) : -1);
  PTX_OPERATION("bfind.shiftamt.u64", Word, a ? __builtin_clzll(a) : -1);
  PTX_OPERATION("bfe.u64", Word, (a & field(b & 255, c & 255)) >> (b & 63));
  PTX_OPERATION("shf.l.wrap.b32", unsigned, (Word{b} << 32 | a) << (c & 31) >> 32);
  PTX_OPERATION("shf.r.wrap.b32", unsigned, (Word{b} << 32 | a) >> (c & 31));
  PTX_OPERATION("activemask.b32", Word, lanes);
  // In an atomic, b is the value in memory.
  PTX_OPERATION("cas.b32", unsigned, b == a ? c : b);
  PTX_OPERATION("cas.b64", Word, b == a ? c : b);
  PTX_OPERATION("inc.u32", unsigned, b >= a ? 0 : b + 1);
}

inline Operations library_operations() {
  Operations all = all_operations();
  add_wide_integer<std::uint16_t>(all, ".u16"), add_wide_integer<std::int16_t>(all, ".s16");
  add_wide_integer<unsigned>(all, ".u32"), add_wide_integer<int>(all, ".s32");
  add_wide_integer<Word>(all, ".u64"), add_wide_integer<std::int64_t>(all, ".s64");
  add_functions<float>(all, ".f32"), add_functions<double>(all, ".f64");
  add_bits(all);
  PTX_OPERATION("ex2.f32", float, std::exp2(a));
  PTX_OPERATION("lg2.f32", float, std::log2(a));
  PTX_OPERATION("sin.f32", float, std::sin(a));
  PTX_OPERATION("cos.f32", float, std::cos(a));
  PTX_OPERATION("tanh.f32", float, std::tanh(a));
  PTX_OPERATION("cvta.global.u64", Word, a);
  for (const std::string space : {"shared", "local", "const", "param"}) {
    PTX_OPERATION("cvta." + space + ".u64", unsigned, kVariableTag | a);
    PTX_OPERATION("cvta.to." + space + ".u64", Word, a);
  }
  return all;
}

// ---- modifiers, which wrap the plain operation ----

inline Word unchanged(Word x) { return x; }
inline Word flushed(Word x) { return x & 0x7f800000 ? x : x & 0x80000000; }
inline Word clamped(Word x) {
  return word_of(as<float>(x) > 0 ? std::min(as<float>(x), 1.f) : 0.f);
}
inline Word widened(Word x) { return word_of(of_half(x)); }
inline Word narrowed(Word x) { return half_of(as<double>(x)); }

template <Word before(Word), Word after(Word)>
Operation filtered(const Operation& plain) {
  return [&plain](Register* registers, const int* at, unsigned lanes) {
    Register own[4];
    constexpr int kOperands[] = {0, 1, 2, 3, 3};
    for (int i = 1; i < 4; ++i) {
      each_lane(lanes, [&](unsigned lane) { own[i][lane] = before(registers[at[i]][lane]); });
    }
    plain(own, kOperands, lanes);
    each_lane(lanes, [&](unsigned lane) { registers[at[0]][lane] = after(own[0][lane]); });
  };
}

inline Operation rounded(const Operation& plain, int direction) {
  return [&plain, direction](Register* registers, const int* at, unsigned lanes) {
    std::fesetround(direction);
    plain(registers, at, lanes);
    std::fesetround(FE_TONEAREST);
  };
}

inline const Operation* library_operation(const std::string& name);

// Return an empty operation if the name is no variant of a known one.
inline Operation derived(const std::string& name) {
  const auto with = [&](const std::string& part, const char* other) -> const Operation* {
    const std::size_t at = name.find(part);
    return at == name.npos ? nullptr
                           : library_operation(std::string(name).replace(at, part.size(), other));
  };
  const Words parts = split(name, ".");
  const std::string verb = parts[0], from = parts.back();
  const std::string to = verb == "setp" ? "pred" : verb == "cvt" ? parts.end()[-2] : from;
  if (const Operation* plain = with(".ftz", "")) {
    if (from != "f32") return to == "f32" ? filtered<unchanged, flushed>(*plain) : *plain;
    return to == "f32" ? filtered<flushed, flushed>(*plain) : filtered<flushed, unchanged>(*plain);
  }
  if (const Operation* plain = with(".sat.f32", ".f32"))
    return filtered<unchanged, clamped>(*plain);
  for (const auto& [part, direction] :
       {std::pair{".rz", FE_TOWARDZERO}, {".rm", FE_DOWNWARD}, {".rp", FE_UPWARD}}) {
    if (const Operation* plain = with(part, ".rn")) return rounded(*plain, direction);
  }
  if (const Operation* plain = with(".f16", ".f64"); plain && (from == "f16" || verb == "cvt")) {
    if (from != "f16") return filtered<unchanged, narrowed>(*plain);
    if (verb != "cvt" && to == "f16") return filtered<widened, narrowed>(*plain);
    if (to != "f16") return filtered<widened, unchanged>(*plain);
  }
  for (const Operation* plain :
       {with(".approx", ""), with(".full", ""), with(verb + ".f", (verb + ".rn.f").c_str())}) {
    if (plain != nullptr) return *plain;
  }
  return {};
}

inline const Operation* library_operation(const std::string& name) {
  static auto& all = *new Operations(library_operations());
  if (all.count(name) == 0) all.emplace(name, derived(name));
  return all.at(name) ? &all.at(name) : nullptr;
}

}  // namespace ptx
