// Collectives in a logarithmic number of steps, between the ranks of a hypercube. R. Thakur,
// R. Rabenseifner and W. Gropp, "Optimization of collective communication operations in MPICH",
// Int. J. High Perform. Comput. Appl. 19(1), 2005.
//
// With P = 2^d ranks, every rank has one partner in each of d steps.
//   recursive doubling  Partners swap and fold the whole vector: d latencies, d n bytes.
//   recursive halving   Each folds one half and gives the other away, until it has its own chunk.
//                       With the all-gather that retraces these steps, this is Rabenseifner's
//                       all-reduce: 2 d latencies, and the bytes of the ring.
// For other P, 2^d is the largest power of two below P, and the first 2(P - 2^d) ranks form pairs:
// the even rank first sends its vector to the odd one, and at the end receives the result.
//
// The vector of the lower rank is folded first, and the farthest partner comes first. So both
// methods give the same bits, on all ranks and however the vector is cut into chunks.
#pragma once

#include "collectives/transport/channel.hpp"
#include "fold.hpp"
#include "team.hpp"

namespace paropt {

// All are collective over a team of at least two ranks, and throw as Transfer::wait does. Elements
// have at least 32 bits. The chunks, one for each rank, follow each other without gaps. An output
// is the same memory as its input, or does not overlap it.

void recursive_doubling(Channel& channel, const Team& team, Range whole, const Fold& fold,
                        const char* in, char* out);

void halving_doubling(Channel& channel, const Team& team, Range whole, const Fold& fold,
                      const char* in, char* out);

// `result` gets this rank's chunk. More than two ranks need `sums`, which is as long as `in`.
void halving_reduce_scatter(Channel& channel, const Team& team, const Ranges& chunks,
                            const Fold& fold, const char* in, char* sums, char* result);

void doubling_allgather(Channel& channel, const Team& team, const Ranges& chunks, char* data);

}  // namespace paropt
