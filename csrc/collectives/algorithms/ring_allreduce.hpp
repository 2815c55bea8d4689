// Ring all-reduce over MPI: P. Patarasuk and X. Yuan, "Bandwidth optimal all-reduce algorithms for
// clusters of workstations", J. Parallel Distrib. Comput. 69(2), 2009.
//
// Terms used here and in the code:
//   chunk    the part of the buffer that one rank owns.
//   segment  the content of one message: a chunk is sent as segments of equal length, the last one
//            shorter.
//   step     in one step every rank sends one chunk to its right neighbour (rank + 1) and receives
//            one from its left neighbour. Two phases of P-1 steps each make an all-reduce.
//
// Reduce-scatter: in step s rank r sends chunk r-1-s and folds what it receives into chunk r-2-s
// (all modulo P). So chunk c starts at rank c+1, passes every rank once and arrives complete at its
// owner c, which divides it by P for a mean. All-gather: in step s rank r sends chunk r-s and
// receives chunk r-1-s into its place. Each chunk is reduced along one path and copied from there,
// so all ranks end with the same bits.
//
// One rank sends 2n elements less its own chunk and its right neighbour's, about 2(P-1)/P n: the
// lower bound. A segment is passed on as soon as it is folded; there is no pause between steps.
//
// 16-bit floats: the ring would round partial sums at every hop, or have to send them as float32.
// Their reduce-scatter therefore sends directly to the owners: in step s rank r sends chunk r+s to
// its owner and receives its own chunk from rank r-s. The owner folds in float32, its own values
// first, and rounds once. The volume is the same, 16 bits for every element.
#pragma once

#include <functional>

#include "base/pieces.hpp"
#include "collectives/transport/channel.hpp"
#include "fold.hpp"
#include "team.hpp"

namespace paropt {

// Where a rank's sums of the chunks go.
struct Sums {
  char* vector;             // has a place for each; it may be the input
  char* result = nullptr;   // if set, the own chunk goes here instead
  char* passing = nullptr;  // if set, all other chunks go here instead

  char* of(const Stripe& stripe, int chunk) const {
    char* const instead = chunk == stripe.team.own ? result : passing;
    return instead ? instead : vector + stripe.ranges[chunk].begin;
  }
};

// Work on one chunk of all stripes, which is done while other chunks travel. It may use the
// channel's lent memory. The stripes must then not be empty, nor have 16-bit floats.
using ForChunk = std::function<void(int)>;

// Both run one ring for each stripe at the same time. A stripe has a chunk for each rank of its
// team, of at least two. They throw as Transfer::wait does; the output is then undefined.

// prepare(c) is called before chunk c of `in` is read.
void ring_reduce_scatter(Channel& channel, const Stripes& stripes, const Fold& fold, const char* in,
                         const Sums& sums, const ForChunk& prepare = {});

// Segments consist of whole items of `dtype`. deliver(c) is called once chunk c is there.
void ring_allgather(Channel& channel, const Stripes& stripes, Dtype dtype, char* data,
                    const ForChunk& deliver = {});

// Both phases on vectors that lie in several arrays, without 16-bit floats. The messages are the
// same, so other ranks may have one array. The plain vector `sums` keeps what is passed on; it is
// `out` if that is plain.
void ring_allreduce(Channel& channel, const Team& team, const Fold& fold, const Pieces& in,
                    const Pieces& sums, const Pieces& out);

}  // namespace paropt
