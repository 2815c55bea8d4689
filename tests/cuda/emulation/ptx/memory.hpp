// The memory of the PTX interpreter. It checks each access, and counts the traffic.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <stdexcept>
#include <string>
#include <vector>

namespace ptx {

using Word = std::uint64_t;
using Error = std::runtime_error;

constexpr Word kVariableTag = Word{0x7fff} << 48;  // in the addresses of a kernel's variables

// An epoch ends at each barrier, and with each block. Blocks run one after the other.
struct Clock {
  unsigned launch = 0, block = 0, now = 0;  // the first epochs of both, and the current one
};

enum class Access { read, read_only, write, atomic };

// An allocation, or a variable of a kernel.
class Region {
 public:
  Region(Word address, void* data, Word size, bool global)
      : address(address), size(size), data_(static_cast<char*>(data)), global_(global) {}

  bool has(Word at, Word bytes) const { return bytes <= size && at - address <= size - bytes; }
  char* pointer(Word at) const { return data_ + (at - address); }

  // Two threads race if one writes a byte that the other touches, with no barrier between them.
  void check_races(Word at, unsigned bytes, Access access, int thread, Clock clock) {
    history_.resize(size);
    const Mark own = {clock.now, access == Access::atomic ? kAtomic : thread};
    const auto of_other_block = [&](Mark mark) {
      return global_ && mark.epoch >= clock.launch && mark.epoch < clock.block;
    };
    const auto races = [&](Mark mark) {
      if (mark.thread == kAtomic && own.thread == kAtomic) return false;
      return of_other_block(mark) || (mark.epoch == clock.now && mark.thread != own.thread);
    };
    for (Word i = at - address; i < at - address + bytes; ++i) {
      auto& [written, read] = history_[i];
      if (races(written) || (access >= Access::write && races(read))) {
        throw Error(global_ ? "a race in global memory" : "a race in shared memory");
      }
      if (access == Access::read_only && written.epoch >= clock.launch) {
        throw Error("the read-only cache may miss a write of this launch");
      }
      if (access >= Access::write) {
        written = own;
      } else if (!of_other_block(read)) {
        read = races(read) ? Mark{clock.now, kSeveral} : own;
      }
    }
  }

  // Return the traffic: a launch reads each sector once, and writes it once, as through a cache.
  unsigned traffic(Word at, Access access, Clock clock) {
    constexpr unsigned kSector = 32;
    if (launches_.empty()) launches_.resize(2 * (size / kSector + 1));
    unsigned& last = launches_[(at - address) / kSector * 2 + (access >= Access::write)];
    return last == clock.launch ? 0 : (last = clock.launch, kSector);
  }

  const Word address, size;

 private:
  static constexpr int kAtomic = -1, kSeveral = -2;
  struct Mark {
    unsigned epoch;
    int thread;
  };

  char* data_;
  bool global_;
  std::vector<std::pair<Mark, Mark>> history_;
  std::vector<unsigned> launches_;
};

struct Space {
  std::map<Word, Region> regions;

  void add(Word address, void* data, Word size, bool global = false) {
    regions.try_emplace(address, address, data, size, global);
  }

  Region& find(Word at, unsigned bytes) {
    auto found = regions.upper_bound(at);
    if (found == regions.begin() || !(--found)->second.has(at, bytes)) {
      throw Error("an access out of bounds");
    }
    return found->second;
  }
};

// What outlives a launch.
struct Device {
  Space global;
  Clock clock;
  bool checks_races = true;  // which takes 16 bytes for each byte
  // Whether all threads must reach each barrier and warp operation, as in our kernels. CUDA lets
  // some end before.
  bool is_strict = true;
  Word traffic = 0;        // counted if it is strict
  Word accessed = 0;       // the bytes of all loads and stores in global memory
  std::set<Word> touched;  // the allocations, by the last launch
};

}  // namespace ptx
