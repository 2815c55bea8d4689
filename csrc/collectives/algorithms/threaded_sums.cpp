// The contract is in threaded_sums.hpp.
#include "threaded_sums.hpp"

#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>

#include "collectives/transport/counts.hpp"
#include "kernel_threads.hpp"

namespace paropt {
namespace {

// Two threads share no cache line of an aligned vector, and split no element.
constexpr std::size_t kUnit = 256;

std::atomic<const ThreadTeam*> lent_team{nullptr};

// Call task(i) on thread i.
template <class Task>
void on_threads(std::size_t threads, const Task& task) {
  if (threads == 1) return task(0);
  const auto call = [](const void* closure, std::size_t i) {
    (*static_cast<const Task*>(closure))(i);
  };
  lent_team.load()->run(threads, Schedule::fixed, {&task, call});
}

}  // namespace

void lend_threads(const ThreadTeam* team) { lent_team = team; }

void run_on_lent_team(std::size_t count, Schedule schedule, TaskRef task) {
  lent_team.load()->run(count, schedule, task);
}

std::size_t available_threads() {
  const ThreadTeam* const team = lent_team;
  const std::size_t threads = team ? team->size() : 1;
  return threads > 1 && syscall(SYS_gettid) == getpid() ? threads : 1;
}

std::vector<std::uint64_t> touched_by_thread() {
  std::vector<std::uint64_t> touched(available_threads());
  on_threads(touched.size(), [&](std::size_t i) { touched[i] = counts().touched; });
  return touched;
}

void ThreadedWork::add_fold(Fold fold, std::vector<const void*> in, std::vector<void*> out,
                            std::size_t bytes) {
  add(bytes, [fold, in = std::move(in), out = std::move(out)](Range part) {
    std::vector<const void*> from = in;
    std::vector<void*> to = out;
    for (const void*& one : from) one = static_cast<const char*>(one) + part.begin;
    for (void*& one : to) one = static_cast<char*>(one) + part.begin;
    fold(from.data(), from.size(), to.data(), to.size(), part.bytes);
  });
}

void ThreadedWork::run_tasks() const {
  std::size_t total = 0;
  for (const Task& task : tasks_) total += task.bytes;
  // A fiber may have gone on in another thread while the tasks were collected.
  const std::size_t threads = std::min(threads_, available_threads());
  on_threads(threads, [&](std::size_t thread) {
    std::size_t before = 0;  // bytes of the earlier tasks
    for (const Task& task : tasks_) {
      const auto start_of = [&](std::size_t any_thread) {
        const std::size_t at = std::max(total * any_thread / threads, before) - before;
        return at >= task.bytes ? task.bytes : at / kUnit * kUnit;
      };
      const std::size_t begin = start_of(thread), end = start_of(thread + 1);
      if (begin < end) task.body({begin, end - begin});
      before += task.bytes;
    }
  });
}

}  // namespace paropt
