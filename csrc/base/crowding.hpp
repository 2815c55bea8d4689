// Threads that compete with the team for its cores, and what Linux tells about them.
#pragma once

#include <dirent.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string>
#include <vector>

namespace paropt {

// From now on, the main thread runs short loops alone while other threads of the process, such as
// those of BLAS, leave its team too few of so many cores. 0 ends that.
void watch_cores(std::size_t cores);
std::size_t crowded_loops();  // how many loops it has run alone for that reason

// The threads for the collectives, or 1 if they have lately been crowded. Messages that are cut for
// a team would be too long for the cache of a single thread.
std::size_t threads_to_lend();

// The first fields after the name in a file "stat", which begin with a blank and the state.
inline std::string stat_fields(const std::string& path) {
  char line[256] = {};
  if (std::FILE* file = std::fopen(path.c_str(), "re")) {
    line[std::fread(line, 1, sizeof line - 1, file)] = 0;
    std::fclose(file);
  }
  const char* const name_end = std::strrchr(line, ')');
  return name_end == nullptr ? "" : name_end + 1;
}

inline long own_thread_id() { return syscall(SYS_gettid); }

inline std::vector<long> thread_ids() {
  std::vector<long> ids;
  if (DIR* const folder = opendir("/proc/self/task")) {
    while (const dirent* const entry = readdir(folder)) {
      if (const long id = std::atol(entry->d_name)) ids.push_back(id);
    }
    closedir(folder);
  }
  return ids;
}

// Whether a thread has a core, or waits for one.
inline bool is_running(long id) {
  return stat_fields("/proc/self/task/" + std::to_string(id) + "/stat").rfind(" R", 0) == 0;
}

}  // namespace paropt
