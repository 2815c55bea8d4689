"""The sparse all-reduce: the sum over all ranks of vectors that are mostly zero.

On P nodes, with f = (P-1)/P and a message of m bytes, the busiest rank sends (P-1)m bytes by
``allgather``, 2fm by ``reselect``, and 2fm to (P+1)fm by ``split``, as the indices coincide or not.
Sparse messages, and ``alltoall`` beyond 32 ranks, add a few short exchanges to agree on lengths.
But on up to 16 nodes, sparse messages below 120 KB / P take one round, and so do short broadcasts
on up to four nodes.
"""
