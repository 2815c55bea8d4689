"""Which samples a rank trains on in each step.

All ranks draw the same permutation per epoch, and split each global batch into shards. A dense run
therefore equals a single process up to the order of additions. In an incomplete last batch,
gradients are weighted by their number of samples, and a rank without samples still takes part.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import rng


class Shard(NamedTuple):
    """One rank's part of one global batch."""

    indices: NDArray[np.int64]  # sample numbers, shape (local,); may be empty in the last batch
    batch: int  # samples in the global batch, over all ranks


class ShardedSampler:
    """Cut every epoch into global batches, and every batch into one shard per rank.

    All ranks draw the same permutation of the epoch, so that the shards are disjoint,
    every sample counts once per epoch, and a global batch holds the same samples for any
    number of ranks. The last batch of an epoch may be smaller: then some shards have one
    sample less, or none, and all ranks still take the same number of steps.

    Parameters
    ----------
    n : int
        Samples in the data set; at least `size`.
    batch : int
        Samples in a global batch; a multiple of `size`, unless `uneven`.
    rank, size : int
        As in MPI.
    seed : int
        Of the permutations.
    uneven : bool
        Let the shards of every batch differ by one sample. The caller must then weight their
        gradients, as `Strategy.step` does with `samples`.
    """

    @whole_numbers
    def __init__(
        self, n: int, batch: int, rank: int, size: int, seed: int, *, uneven: bool = False
    ) -> None:
        if n < size:
            raise ConfigError(
                f"{n} samples are fewer than {size} ranks; start at most {n} ranks or add data"
            )
        if batch < 1 or (batch % size and not uneven):
            lower = batch // size * size
            values = f"{lower} or {lower + size}" if lower > 0 else f"{size}"
            raise ConfigError(
                f"the global batch {batch} is not a multiple of {size} ranks; use {values}"
            )
        self.n = n
        self.batch = batch
        self.steps_per_epoch = -(-n // batch)
        self._rank = rank
        self._size = size
        self._seed = seed
        self._drawn = -1  # epoch of the permutation that `part` caches
        self._order = np.empty(0, np.int64)

    @whole_numbers
    def epoch(self, number: int, first: int = 0) -> Iterator[Shard]:
        """Yield this rank's shards of epoch `number` from batch `first` on; local.

        Both count from 0. The batches of an epoch do not depend on the number of ranks, so
        that a run may resume in the middle of an epoch with another number.
        """
        order, size = self._permutation(number), self.batch
        whole = order[: self.n // size * size].reshape(-1, size)
        for own in whole[first:, shard_slice(size, self._rank, self._size)]:
            yield Shard(own, size)
        tail = order[whole.size :]
        if tail.size and first <= len(whole):
            yield Shard(tail[shard_slice(tail.size, self._rank, self._size)], tail.size)

    @whole_numbers
    def tasks(self, first: int, last: int) -> range:
        """Return the tasks of batches `first` to `last - 1`: one for each shard with samples."""
        tail = self.n - (self.steps_per_epoch - 1) * self.batch
        missing = max(0, self._size - tail) if last == self.steps_per_epoch else 0
        return range(first * self._size, max(first, last) * self._size - missing)

    @whole_numbers
    def part(self, epoch: int, task: int) -> Shard:
        """Return the shard of a task: part ``task % size`` of batch ``task // size``."""
        batch, rank = divmod(task, self._size)
        if epoch != self._drawn:
            self._drawn, self._order = epoch, self._permutation(epoch)
        samples = self._order[batch * self.batch : (batch + 1) * self.batch]
        return Shard(samples[shard_slice(samples.size, rank, self._size)], samples.size)

    def _permutation(self, epoch: int) -> NDArray[np.int64]:
        return rng.philox(self._seed, "sampler", epoch).permutation(self.n)


def shard_slice(count: int, rank: int, size: int) -> slice:
    """Return one of `size` parts that differ by one sample at most, the longer ones first."""
    least, longer = divmod(count, size)
    begin = rank * least + min(rank, longer)
    return slice(begin, begin + least + (rank < longer))
