// Collectives along trees of messages; see Thakur, Rabenseifner and Gropp (2005).
//
// All are collective over a team, in which `root` is an index, and throw as Transfer::wait does.
#pragma once

#include "collectives/transport/channel.hpp"
#include "team.hpp"

namespace paropt {

// A short buffer takes a binomial tree, or goes directly to a few ranks. Longer ones are passed on
// in segments: along a binary tree, or along a chain, in which each link carries them only once.
void tree_broadcast(Channel& channel, const Team& team, int root, char* data, std::size_t bytes);

// `all` has a part of `bytes` for each rank, and is used on the root only. Many short parts travel
// together along a binomial tree, and others directly.
void tree_gather(Channel& channel, const Team& team, int root, const char* own, char* all,
                 std::size_t bytes);
void tree_scatter(Channel& channel, const Team& team, int root, const char* all, char* own,
                  std::size_t bytes);

// Bruck's all-to-all of equal parts. In round k, the parts whose distance to their receiver has
// bit k set travel 2^k places together.
void bruck_alltoall(Channel& channel, const Team& team, const char* in, const Ranges& parts,
                    char* out);

// In round k, each rank tells the one 2^k places after it that it has arrived.
void dissemination_barrier(Channel& channel, const Team& team);

}  // namespace paropt
