// How the stand-in for NCCL moves bytes between processes: as files in a communicator's folder.
//
// Its work runs as late as any other. But a GPU goes on while its host is busy, so a thread runs
// the work for which another process waits.
#pragma once

#include <algorithm>
#include <fstream>
#include <memory>
#include <utility>

#include "memory.hpp"

namespace emulated::nccl {

enum Result { kSuccess = 0, kInvalidArgument = 4, kInvalidUsage = 5 };

struct Communicator {
  std::string folder;
  int size, rank, device;
  std::vector<int> node;                  // the ranks on this one's node
  std::map<std::string, Word> transfers;  // so far, by each end of a connection
  Result error = kSuccess;
  bool is_freed = false;

  std::string path(const std::string& name, Word number) const {
    return folder + "/" + name + "-" + std::to_string(number);
  }
};

inline bool exists(const std::string& path) { return access(path.c_str(), F_OK) == 0; }

inline void publish(const std::string& path, const std::string& bytes = "") {
  std::ofstream(path + ".new", std::ios::binary) << bytes;
  std::rename((path + ".new").c_str(), path.c_str());
}

inline std::string read(const std::string& path) {
  std::ostringstream bytes;
  bytes << std::ifstream(path, std::ios::binary).rdbuf();
  return bytes.str();
}

// Where NCCL would hang, the stand-in fails after a while.
inline Time::time_point deadline() {
  return Time::now() + std::chrono::seconds(setting("EMULATED_NCCL_TIMEOUT", 60));
}

template <class Condition>
void block_until(Condition is_met, const char* rule) {
  for (const auto end = deadline(); !is_met(); let_others_run())
    require(Time::now() < end, kInvalidUsage, rule);
}

// One side of a message. A send ends only when the message has been received.
struct Transfer {
  Communicator* comm;
  bool is_send;
  std::string path, call;  // both sides must describe their call alike
  char* data;
  Word size;

  std::string request() const { return path + ".wanted"; }
  bool is_awaited() const { return exists(is_send ? request() : path); }
  void start() const {
    is_send ? publish(path, (call + '\n').append(data, size)) : publish(request());
  }

  void fail(const std::string& why) const {
    report("NCCL, rank " + std::to_string(comm->rank) + ": " + call + " " + why);
    comm->error = kInvalidUsage, sticky_error = cudaErrorLaunchFailure;
  }

  bool try_to_end() const {
    if (comm->is_freed) return true;
    if (is_send) return !exists(path);
    if (!exists(path)) return false;
    const std::string message = read(path), other = message.substr(0, message.find('\n'));
    other == call ? void(message.copy(data, size, call.size() + 1)) : fail("meets " + other);
    std::remove(request().c_str()), std::remove(path.c_str());
    return true;
  }
};

// The calls of a group: one operation on its streams, whose transfers progress together.
struct Group {
  std::list<Transfer> transfers;
  std::vector<std::function<void()>> reductions;
  std::set<Stream*> streams;
  std::vector<std::pair<std::string, std::string>> connections;  // new ones: our end and the peer's
  const Communicator* comm = nullptr;
  std::vector<std::shared_ptr<Group>> rivals;  // earlier ones that NCCL does not wait for
  Mark mark;
  Time::time_point end;  // set when it starts

  bool run() {
    if (end == Time::time_point{}) {
      end = deadline();
      for (const auto& rival : std::exchange(rivals, {})) {
        if (!is_reached(rival->mark) && !rival->comm->is_freed && !comm->is_freed)
          transfers.front().fail("may deadlock: it is not in order with another communicator");
      }
      for (const Transfer& one : transfers) {
        if (!one.comm->is_freed) one.start();
      }
    }
    transfers.remove_if([](const Transfer& one) { return one.try_to_end(); });
    if (!transfers.empty() && Time::now() < end) return false;
    if (!transfers.empty())
      transfers.front().fail("hangs: its peer does not run the matching call");
    for (const auto& reduce : reductions) reduce();
    return true;
  }
};

inline auto& queued_groups = *new std::list<std::shared_ptr<Group>>;

inline void serve_peers() {
  for (;; usleep(2000)) {
    const std::lock_guard lock(big_lock);
    queued_groups.remove_if([](const auto& group) { return is_reached(group->mark); });
    for (const auto& group : std::list(queued_groups)) {
      const auto is_awaited = [](const Transfer& one) { return one.is_awaited(); };
      if (std::any_of(group->transfers.begin(), group->transfers.end(), is_awaited))
        advance(group->mark);
    }
  }
}

// "Every NCCL call may have to block, waiting for other threads/ranks to arrive": here the first
// one on each connection does. The groups of a communicator follow one another. Those of several
// need "a consistent total global order otherwise deadlocks could ensue", which is up to the
// program's streams unless NCCL_LAUNCH_ORDER_IMPLICIT is set.
inline void launch(std::shared_ptr<Group> group) {
  if (group->streams.empty()) return;
  for (const auto& ends : group->connections) publish(ends.first);
  for (const auto& ends : group->connections) {
    block_until([&] { return exists(ends.second); }, "hangs: the peer makes no matching call");
  }
  Work work = {[group] { return group->run(); }};
  for (const auto& earlier : queued_groups) {
    if (earlier->comm == group->comm || setting("NCCL_LAUNCH_ORDER_IMPLICIT")) {
      work.after.push_back(earlier->mark);
    } else if (earlier->comm->device == group->comm->device) {
      group->rivals.push_back(earlier);
    }
  }
  for (Stream* stream : group->streams) work.after.push_back(enqueue(*stream));
  group->mark = enqueue(**group->streams.begin(), work);
  for (Stream* stream : group->streams) enqueue(*stream, {{}, {group->mark}});
  queued_groups.push_back(group);
  ++counts.nccl_groups, trace("NCCL group");
}

}  // namespace emulated::nccl
