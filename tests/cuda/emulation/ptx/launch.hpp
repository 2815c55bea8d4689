// Interprets a kernel in PTX: block after block, and each warp up to its next barrier.
//
// Lanes that have diverged run apart, and join where they reach the same instruction. As on a GPU
// from sm_70 on, only barriers order their accesses to memory.
#pragma once

#include "parser.hpp"

namespace ptx {

class Launch {
 public:
  Launch(Device& device, const Kernel& kernel, unsigned threads, void** arguments)
      : device_(device), kernel_(kernel), warps_(threads / kLanes) {
    for (const Variable& one : kernel.parameters)
      parameters_.add(one.address, *arguments++, one.size);
    for (const auto& [name, one] : kernel.shared) {
      shared_.add(one.address, contents_.emplace_back(one.size).data(), one.size);
    }
    unsigned thread = 0;
    for (Warp& warp : warps_) {
      warp.registers.reserve(kernel.registers.size());
      for (const Word value : kernel.registers) warp.registers.emplace_back().fill(value);
      for (Word& number : warp.registers[Kernel::kThread]) number = thread++;
    }
  }

  void run(unsigned blocks) {
    Clock& clock = device_.clock;
    device_.touched.clear();
    clock.launch = clock.now + 1;
    for (unsigned block = 0; block < blocks; ++block) {
      clock.block = clock.now + 1;
      for (auto& variable : contents_) std::fill(variable.begin(), variable.end(), 0xff);
      for (Warp& warp : warps_) {
        warp.registers[Kernel::kBlock].fill(block), warp.registers[Kernel::kBlocks].fill(blocks);
        warp.paths = {{0, kAll}};
      }
      do {
        ++clock.now;
        for (Warp& warp : warps_) run(warp);
      } while (pass_barrier());
    }
  }

 private:
  struct Warp {
    std::vector<Register> registers;
    std::map<unsigned, unsigned> paths;  // the lanes that stand before each instruction
  };

  // The lanes for which a warp operation waits.
  static unsigned members(const Warp& warp, const Instruction& one, unsigned lane) {
    return warp.registers[one.operands[one.kind == Kind::shuffle ? 5 : 2]][lane];
  }

  // Those of some lanes that need not wait for others.
  static unsigned ready(const Warp& warp, const Instruction& one, unsigned lanes) {
    if (one.kind == Kind::barrier) return 0;
    if (one.kind != Kind::shuffle && one.kind != Kind::ballot) return lanes;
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
    const auto paths = warps_[0].paths;
    const unsigned at = paths.empty() ? 0 : paths.begin()->first;
    const Instruction& one = kernel_.code[at];
    bool any = false;
    for (const Warp& warp : warps_) {
      if (warp.paths != paths || (!paths.empty() && paths.at(at) != kAll)) {
        throw Error("some threads do not reach a barrier or a warp operation");
      }
      any |= votes(warp, one.operands[2], kAll) != 0;
    }
    for (Warp& warp : warps_) {
      if (one.has(".red")) warp.registers[one.operands[0]].fill(any);
      warp.paths = {{at + 1, kAll}};
    }
    return !paths.empty();
  }

  void execute(Warp& warp, const Instruction& one, unsigned lanes) {
    if (one.kind == Kind::compute)
      return (*one.operation)(warp.registers.data(), one.operands, lanes);
    if (one.kind == Kind::shuffle) return shuffle(warp, one, lanes);
    if (one.kind == Kind::trap) throw Error("a trap");
    if (one.kind == Kind::ballot) {
      const unsigned ballot = votes(warp, one.operands[1], lanes);
      return each_lane(lanes, [&](unsigned lane) {
        warp.registers[one.operands[0]][lane] = ballot & members(warp, one, lane);
      });
    }
    if (one.bytes == 1) return access<std::uint8_t>(warp, one, lanes);
    if (one.bytes == 2) return access<std::uint16_t>(warp, one, lanes);
    one.bytes == 4 ? access<unsigned>(warp, one, lanes) : access<Word>(warp, one, lanes);
  }

  static void shuffle(Warp& warp, const Instruction& one, unsigned lanes) {
    const auto operand = [&](int i) -> Register& { return warp.registers[one.operands[i]]; };
    const Register values = operand(2);
    const bool up = one.has(".up");
    each_lane(lanes, [&](int lane) {
      const int by = operand(3)[lane] & 31, segment = operand(4)[lane] >> 8 & 31;
      const int bound = (lane & segment) | (operand(4)[lane] & 31 & ~segment);
      const bool inside = up ? lane - by >= bound : (lane ^ by) <= bound;
      const int source = !inside ? lane : up ? lane - by : lane ^ by;
      const unsigned mask = members(warp, one, lane);
      if ((mask >> source & mask >> lane & 1) == 0)
        throw Error("a lane is not in its shuffle's mask");
      operand(0)[lane] = values[source], operand(1)[lane] = inside;
    });
  }

  template <class T>
  void access(Warp& warp, const Instruction& one, unsigned lanes) {
    const auto operand = [&](int i) -> Register& { return warp.registers[one.operands[i]]; };
    const bool stores = one.kind == Kind::store, global = !one.shared && !one.parameter;
    const Access kind = stores                     ? Access::write
                        : one.kind == Kind::atomic ? Access::atomic
                        : one.read_only            ? Access::read_only
                                                   : Access::read;
    Space& space = global ? device_.global : one.shared ? shared_ : parameters_;
    Register &base = operand(!stores), &value = operand(stores ? 2 : 0);
    const Word offset = operand(1 + !stores)[0], width = global ? ~Word{0} : 0xffffffff;
    const bool checks = device_.checks_races && !one.parameter;
    Region* region = nullptr;
    each_lane(lanes, [&](unsigned lane) {
      const Word at = (base[lane] + offset) & width;
      if (region == nullptr || !region->has(at, sizeof(T))) {
        region = &space.find(at, sizeof(T));
        if (global) device_.touched.insert(region->address);
      }
      if (at % sizeof(T) != 0) throw Error("a misaligned access");
      if (checks)
        region->check_races(at, sizeof(T), kind, warp.registers[Kernel::kThread][lane],
                            device_.clock);
      if (global) device_.traffic += region->traffic(at, kind, device_.clock);
      T& cell = *reinterpret_cast<T*>(region->pointer(at));
      const T old = cell;
      if (kind == Access::atomic) cell = updated(one, old, operand(3)[lane]);
      stores ? cell = value[lane] : value[lane] = old;
    });
  }

  static Word updated(const Instruction& atomic, Word old, Word given) {
    Register both[2];
    constexpr int kOperands[] = {0, 0, 1, 1, 1};
    both[0][0] = given, both[1][0] = old;
    (*atomic.operation)(both, kOperands, 1);
    return both[0][0];
  }

  Device& device_;
  const Kernel& kernel_;
  std::vector<Warp> warps_;
  Space parameters_, shared_;
  std::vector<std::vector<std::uint8_t>> contents_;
};

}  // namespace ptx
