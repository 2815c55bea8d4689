// The contract is in queue.hpp.
#include "queue.hpp"

#include <sched.h>

#include "collectives/transport/gpu_context.hpp"
#include "collectives/transport/transfer.hpp"

namespace paropt {
namespace {

using namespace std::chrono_literals;

// While callers run their jobs themselves, a start wakes nobody, and the thread looks in once per
// tick. It sleeps until the next start after some ticks without any job. It also does so for a few
// starts after it has found work, because that program computes before it waits.
constexpr auto kTick = 2ms;
constexpr int kIdleTicks = 10;
constexpr int kEagerStarts = 3;
constexpr auto kGrace = 20us;  // for a caller on its way from the start to the wait
// So many polls with such short gaps are a loop that does nothing else.
constexpr int kLoopPolls = 4;
constexpr auto kLoopGap = 50us;

struct {
  std::mutex mutex;
  std::vector<int> cores;
} progress;

void move_to_progress_cores() {
  const std::lock_guard lock(progress.mutex);
  cpu_set_t cores;
  CPU_ZERO(&cores);
  for (const int core : progress.cores) CPU_SET(core, &cores);
  if (!progress.cores.empty()) sched_setaffinity(0, sizeof cores, &cores);
}

}  // namespace

void set_progress_cores(std::vector<int> cores) {
  const std::lock_guard lock(progress.mutex);
  progress.cores = std::move(cores);
}

bool Job::poll(MPI_Comm probed) {
  if (!has_ended()) queue_->poll(*this, probed);
  return has_ended();
}

void Job::wait(Waiting& waiting) {
  if (!has_ended()) queue_->wait(*this, waiting);
}

bool Job::has_released_buffers() const { return has_ended() && !(error() && transfers_left); }

Queue::Queue(Waiting& of_lane, const WaitPolicy& of_thread)
    : of_lane_(of_lane), of_thread_(of_thread) {
  of_thread_.look_at_once = &callers_;
  pause_ = [this] {
    const FloatMode of_job = float_mode();
    fiber_->pause();
    set_float_mode(of_job);
    if (cancelled_) throw TimedOut();
  };
}

Queue::~Queue() {
  stop(false);
  if (getpid() == process_) return;
  // In a forked child, their destructors would wait for a thread that only the parent has.
  new (&thread_) std::thread, new (&changed_) std::condition_variable;
}

void Queue::start(std::shared_ptr<Job> job) {
  job->queue_ = this;
  if (void* const context = InGpuContext::current()) gpu_context_ = context;
  claim_for_polls(false);
  std::unique_lock lock(mutex_);
  if (!fiber_) fiber_.emplace([this] { run_on_fiber(); });
  if (!thread_.joinable() && !stopping_) thread_ = std::thread([this] { run_on_thread(); });
  jobs_.push_back(std::move(job));
  if (!std::exchange(thread_sleeps_, false)) return;
  eager_starts_ = std::max(0, eager_starts_ - 1);
  lock.unlock();
  changed_.notify_one();
}

void Queue::wake_thread() { changed_.notify_one(); }

void Queue::wait(const Job& job, const WaitPolicy& manner) {
  struct Attending {
    Queue& queue;
    explicit Attending(Queue& queue) : queue(queue) { ++queue.callers_; }
    ~Attending() { --queue.callers_; }
  } const attending(*this);
  while (!job.has_ended()) {
    std::unique_lock lock(running_, std::try_to_lock);
    const auto pause = std::chrono::duration<double>(kLookSeconds);
    // ThreadSanitizer knows timed locks by this clock only.
    if (lock || lock.try_lock_until(std::chrono::system_clock::now() + pause)) {
      if (job.has_ended() || run_next(manner)) continue;
      lock.unlock();
    }
    if (manner.look) (*manner.look)();
  }
}

void Queue::poll(Job& job, MPI_Comm probed) {
  const bool is_close = Clock::now() - job.last_poll_.load() < kLoopGap;
  job.close_polls_ = is_close ? std::min(job.close_polls_ + 1, kLoopPolls) : 0;
  const bool in_loop = job.close_polls_ == kLoopPolls;
  if (in_loop) claim_for_polls(true);
  std::unique_lock lock(running_, std::try_to_lock);
  const bool runs_here = lock.owns_lock();
  if (runs_here) {
    WaitPolicy manner = of_thread_;
    manner.probed = probed, manner.only_polls = true;
    while (!job.has_ended() && run_next(manner)) {
    }
    lock.unlock();
  } else if (probed != MPI_COMM_NULL && of_thread_.probed == MPI_COMM_NULL) {
    make_progress([&] {  // the thread may not, and another rank may first need a pending message
      int found;
      const InGpuContext context;
      MPI_Iprobe(0, of_thread_.unused_tag, probed, &found, MPI_STATUS_IGNORE);
      return job.has_ended();
    });
  }
  if (job.has_ended()) return;
  if (!is_close) wake_thread();
  if (in_loop || !runs_here) sched_yield();  // the thread, or another rank, may need this core
  job.last_poll_ = Clock::now();
}

void Queue::claim_for_polls(bool claimed) {
  if (polled_ != claimed && polled_.exchange(claimed) != claimed) callers_ += claimed ? 1 : -1;
}

// Run the first job, if there is one, until it ends or pauses; false if it has paused.
bool Queue::run_next(const WaitPolicy& manner) {
  if (const std::lock_guard lock(mutex_); !jobs_.empty()) current_ = jobs_.front().get();
  if (current_ == nullptr) return true;
  Job& job = *current_;
  const WaitPolicy usual = std::exchange<WaitPolicy>(of_lane_, manner);
  of_lane_.look = &pause_;
  const Counts &now = counts(), before = now;
  const FloatMode own_mode = float_mode();
  fiber_->resume();
  set_float_mode(own_mode);
  job.sent += now.sent - before.sent, job.received += now.received - before.received;
  static_cast<WaitPolicy&>(of_lane_) = usual;
  if (current_ != nullptr) return false;
  const std::lock_guard lock(mutex_);
  job.end(std::exchange(error_, nullptr));
  jobs_.pop_front(), ++ended_;
  return true;
}

void Queue::run_on_fiber() {
  for (;; fiber_->pause()) {
    set_float_mode(current_->float_mode_);
    try {
      current_->run();
    } catch (const std::exception&) {
      error_ = std::current_exception();
    }
    current_ = nullptr;
  }
}

void Queue::run_on_thread() {
  move_to_progress_cores();
  const auto goes_on = [this] {
    const std::lock_guard lock(mutex_);
    return is_unattended() && !stopping_;
  };
  while (await_unattended_job()) {
    for (const std::lock_guard lock(running_); goes_on();) {
      InGpuContext::adopt(gpu_context_);
      run_next(of_thread_);
    }
  }
}

// False if the thread is to end.
bool Queue::await_unattended_job() {
  std::unique_lock lock(mutex_);
  for (int idle_ticks = 0; !stopping_;) {
    const std::uint64_t ended = ended_;
    if (is_unattended()) {
      changed_.wait_for(lock, kGrace);
      if (is_unattended() && ended == ended_) return eager_starts_ = kEagerStarts, true;
    }
    if (stopping_) break;
    claim_for_polls(false);
    if (jobs_.empty() && (eager_starts_ > 0 || idle_ticks >= kIdleTicks)) {
      thread_sleeps_ = true;
      changed_.wait(lock, [this] { return !thread_sleeps_ || stopping_; });
      idle_ticks = 0;
    } else {
      changed_.wait_for(lock, kTick);
      idle_ticks = ended == ended_ ? idle_ticks + 1 : 0;
    }
  }
  return false;
}

void Queue::stop(bool cancel) {
  if (getpid() != process_) return;
  if (cancel) cancelled_ = true;
  std::unique_lock lock(mutex_);
  stopping_ = true;
  std::thread thread = std::move(thread_);
  const std::shared_ptr<Job> last = jobs_.empty() ? nullptr : jobs_.back();
  lock.unlock();
  wake_thread();
  if (thread.joinable()) thread.join();
  if (last) wait(*last, of_thread_);
  lock.lock();
  cancelled_ = stopping_ = thread_sleeps_ = false;  // an exit handler may start another job
}

}  // namespace paropt
