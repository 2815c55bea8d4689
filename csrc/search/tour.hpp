// Closed tours of n cities with symmetric distances: Lin-Kernighan local search with neighbour
// lists, restarted by small double bridges, and the construction of tours by ants.
//
// distances is n x n, symmetric; near is n x k: the nearest other cities of each city, in order of
// distance; a tour lists the cities. Results do not depend on the number of threads.
#pragma once

#include <cstddef>
#include <cstdint>

namespace paropt {

// Improve m tours independently: to a local optimum, then by `kicks` kicks. A kick swaps two
// neighbouring sections and searches around them; it is undone if the tour became longer.
void improve_tours(const double* distances, std::size_t n, const std::uint32_t* near, std::size_t k,
                   std::size_t kicks, std::uint64_t key, std::size_t m, std::uint32_t* tours);

// Build m tours by ants. An ant moves to a near city with a probability proportional to attraction
// (n x n), or to the most attractive city when all near ones have been visited.
void ant_tours(const double* attraction, std::size_t n, const std::uint32_t* near, std::size_t k,
               std::uint64_t key, std::size_t m, std::uint32_t* tours);

}  // namespace paropt
