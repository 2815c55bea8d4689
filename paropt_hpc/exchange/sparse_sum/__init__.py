"""The sparse all-reduce: the sum over all ranks of vectors that are mostly zero."""
