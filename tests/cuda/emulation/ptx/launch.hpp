// Interprets a kernel in PTX: block after block, and each warp up to its next barrier.
//
// Lanes that have diverged run apart, and join where they reach the same instruction. As on a GPU
// from sm_70 on, only barriers order their accesses to memory.
#pragma once

#include "parser.hpp"

namespace ptx {

using Extent = std::array<unsigned, 3>;

inline Word volume(Extent of) { return Word{of[0]} * of[1] * of[2]; }

inline Word coordinate(Word index, Extent of, unsigned axis) {
  for (unsigned i = 0; i < axis; ++i) index /= of[i];
  return index % of[axis];
}

// Only one may exist at a time.
class Launch {
 public:
  Launch(Device& device, const Kernel& kernel, Extent block, Word shared_bytes, void** arguments)
      : device_(device), kernel_(kernel), threads_(volume(block)), dynamic_(shared_bytes) {
    for (const Variable& one : kernel.variables) {
      void* data = one.owner == Variable::kLaunch ? *arguments++ : one.data;
      if (one.size == 0) data = dynamic_.data();
      if (one.size > 0 && data == nullptr) {
        data = contents_.emplace_back(one.size * (one.owner == Variable::kThread ? threads_ : 1))
                   .data();
      }
      variables_.emplace_back(kVariableTag | (variables_.size() + 1) << kVariableShift, data,
                              one.size ? one.size : shared_bytes, false);
    }
    // Kept, since new pages would take longer than most kernels.
    static auto& registers = *new std::vector<Register>;
    warps_.resize((threads_ + kLanes - 1) / kLanes);
    registers.resize(std::max(registers.size(), warps_.size() * kernel.registers));
    for (unsigned i = 0; i < warps_.size(); ++i) {
      warps_[i] = {&registers[i * kernel.registers], i * kLanes};
      initialize(warps_[i], block);
    }
  }

  void run(Extent grid) {
    Clock& clock = device_.clock;
    device_.touched.clear();
    clock.launch = clock.now + 1;
    for (Word block = 0; block < volume(grid); ++block) {
      clock.block = clock.now + 1;
      for (auto& variable : contents_) std::fill(variable.begin(), variable.end(), 0xff);
      std::fill(dynamic_.begin(), dynamic_.end(), 0xff);
      for (Warp& warp : warps_) {
        for (unsigned axis = 0; axis < 3; ++axis) {
          warp.registers[kBlock + axis].fill(coordinate(block, grid, axis));
          warp.registers[kBlocks + axis].fill(grid[axis]);
        }
        warp.awaited = field(0, threads_ - warp.first_thread);
        warp.paths = {{0, warp.awaited}};
      }
      do {
        ++clock.now;
        for (Warp& warp : warps_) run(warp);
      } while (pass_barrier());
    }
  }

 private:
  struct Warp {
    Register* registers;
    unsigned first_thread;
    unsigned awaited;                    // the lanes for which others wait
    std::map<unsigned, unsigned> paths;  // the lanes that stand before each instruction
  };

  void initialize(Warp& warp, Extent block) const {
    for (int i = 0; device_.is_strict && i < kernel_.registers; ++i)
      warp.registers[i].fill(kGarbage);
    for (const auto& [at, value] : kernel_.constants) warp.registers[at].fill(value);
    each_lane(kAll, [&](unsigned lane) {
      warp.registers[kLane][lane] = lane;
      for (unsigned axis = 0; axis < 3; ++axis) {
        warp.registers[kThread + axis][lane] = coordinate(warp.first_thread + lane, block, axis);
        warp.registers[kThreads + axis][lane] = block[axis];
      }
    });
  }

  // The lanes for which a warp operation waits.
  static unsigned members(const Warp& warp, const Instruction& one, unsigned lane) {
    return warp.registers[one.operands[one.kind == Kind::shuffle ? 5 : 2]][lane] & warp.awaited;
  }

  // Those of some lanes that need not wait for others.
  static unsigned ready(const Warp& warp, const Instruction& one, unsigned lanes) {
    if (one.kind == Kind::barrier) return 0;
    if (one.kind != Kind::shuffle && one.kind != Kind::vote) return lanes;
    unsigned found = 0;
    each_lane(lanes, [&](unsigned lane) {
      found |= unsigned{(members(warp, one, lane) & ~lanes) == 0} << lane;
    });
    return found;
  }

  void run(Warp& warp) {
    for (auto path = warp.paths.begin(); path != warp.paths.end();) {
      const unsigned at = path->first, lanes = ready(warp, kernel_.code[at], path->second);
      if (lanes == 0) {
        ++path;
        continue;
      }
      if ((path->second &= ~lanes) == 0) warp.paths.erase(path);
      follow(warp, at, lanes);
      path = warp.paths.begin();
    }
  }

  // Run some lanes until they wait, diverge, or may meet others.
  void follow(Warp& warp, unsigned at, unsigned lanes) {
    const auto ahead = warp.paths.upper_bound(at);
    const unsigned end = ahead == warp.paths.end() ? kernel_.code.size() : ahead->first;
    do {
      const Instruction& one = kernel_.code[at++];
      const unsigned active =
          one.guard < 0 ? lanes : lanes & (votes(warp, one.guard, lanes) ^ -one.negated);
      if (active == 0) continue;
      if (one.kind == Kind::branch && active == lanes) {
        at = one.target;
      } else if (one.kind == Kind::branch || one.kind == Kind::exit) {
        if (one.kind == Kind::branch) warp.paths[one.target] |= active;
        if (one.kind == Kind::exit && !device_.is_strict) warp.awaited &= ~active;
        lanes &= ~active;
        break;
      } else {
        execute(warp, one, active);
      }
    } while (at < end && ready(warp, kernel_.code[at], lanes) == lanes);
    if (lanes != 0) warp.paths[at] |= lanes;
  }

  static unsigned votes(const Warp& warp, int predicate, unsigned lanes) {
    unsigned found = 0;
    each_lane(lanes,
              [&](unsigned i) { found |= unsigned{warp.registers[predicate][i] != 0} << i; });
    return found;
  }

  // Return false if all threads have ended.
  bool pass_barrier() {
    const auto first = std::find_if(warps_.begin(), warps_.end(),
                                    [](const Warp& warp) { return !warp.paths.empty(); });
    if (first == warps_.end()) return false;
    const unsigned at = first->paths.begin()->first;
    const Instruction& one = kernel_.code[at];
    unsigned arrived = 0, ayes = 0;
    for (Warp& warp : warps_) {
      if (warp.awaited == 0) continue;
      if (one.kind != Kind::barrier || warp.paths[at] != warp.awaited) {
        throw Error("some threads do not reach a barrier or a warp operation");
      }
      warp.paths = {{at + 1, warp.awaited}};
      arrived += __builtin_popcount(warp.awaited);
      ayes += __builtin_popcount(votes(warp, one.operands[2], warp.awaited));
    }
    if (one.has(".red")) {
      const Word result = one.has(".popc") ? ayes : one.has(".and") ? ayes == arrived : ayes > 0;
      for (Warp& warp : warps_) warp.registers[one.operands[0]].fill(result);
    }
    return true;
  }

  void execute(Warp& warp, const Instruction& one, unsigned lanes) {
    if (one.kind == Kind::compute) return (*one.operation)(warp.registers, one.operands, lanes);
    if (one.kind == Kind::shuffle) return shuffle(warp, one, lanes);
    if (one.kind == Kind::vote) return vote(warp, one, lanes);
    if (one.kind == Kind::trap) throw Error("a trap, or a call of an external function");
    if (one.bytes == 1) return access<std::uint8_t>(warp, one, lanes);
    if (one.bytes == 2) return access<std::uint16_t>(warp, one, lanes);
    one.bytes == 4 ? access<unsigned>(warp, one, lanes) : access<Word>(warp, one, lanes);
  }

  static void vote(Warp& warp, const Instruction& one, unsigned lanes) {
    const unsigned ballot = votes(warp, one.operands[1], lanes);
    const bool any = one.has(".any"), all = one.has(".all");
    each_lane(lanes, [&](unsigned lane) {
      const unsigned mask = members(warp, one, lane), ayes = ballot & mask;
      warp.registers[one.operands[0]][lane] = any ? ayes != 0 : all ? ayes == mask : ayes;
    });
  }

  void shuffle(Warp& warp, const Instruction& one, unsigned lanes) const {
    const auto operand = [&](int i) -> Register& { return warp.registers[one.operands[i]]; };
    const Register values = operand(2);
    const bool up = one.has(".up"), down = one.has(".down"), butterfly = one.has(".bfly");
    each_lane(lanes, [&](int lane) {
      const int by = operand(3)[lane] & 31, segment = operand(4)[lane] >> 8 & 31;
      const int bound = (lane & segment) | (operand(4)[lane] & 31 & ~segment);
      const int asked = up          ? lane - by
                        : down      ? lane + by
                        : butterfly ? lane ^ by
                                    : (lane & segment) | (by & ~segment);
      const bool inside = up ? asked >= bound : asked <= bound;
      const int source = inside ? asked : lane;
      const unsigned mask = members(warp, one, lane);
      const bool is_defined = mask >> source & mask >> lane & 1;
      if (!is_defined && device_.is_strict) throw Error("a lane is not in its shuffle's mask");
      operand(0)[lane] = is_defined ? values[source] : kGarbage, operand(1)[lane] = inside;
    });
  }

  template <class T>
  void access(Warp& warp, const Instruction& one, unsigned lanes) {
    const auto operand = [&](int i) -> Register& { return warp.registers[one.operands[i]]; };
    const Access kind = one.kind == Kind::store    ? Access::write
                        : one.kind == Kind::atomic ? Access::atomic
                        : one.read_only            ? Access::read_only
                                                   : Access::read;
    char* cells[kLanes];
    locate(warp, one, lanes, kind, cells);
    for (unsigned item = 0; item < one.items; ++item) {
      Register& value = operand(2 + item);
      const auto cell = [&](unsigned lane) -> T& {
        return reinterpret_cast<T*>(cells[lane])[item];
      };
      if (kind == Access::write) {
        each_lane(lanes, [&](unsigned lane) { cell(lane) = value[lane]; });
      } else if (kind != Access::atomic && !one.is_signed) {
        each_lane(lanes, [&](unsigned lane) { value[lane] = cell(lane); });
      } else {
        each_lane(lanes, [&](unsigned lane) {
          const T old = cell(lane);
          if (kind == Access::atomic)
            cell(lane) = updated(one, old, operand(3)[lane], operand(4)[lane]);
          value[lane] = one.is_signed ? word_of(std::make_signed_t<T>(old)) : old;
        });
      }
    }
  }

  // Check the addresses of an access, and translate them. The lanes mostly share a region, so the
  // bounds of the lowest and the highest address are enough.
  void locate(const Warp& warp, const Instruction& one, unsigned lanes, Access kind, char** cells) {
    const unsigned bytes = one.bytes * one.items;
    Register at;
    const Span span = addresses(warp, one, lanes, at);
    const bool is_global = span.lowest >> 32 != kVariableTag >> 32;
    Region& region =
        is_global ? allocation_at(span.lowest, bytes) : variable_at(span.lowest, bytes);
    if (!region.has(span.highest, bytes)) {
      return each_lane(lanes, [&](unsigned lane) { locate(warp, one, 1u << lane, kind, cells); });
    }
    if (span.any_bits & (bytes - 1)) throw Error("a misaligned access");

    const Clock clock = device_.clock;
    const unsigned first = warp.first_thread;
    const auto owner =
        is_global ? Variable::kModule : kernel_.variables[&region - variables_.data()].owner;
    if (device_.checks_races && (is_global || owner == Variable::kBlock)) {
      each_lane(lanes,
                [&](unsigned i) { region.check_races(at[i], bytes, kind, first + i, clock); });
    }
    if (is_global) device_.accessed += bytes * __builtin_popcount(lanes);
    if (is_global && device_.is_strict) {
      each_lane(lanes, [&](unsigned i) { device_.traffic += region.traffic(at[i], kind, clock); });
    }
    char* const lowest = region.pointer(span.lowest);
    const Word stride = owner == Variable::kThread ? region.size : 0;
    each_lane(lanes, [&](unsigned i) {
      cells[i] = lowest + (at[i] - span.lowest) + (first + i) * stride;
    });
  }

  struct Span {
    Word lowest;
    Word highest;
    Word any_bits;
  };

  // Write the address of each lane to `at`.
  static Span addresses(const Warp& warp, const Instruction& one, unsigned lanes, Register& at) {
    const Register& base = warp.registers[one.operands[0]];
    const Word offset = warp.registers[one.operands[1]][0];
    const Word tag = one.in_variable ? kVariableTag : 0;
    const Word kept = field(0, one.in_variable ? 32 : 64);
    Word lowest = ~Word{0};
    Word highest = 0;
    Word any_bits = 0;
    each_lane(lanes, [&](unsigned lane) {
      const Word address = ((base[lane] + offset) & kept) | tag;
      at[lane] = address;
      lowest = address < lowest ? address : lowest;
      highest = address > highest ? address : highest;
      any_bits |= address;
    });
    return {lowest, highest, any_bits};
  }

  Region& variable_at(Word at, unsigned bytes) {
    const unsigned index = (static_cast<unsigned>(at) >> kVariableShift) - 1;
    if (index >= variables_.size() || !variables_[index].has(at, bytes)) {
      throw Error("an access out of bounds");
    }
    return variables_[index];
  }

  Region& allocation_at(Word at, unsigned bytes) {
    if (recent_ == nullptr || !recent_->has(at, bytes)) {
      recent_ = &device_.global.find(at, bytes);
      device_.touched.insert(recent_->address);
    }
    return *recent_;
  }

  static Word updated(const Instruction& atomic, Word old, Word given, Word second) {
    Register all[3];
    constexpr int kOperands[] = {0, 0, 1, 2, 2};
    all[0][0] = given, all[1][0] = old, all[2][0] = second;
    (*atomic.operation)(all, kOperands, 1);
    return all[0][0];
  }

  Device& device_;
  const Kernel& kernel_;
  const unsigned threads_;
  std::vector<Warp> warps_;
  std::vector<Region> variables_;
  std::vector<std::vector<std::uint8_t>> contents_;
  std::vector<std::uint8_t> dynamic_;  // the shared memory whose size the launch gives
  Region* recent_ = nullptr;
};

}  // namespace ptx
