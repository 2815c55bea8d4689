// Longer waits in the later stages of a step by nodes.
//
// Only the node of a missing rank knows who that is, so the node's sum must time out before the
// other nodes blame their peers.
#pragma once

#include "waiting.hpp"

namespace paropt {

// Lengthens the timeout while it lives, as NodeSum.outlasting does after so many stages.
class GracePeriod {
 public:
  GracePeriod(Waiting& waiting, int stages) : waiting_(waiting), usual_(waiting.timeout) {
    if (usual_ > 0) waiting_.timeout += 1.5 * stages;
  }
  GracePeriod(const GracePeriod&) = delete;
  ~GracePeriod() { waiting_.timeout = usual_; }

 private:
  Waiting& waiting_;
  double usual_;
};

}  // namespace paropt
