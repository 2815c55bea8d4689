// The shape of the combining tree by which a large node learns that all its ranks have arrived.
// The protocol is in shared_group.cpp.
#pragma once

#include <algorithm>
#include <vector>

namespace paropt {

// Consecutive local ranks.
struct Subtree {
  int first;
  int size;
  // The rank whose control block has its state. Above a leaf that is the first rank of the second
  // child, so that no rank hosts two branches.
  int host;

  bool contains(int rank) const { return first <= rank && rank < first + size; }
};

// A subtree of several ranks.
struct Branch {
  int host;
  std::vector<Subtree> children;
};

// The branches above a rank, from its parent to the root; none on a small node, where reading all
// records is faster.
inline std::vector<Branch> branches_above(int rank, int ranks) {
  constexpr int kMaxFlat = 8, kRadix = 4;
  const auto subtree = [](int first, int size) {
    return Subtree{first, size, size == 1 ? first : first + std::max(1, size / kRadix)};
  };
  std::vector<Branch> path;
  for (Subtree own = subtree(0, ranks); ranks > kMaxFlat && own.size > 1;) {
    const Subtree parent = own;
    Branch branch{parent.host, {}};
    for (int i = 0, count = std::min(kRadix, parent.size); i < count; ++i) {
      const int begin = parent.size * i / count, end = parent.size * (i + 1) / count;
      branch.children.push_back(subtree(parent.first + begin, end - begin));
      if (branch.children.back().contains(rank)) own = branch.children.back();
    }
    path.insert(path.begin(), branch);
  }
  return path;
}

}  // namespace paropt
