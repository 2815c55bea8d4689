// The queue of requests with real threads and real waits, for ThreadSanitizer.
//
//   queue SCENARIO
#include "collectives/requests/queue.hpp"

#include <sys/syscall.h>
#include <unistd.h>

#include <cstdio>
#include <map>
#include <random>
#include <vector>

#define CHECK(condition) \
  if (!(condition)) std::fprintf(stderr, "line %d: %s\n", __LINE__, #condition), std::_Exit(1)

namespace {

using namespace paropt;

// The compiler would keep the result of std::this_thread::get_id() while a fiber changes threads.
long thread_id() { return syscall(SYS_gettid); }

void sleep_until(const std::function<bool()>& ready) {
  while (!ready()) usleep(100);
}

// The state that jobs share is plain memory, which only the queue protects.
struct FakeLane {
  Waiting waiting;
  int begun = 0;
};

// Waits until it is released, as for another rank. Its atomics order nothing.
struct GatedJob final : Job {
  explicit GatedJob(FakeLane& lane) : lane(lane) {}

  void run() override {
    position = lane.begun++;
    counts().sent += 1;
    const auto is_released = [this] {
      thread.store(thread_id(), std::memory_order_relaxed);
      return released.load(std::memory_order_relaxed);
    };
    if (!wait_for(lane.waiting, is_released, 0)) throw TimedOut();
    counts().sent += 2;
  }
  std::string fault() const override { return ""; }
  void release() { released.store(true, std::memory_order_relaxed); }
  bool runs_here() const { return thread == thread_id(); }
  bool runs_elsewhere() const { return thread != 0 && !runs_here(); }
  bool succeeded_as(int expected) const {
    return has_ended() && !error() && position == expected && sent == 3;
  }

  FakeLane& lane;
  std::atomic<bool> released{false};
  std::atomic<long> thread{0};
  int position = -1;
};

struct Interrupt {};

// False if look() has interrupted the wait.
bool await(Job& job, const std::function<void()>& look = [] {}) {
  Waiting waiting;
  waiting.look = &look;
  try {
    job.wait(waiting);
  } catch (const Interrupt&) {
    return false;
  }
  return true;
}

struct Scenarios {
  FakeLane lane;
  Queue queue{lane.waiting, {kSpinsSharedCores, kAwakeInBackground}};

  std::shared_ptr<GatedJob> start(bool released = false) {
    const auto job = std::make_shared<GatedJob>(lane);
    if (released) job->release();
    queue.start(job);
    return job;
  }

  // The pauses find the thread ticking, falling asleep and asleep.
  void unattended() {
    for (int i = 0; i < 100; ++i) {
      const auto job = start(true);
      i % 5 ? void(await(*job)) : sleep_until([&] { return job->has_ended(); });
      CHECK(job->succeeded_as(i));
      if (i % 5 == 4) usleep(400 * i);
    }
  }

  void handover() {
    const auto job = start();
    for (int i = 0; i < 10; ++i) {
      sleep_until([&] { return job->runs_elsewhere(); });
      CHECK(!await(*job, [&] {
        if (job->runs_here()) throw Interrupt();
      }));
    }
    await(*job, [&] {
      if (job->runs_here()) job->release();
    });
    CHECK(job->succeeded_as(0));
  }

  // A loop of polls takes the job from the thread, which takes it back when they stop.
  void polls() {
    const auto job = start();
    for (int i = 0; i < 10; ++i) {
      sleep_until([&] { return job->runs_elsewhere(); });
      while (!job->runs_here()) CHECK(!job->poll(MPI_COMM_NULL));
    }
    job->release();
    sleep_until([&] { return job->has_ended(); });
    CHECK(job->succeeded_as(0));
  }

  void several_callers() {
    std::mutex starting;
    int started = 0;
    const auto call = [&](int seed) {
      std::mt19937 draw(seed);
      for (int i = 0; i < 100; ++i) {
        std::unique_lock lock(starting);
        const int position = started++;
        const auto job = start(draw() % 4 > 0);
        lock.unlock();
        if (draw() % 2) usleep(draw() % 3000);
        if (draw() % 2) await(*job, [] { throw Interrupt(); });
        job->release();
        draw() % 2 ? void(await(*job)) : sleep_until([&] { return job->poll(MPI_COMM_NULL); });
        CHECK(job->succeeded_as(position));
      }
    };
    std::thread first(call, 1), second(call, 2);
    call(3), first.join(), second.join();
  }

  void timeout() {
    lane.waiting.timeout = 0.05;
    const auto stuck = start(), next = start(true);
    await(*next);
    CHECK(stuck->error() && next->succeeded_as(1));
  }

  void stop() {
    const auto first = start(), second = start(true);
    sleep_until([&] { return first->runs_elsewhere(); });
    std::thread peer([&, stopper = thread_id()] {
      sleep_until([&] { return first->thread == stopper; });
      first->release();
    });
    queue.stop(false);
    CHECK(first->succeeded_as(0) && second->succeeded_as(1));
    peer.join();
  }

  void cancel() {
    const auto first = start(), second = start();
    std::atomic<bool> waits{false};
    std::thread caller([&] { await(*second, [&] { waits = true; }); });
    sleep_until([&] { return waits.load(); });
    queue.stop(true);
    CHECK(first->error() && second->error());
    caller.join();
  }

  // The control: this reads a result without having asked whether the job has ended.
  void race() {
    const auto job = start(true);
    sleep_until([&] { return job->runs_elsewhere(); });
    CHECK(job->position == 0);
  }
};

}  // namespace

int main(int, char** arguments) {
  const std::map<std::string, void (Scenarios::*)()> by_name = {
      {"unattended", &Scenarios::unattended},
      {"handover", &Scenarios::handover},
      {"polls", &Scenarios::polls},
      {"several_callers", &Scenarios::several_callers},
      {"timeout", &Scenarios::timeout},
      {"stop", &Scenarios::stop},
      {"cancel", &Scenarios::cancel},
      {"race", &Scenarios::race},
  };
  Scenarios scenarios;
  (scenarios.*by_name.at(arguments[1]))();
}
