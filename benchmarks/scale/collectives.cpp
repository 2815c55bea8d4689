// The collectives on a simulated cluster; bench_scale.py builds and starts this program.
//
//   collectives JOB    prints the simulated seconds of each case in the file JOB; see read_job()
//
// Dense all-reduce and gossip are the package's own Lane, on the hosts of simulated_host.cpp. The
// sparse schemes send messages as long as those of paropt_hpc/exchange/sparse_sum/schemes.py; their
// selection, coding and summing take no simulated time.
#include <mpi.h>

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <fstream>
#include <map>
#include <simgrid/s4u/Actor.hpp>
#include <simgrid/s4u/Barrier.hpp>
#include <simgrid/s4u/Engine.hpp>
#include <string>
#include <vector>

#include "collectives/lane/lane.hpp"
#include "simulated_host.hpp"

namespace {

using paropt::Algorithm;

constexpr int kTag = 1;
const std::map<std::string, Algorithm> kAlgorithms = {
    {"ring", Algorithm::ring},
    {"recursive_doubling", Algorithm::recursive_doubling},
    {"halving_doubling", Algorithm::halving_doubling},
    {"shared", Algorithm::shared},
    {"hierarchical", Algorithm::hierarchical}};

struct Case {
  std::string scheme;
  std::size_t n;
  std::vector<paropt::SizeRange> plan;
};

struct Job {
  simulated::Costs costs;
  int per_host;
  std::size_t segment_bytes;
  double density, entry_bytes;
  std::vector<Case> cases;
};

Job read_job(const char* path) {
  std::ifstream file(path);
  Job job;
  file >> job.costs.memory_rate >> job.costs.signal >> job.costs.flag >> job.costs.send;
  file >> job.per_host >> job.segment_bytes >> job.density >> job.entry_bytes;
  std::size_t rows;
  for (Case next; file >> next.scheme >> next.n >> rows; job.cases.push_back(next)) {
    next.plan.resize(rows);
    for (paropt::SizeRange& range : next.plan) {
      std::string algorithm, between;
      file >> range.limit >> algorithm >> between >> range.stripes;
      range.algorithm = kAlgorithms.at(algorithm), range.between = kAlgorithms.at(between);
    }
  }
  return job;
}

int rank_of(MPI_Comm comm) {
  int rank = 0;
  MPI_Comm_rank(comm, &rank);
  return rank;
}

int size_of(MPI_Comm comm) {
  int size = 0;
  MPI_Comm_size(comm, &size);
  return size;
}

// The step of a one-peer exponential graph: rank r sends to r + hop.
paropt::Neighborhood one_peer(MPI_Comm comm, int hop) {
  const int rank = rank_of(comm), size = size_of(comm);
  return {{(rank + hop) % size}, {(rank - hop + size) % size}, {0.5}, 0.5};
}

// Every rank sends `bytes` to every other rank, as the scheme `split` sends its ranges.
void exchange_parts(MPI_Comm comm, char* data, int bytes) {
  const int rank = rank_of(comm), size = size_of(comm);
  std::vector<MPI_Request> requests;
  for (int shift = 1; shift < size; ++shift) {
    MPI_Request request;
    MPI_Irecv(data, bytes, MPI_BYTE, (rank - shift + size) % size, kTag, comm, &request);
    requests.push_back(request);
    MPI_Isend(data, bytes, MPI_BYTE, (rank + shift) % size, kTag, comm, &request);
    requests.push_back(request);
  }
  // One after the other, as the package does: with MPI_Waitall, SimGrid takes P times as long.
  for (MPI_Request& request : requests) MPI_Wait(&request, MPI_STATUS_IGNORE);
}

void sparse_sum(MPI_Comm comm, const Job& job, const Case& one) {
  const double size = size_of(comm), k = job.density * one.n;
  // Entries of the sum if ranks choose their indices at random: the longest result to expect.
  const double all = one.n * (1 - std::pow(1 - job.density, size));
  const auto bytes = [&](double count) { return static_cast<int>(40 + count * job.entry_bytes); };
  double gathered = k;
  if (one.scheme != "sparse-allgather") {
    exchange_parts(comm, simulated::buffer(), bytes(k / size));
    // The latency includes the receiver's time for one message, but here all arrive at once.
    simgrid::s4u::this_actor::sleep_for((size - 2) * job.costs.send);
    gathered = (one.scheme == "sparse-split" ? all : k) / size;
  }
  const int each = bytes(gathered);
  char* const data = simulated::buffer();
  MPI_Allgather(data, each, MPI_BYTE, data + each, each, MPI_BYTE, comm);
}

void run(paropt::Lane& lane, const Job& job, const Case& one) {
  constexpr auto kFloat = paropt::Dtype::float32;
  const MPI_Comm comm = lane.channel().comm;
  char* const data = simulated::buffer();
  if (!one.plan.empty()) {
    const std::size_t bytes = one.n * sizeof(float);
    lane.plan = one.plan;
    lane.allreduce(lane.choose(bytes, kFloat), data, data, bytes, kFloat, paropt::Op::sum);
  } else if (one.scheme == "gossip-one-peer") {
    paropt::Neighborhood neighborhood = one_peer(comm, lane.size() / 2);
    neighborhood.segment_bytes = job.segment_bytes;
    lane.mix(data, data, one.n, kFloat, neighborhood);
  } else {
    sparse_sum(comm, job, one);
  }
  simulated::catch_up();
}

paropt::Lane make_lane(MPI_Comm comm, const Job& job) {
  std::vector<std::vector<int>> nodes((size_of(comm) - 1) / job.per_host + 1);
  for (int rank = 0; rank < size_of(comm); ++rank) nodes[rank / job.per_host].push_back(rank);
  const int host = rank_of(comm) / job.per_host;
  MPI_Comm node = MPI_COMM_SELF;
  if (job.per_host > 1) MPI_Comm_split(comm, host, 0, &node);
  auto group = std::make_shared<paropt::SharedGroup>(node, nodes[host]);
  const paropt::MessageLimits limits{job.segment_bytes, paropt::kMaxMessage, paropt::kMaxMessage};
  return {
      comm, std::move(nodes), std::move(group), limits, {kTag + 1, kTag + 2, kTag + 3, kTag + 4}};
}

}  // namespace

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  // All ranks share static variables. This barrier takes no time, unlike that of MPI.
  static const Job job = read_job(argv[1]);
  static const auto barrier = simgrid::s4u::Barrier::create(size_of(MPI_COMM_WORLD));
  simulated::start(job.costs, job.per_host);
  paropt::Lane lane = make_lane(MPI_COMM_WORLD, job);
  barrier->wait();
  for (const Case& one : job.cases) {
    const double started = simgrid::s4u::Engine::get_clock();
    run(lane, job, one);
    barrier->wait();
    if (lane.rank() != 0) continue;
    std::printf("%.6g\n", simgrid::s4u::Engine::get_clock() - started);
    std::fflush(stdout);
  }
  MPI_Finalize();
  return 0;
}
