// The team of threads that threaded_sums.hpp borrows, for a loop that divides its work by itself.
#pragma once

#include "base/threads.hpp"

namespace paropt {

// As run_on_team. Only for a caller that has more than one of the available_threads().
void run_on_lent_team(std::size_t count, Schedule schedule, TaskRef task);

}  // namespace paropt
