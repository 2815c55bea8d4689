// pagmo's algorithms on a function of the same signature as ours, for bench_compiled.py.
#include <cstdint>
#include <pagmo/algorithm.hpp>
#include <pagmo/algorithms/cmaes.hpp>
#include <pagmo/algorithms/de.hpp>
#include <pagmo/algorithms/pso.hpp>
#include <pagmo/algorithms/sade.hpp>
#include <pagmo/algorithms/sga.hpp>
#include <pagmo/population.hpp>
#include <pagmo/problem.hpp>
#include <string>
#include <utility>

using Function = double (*)(const double*, std::int64_t);

namespace {

struct Problem {
  Function function = nullptr;
  double low = 0, high = 1;
  std::size_t d = 1;

  pagmo::vector_double fitness(const pagmo::vector_double& x) const {
    return {function(x.data(), static_cast<std::int64_t>(x.size()))};
  }
  std::pair<pagmo::vector_double, pagmo::vector_double> get_bounds() const {
    return {pagmo::vector_double(d, low), pagmo::vector_double(d, high)};
  }
  template <class Archive>
  void serialize(Archive&, unsigned) {}
};

pagmo::algorithm named(const std::string& name, unsigned generations, unsigned seed) {
  if (name == "pso") {
    return pagmo::algorithm{pagmo::pso(generations, 0.7298, 2.05, 2.05, 0.5, 5, 2, 4, false, seed)};
  }
  if (name == "de") return pagmo::algorithm{pagmo::de(generations, 0.8, 0.9, 2, 0, 0, seed)};
  if (name == "sade") return pagmo::algorithm{pagmo::sade(generations, 2, 1, 0, 0, false, seed)};
  if (name == "cmaes") {
    return pagmo::algorithm{
        pagmo::cmaes(generations, -1, -1, -1, -1, 0.5, 0, 0, false, true, seed)};
  }
  const double mutation = 1.0 / 30;
  return pagmo::algorithm{pagmo::sga(generations, 0.9, 10, mutation, 20, 2, "sbx", "polynomial",
                                     "tournament", seed)};
}

}  // namespace

// Return the best value after so many generations, of which the initial population is the first.
extern "C" double search(const char* name, Function function, double low, double high,
                         std::size_t d, std::size_t population, unsigned generations,
                         unsigned seed) {
  const pagmo::population start{pagmo::problem{Problem{function, low, high, d}}, population, seed};
  return named(name, generations - 1, seed).evolve(start).champion_f()[0];
}
