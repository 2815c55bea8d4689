// How the kernels use OpenMP: a loop runs on the calling thread, or on a team of all threads.
//
// GNU OpenMP ends the surplus threads whenever a team is smaller than the last one, and starts new
// ones for the next. So there is only one parallel region, in threads.cpp, and its size is that of
// PyTorch's regions, which share the threads. parallel.hpp and ranges.hpp have the loops.
#pragma once

#include <cstddef>
#include <vector>

namespace paropt {

int openmp_max_threads();              // 1 in a forked process, and without OpenMP
void set_openmp_threads(int threads);  // for kernels called from this thread
int thread_number();

// The entries of a simple loop that are worth a second thread: by default 2^20, since waking it
// takes as long as a few hundred thousand entries in the cache. The setter is meant for tests.
std::size_t entries_per_thread();
void set_entries_per_thread(std::size_t entries);

// All threads if two would have a `grain` of work each, else 1. Inside a parallel loop it is 1.
std::size_t threads_for(std::size_t work, std::size_t grain = entries_per_thread());

// The same for a loop that may be nested in a dynamic one, whose idle threads can then help.
std::size_t threads_for_nested(std::size_t work);

enum class Schedule {
  fixed,    // task i runs on thread i, whose caches may still hold its data from the last call
  dynamic,  // tasks start in ascending order, on whichever thread is free
};

// A reference to a function of a task's number. Unlike std::function it never allocates.
struct TaskRef {
  const void* closure;
  void (*call)(const void* closure, std::size_t i);
};

// Run the tasks 0 to count - 1 on all threads, which round and flush as the caller does. Throws
// what the lowest task has thrown; later ones may then not have run.
void run_on_team(std::size_t count, Schedule schedule, TaskRef task);

// For tests: between these calls, each parallel loop notes how many threads it has tasks for.
void start_loop_trace();
std::vector<std::size_t> stop_loop_trace();

}  // namespace paropt
