"""The rule by which another number of ranks takes over the residuals of a checkpoint."""


def inherited_ranks(saved: int, rank: int, size: int) -> tuple[range, float]:
    """Return which of the `saved` ranks a rank of `size` inherits, and the factor of their sum.

    An exchange divides by the number of ranks, so the factor keeps their share of the mean.
    """
    return range(rank, saved, size), size / saved
