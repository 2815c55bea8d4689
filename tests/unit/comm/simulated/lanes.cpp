// Run checked collectives on a simulated cluster, and print the work of its ranks as JSON.
//
//   lanes nodes=5,3,1 calls=barrier,gossip [SETTING=NUMBER ...]
#include <cmath>
#include <cstdio>
#include <sstream>

#include "calls.hpp"

namespace {

using namespace simulated;

std::map<std::string, std::string> settings = {
    {"nodes", ""},         // their sizes
    {"calls", ""},         // see calls.hpp
    {"repeats", "1"},      // of all calls, each time in another order
    {"bytes", "1024"},     // of a vector
    {"random", "1"},       // whether algorithms and lengths, up to `bytes`, are drawn
    {"round_robin", "0"},  // whether ranks are dealt to the nodes in turn
    {"shared_memory", "1"},  {"single_copy", "1"},  // whether the system permits it
    {"failing_copies", "0"},                        // see cluster.hpp for the rest
    {"seed", "0"},           {"eager_bytes", "0"}, {"shared_cores", "0"}, {"freeze_at", "-1"},
};

int number(const char* name) { return std::stoi(settings.at(name)); }

std::vector<std::string> list(const char* name) {
  std::vector<std::string> items;
  std::istringstream text(settings.at(name));
  for (std::string item; std::getline(text, item, ',');) items.push_back(item);
  return items;
}

std::vector<std::vector<int>> place_ranks() {
  const std::vector<std::string> sizes = list("nodes");
  std::multimap<int, int> slots;
  for (std::size_t node = 0; node < sizes.size(); ++node) {
    for (int local = 0; local < std::stoi(sizes[node]); ++local) {
      slots.emplace(number("round_robin") ? local : 0, node);
    }
  }
  std::vector<std::vector<int>> nodes(sizes.size());
  int rank = 0;
  for (const auto& [turn, node] : slots) nodes[node].push_back(rank++);
  return nodes;
}

SizeRange draw_plan(const Lane& lane, std::mt19937& draw) {
  constexpr Algorithm kFlat[] = {Algorithm::recursive_doubling, Algorithm::halving_doubling,
                                 Algorithm::ring};
  if (!number("random")) return {0, Algorithm::hierarchical, Algorithm::hierarchical, kFlat[0], 1};
  const Algorithm flat = kFlat[draw() % (lane.size() > 200 ? 2 : 3)];  // a long ring takes minutes
  const Algorithm algorithm = lane.group() && draw() % 4 ? Algorithm::hierarchical : flat;
  return {0, algorithm, algorithm, kFlat[draw() % 3], int(1 + draw() % lane.nodes().largest())};
}

std::size_t draw_length(std::mt19937& draw) {
  const std::size_t most = number("bytes") / kWord;
  if (!number("random")) return most;
  return draw() % 4 ? std::pow(most, draw() % 1000 / 1000.0) - 1 : draw() % most;
}

void run_calls(Lane& lane, char* shared) {
  LaneTransport frames(lane);
  Ragged ragged(lane, frames);
  std::mt19937 draw(number("seed")), draw_own(number("seed") + 1 + lane.rank());
  std::vector<std::string> names = list("calls");
  for (int repeat = 0; repeat < number("repeats"); ++repeat) {
    std::shuffle(names.begin(), names.end(), draw);
    for (const std::string& name : names) {
      lane.plan = {draw_plan(lane, draw)};
      Call call{lane,
                ragged,
                shared,
                std::uint32_t(draw()),
                draw_length(draw),
                int(draw() % lane.size()),
                lane.plan[0].algorithm,
                draw_own() % 2 == 0};
      process().doing = name + " " + std::to_string(repeat) + " of " + std::to_string(call.n);
      (call.*kCalls.at(name))();
    }
  }
}

void run_rank(const Cluster& cluster, int node) {
  process().failing_copies = number("single_copy") ? 0 : 100;
  const auto group = std::make_shared<SharedGroup>(kNodeComm, cluster.nodes[node]);
  const auto shared = group->allocate(number("bytes"));
  const MessageLimits limits{cluster.seed % 3 == 2 ? 8192u : 1u << 20,
                             cluster.seed % 2 ? 60000 : kMaxMessage, kMaxMessage};
  Lane lane(MPI_COMM_WORLD, cluster.nodes, number("shared_memory") ? group : nullptr, limits,
            {1, 2, 3, 4});
  process().failing_copies += number("failing_copies");
  start();
  try {
    run_calls(lane, shared.get());
  } catch (const std::exception& error) {
    fail(error.what());
  }
}

}  // namespace

int main(int count, char** arguments) {
  for (const std::string& word : std::vector<std::string>(arguments + 1, arguments + count)) {
    settings.at(word.substr(0, word.find('='))) = word.substr(word.find('=') + 1);
  }
  const Cluster cluster{place_ranks(), unsigned(number("seed")), number("eager_bytes"),
                        number("shared_cores") != 0, number("freeze_at")};
  std::atomic<long> flags{0}, copies{0}, touched{0};
  run(cluster, [&](int, int node) {
    run_rank(cluster, node);
    flags += std::max(0L, process().flags - flags);
    copies += process().copies, touched += counts().touched;
  });
  std::printf(R"({"most_flags": %ld, "copies": %ld, "touched": %ld, "transfers_left": %d})"
              "\n",
              flags.load(), copies.load(), touched.load(), transfers_left.load());
}
