// The OpenMP threads of the kernels, as the module _native lends them to _mpi.
//
// _mpi is not built with OpenMP. So it starts no threads of its own, whichever runtime its compiler
// has, and it obeys every limit that the kernels obey.
#pragma once

#include "threads.hpp"

namespace paropt {

struct ThreadTeam {
  std::size_t (*size)();  // for a loop of the calling thread
  decltype(&run_on_team) run;
};

constexpr char kThreadTeamName[] = "paropt_hpc._native.thread_team";  // of the capsule

}  // namespace paropt
