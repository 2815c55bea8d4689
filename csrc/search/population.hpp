// Populations of real vectors: random numbers, variation, evaluation, and whole generations.
//
// A population is n rows of d columns, contiguous. Random numbers depend only on a key, an
// individual and a column, so that results depend neither on the number of threads nor on the
// instruction set. generation_key() gives the key of a generation. Buffers do not overlap.
#pragma once

#include <cstddef>
#include <cstdint>

namespace paropt {

// Limit for indices that are drawn from 32-bit random words.
constexpr std::size_t kMaxMembers = std::size_t{1} << 31;

std::uint64_t generation_key(std::uint64_t key, std::uint64_t generation);

struct Box {
  const double *lower, *upper;  // of the d columns
  std::size_t d;
};

// Benchmark functions to minimise; paropt_hpc/kernels/reference/population.py has the formulas.
enum class Benchmark : int { sphere, rastrigin, rosenbrock, ackley };
constexpr int kBenchmarks = 4;

// A function of the caller; several threads may call it at the same time.
using Function = double (*)(const double* x, std::int64_t d);

struct Objective {
  Benchmark benchmark;
  Function function;  // replaces the benchmark unless it is null
};

// f[i] = objective(row i) for i < m. Return whether all are finite.
bool evaluate(const Objective& objective, const double* x, std::size_t m, std::size_t d, double* f);

// Independent standard normal numbers: each row of out (m x d) has a separate stream.
void normals(std::uint64_t key, std::size_t m, std::size_t d, double* out);

// Modified Gram-Schmidt within each group of d consecutive rows of z (m x d), and within the rest.
// Each row keeps its length, unless it depends on the rows before it.
void orthogonalize(double* z, std::size_t m, std::size_t d);

// Where other_f[i] <= f[i] (or <, if strict): f[i] = other_f[i], row i of x = row i of other.
void take_better(double* x, double* f, const double* other, const double* other_f, std::size_t n,
                 std::size_t d, bool strict);

// The median of those of m values that are finite; NaN if there are none.
double finite_median(const double* f, std::size_t m);

// The standard deviation of a column of x (m x d) in units of unit[column], averaged over the
// columns. Only every step-th row counts.
double mean_deviation(const double* x, std::size_t m, std::size_t d, std::size_t step,
                      const double* unit);

// The best row so far, which a run updates, and the value at which the run ends early.
struct Best {
  double *x, *f;  // a row of d numbers and its value
  double target;
};

enum class Mutation : int { rand_1, best_1, current_to_best_1 };

// Trial vectors of differential evolution. Columns outside the box are set half-way to the bound.
struct DifferentialEvolution {
  Box box;
  std::size_t n;  // at least 4
  Mutation mutation;
  const double* archive;  // archived x d rows, from which the last vector may also be drawn
  std::size_t archived;
  const std::uint32_t* guides;  // members from which the best is drawn; none for rand_1
  std::size_t guided;
  const double *weight, *rate;  // F and CR of each member
};
void de_trials(const DifferentialEvolution& de, std::uint64_t key, const double* x, double* trial);

// Self-adapting F and CR: a trial sometimes draws new ones, which its member keeps if the trial is
// better. J. Brest et al., "Self-adapting control parameters in differential evolution", 2006.
struct Control {
  double *own, *drawn;                // of the n members, and of their trials: all F, then all CR
  double weight_chance, rate_chance;  // probabilities of a new F and CR
};
void de_control(const Control& control, std::size_t n, std::uint64_t key);

// Run `generations` generations, numbered from `generation` on, and return how many were completed.
// It ends early at the target, or if a value is not finite: that generation is discarded.
std::size_t de_run(DifferentialEvolution de, const Control& control, const Objective& objective,
                   std::uint64_t key, std::uint64_t generation, std::size_t generations, double* x,
                   double* f, double* trial, double* trial_f, Best best);

enum class Bounds : int { reflect, absorb, periodic };

struct Swarm {
  Box box;
  std::size_t n;
  const std::uint32_t* neighbours;  // n x neighbouring members whose best a particle knows
  std::size_t neighbouring;         // 0: all
  const double* fastest;            // largest speed of the d columns
  double inertia, own, social;
  Bounds bounds;
};
// Update x and v from the best positions of the particles. guide is scratch memory of n entries.
void swarm_move(const Swarm& swarm, std::uint64_t key, const double* best_x, const double* best_f,
                double* x, double* v, std::uint32_t* guide);
std::size_t swarm_run(const Swarm& swarm, const Objective& objective, std::uint64_t key,
                      std::uint64_t generation, std::size_t generations, double* x, double* v,
                      double* best_x, double* best_f, double* f, std::uint32_t* guide, Best best);

enum class Crossover : int { simulated_binary, blend };
enum class Deviation : int { polynomial, gaussian };

struct Genetic {
  Box box;
  std::size_t n, children, elite;  // members, children per generation, members that always survive
  std::size_t tournament;          // rivals for each parent
  bool truncation;                 // the best of members and children survive, else all children
  Crossover crossover;
  double crossover_rate, crossover_index;  // of a pair; eta, or alpha of the blend
  Deviation deviation;
  double mutation_rate, mutation_index;  // of a column; eta, or sigma as a share of the range
};
// Parents by tournaments: parents[i] < n for i < children, f being the values of the members.
void ga_parents(const Genetic& ga, std::uint64_t key, const double* f, std::uint32_t* parents);
// Children 2i and 2i + 1 come from parents[2i] and parents[2i + 1].
void ga_children(const Genetic& ga, std::uint64_t key, const double* x,
                 const std::uint32_t* parents, double* child);
// Selection, in place: children replace the members that do not survive. places and values are
// scratch memory of n + children entries each.
void ga_survive(const Genetic& ga, double* x, double* f, const double* child, const double* child_f,
                std::uint32_t* places, double* values);
std::size_t ga_run(const Genetic& ga, const Objective& objective, std::uint64_t key,
                   std::uint64_t generation, std::size_t generations, double* x, double* f,
                   double* child, double* child_f, std::uint32_t* parents, std::uint32_t* places,
                   double* values, Best best);

}  // namespace paropt
