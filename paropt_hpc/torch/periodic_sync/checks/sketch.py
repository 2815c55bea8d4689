"""A few numbers in the headers show whether the ranks stay together.

The distance between ranks comes from a count sketch [1]_ of a sample of their parameters: sums with
random signs, whose squared differences add up to the squared distance, on average.

References
----------
.. [1] M. Charikar, K. Chen and M. Farach-Colton, "Finding frequent items in data streams", ICALP
   2002.
"""

import collections
import logging
import math
import statistics
import struct
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.torch.periodic_sync.checks.master_weights import PROVEN, MasterWeights
from paropt_hpc.torch.periodic_sync.checks.watchdog import ErrorHints
from paropt_hpc.torch.periodic_sync.device import transfers

_log = logging.getLogger(__name__)

_SUMS, _SHIFTS = 6, 97  # each collective shifts the signs, so that the errors average out
_SKETCH = struct.Struct(f"<{_SUMS + 1}fI")  # sums, share undone, digest of the common parameters
SKETCH_BYTES = _SKETCH.size
_COMMON_ENTRIES = 256
_MEMORY = 16  # sketches over which measurements are averaged
# One costs a third of a small model's exchange, so after the first collectives most carry zeros.
_FIRST, _EVERY = 48, 7
_MAX_UNDONE = 0.8  # an optimizer that writes its own copy over the weights undoes all
_MIN_DISTANCE = 0.05  # a run that begins near its minimum has come no way, but stays close
_MAX_APART = 0.25  # of the way that a rank has come; healthy runs fell to between 0.04 and 0.2


class Sketch:
    """Makes the sketches of one rank, and reads those of all its peers.

    `lag` is the number of its own steps that a rank's parameters are ahead of the others.
    """

    def __init__(
        self,
        sample: Tensor,
        lag: float,
        masters: MasterWeights,
        remedies: ErrorHints,
        *,
        speaks: bool,
    ) -> None:
        self.distance = 0.0  # between two peers in the last steps, over the norm of the parameters
        self.common_differs = False  # whether the common parameters did in the last collective
        self._first = self._sample = sample.float()
        bits = np.random.Generator(np.random.Philox(0)).integers(2, size=len(sample) + _SHIFTS)
        (self._signs,) = transfers.moved([torch.from_numpy(2 * bits - 1).float()], sample.device)
        self._lag, self._remedies, self._speaks = lag, remedies, speaks
        self._masters = masters
        self._arrival: Tensor | None = None  # its change of the sample
        self._left = self._sample  # the sample after the last step's exchange
        self._last_step = torch.zeros_like(self._sample)
        self._undone: Tensor | None = None
        self._own = (0.0, 0.0)  # squares of the norm, and of the way since the start
        self._squares: collections.deque[tuple[float, ...]] = collections.deque(maxlen=_MEMORY)
        self._shares: collections.deque[float] = collections.deque(maxlen=_MEMORY)
        self._steps = 0
        self._said: set[str] = set()

    def is_due(self, number: int) -> bool:
        """Return whether the collective with this number carries a sketch while ranks train."""
        return number < _FIRST or number % _EVERY == 0

    def begin_step(self, sample: Tensor) -> None:
        """Note the parameters as the optimizers have left them, and what they have undone."""
        self._steps += 1
        if self._fits(sample):
            self._sample = sample.float()
        step = self._sample - self._left
        self._masters.after_step()
        if (change := self._arrival) is not None:
            self._undone = self._masters.share_undone(change, step, self._last_step)
        self._last_step, self._arrival = step, None

    def end_step(self, sample: Tensor, *, measures: bool) -> None:
        """Note the parameters after the exchange; `measures` what the next step undoes of it."""
        self._left = sample.float() if self._fits(sample) else self._sample
        if measures:
            self._arrival = self._left - self._sample

    def _fits(self, sample: Tensor) -> bool:
        return sample.shape == self._first.shape and sample.device == self._first.device

    def make(self, common: Tensor, number: int) -> bytes:
        """Return the sketch for the collective with this number."""
        way = self._sample - self._first
        signed = way * self._signs[number % _SHIFTS :][: len(way)]
        sums = pad(signed, (0, -len(way) % _SUMS)).view(-1, _SUMS).sum(0)
        undone = sums.new_full((), math.nan) if self._undone is None else self._undone
        scalars = torch.stack([undone, self._sample.dot(self._sample), way.dot(way)])
        some = common[:: len(common) // _COMMON_ENTRIES | 1]
        found = transfers.to_host([sums, scalars, transfers.bytes_of(some).view(torch.int32).sum()])
        share, norm, travelled = found[1].tolist()
        self._own, self._undone = (norm, travelled), None
        return _SKETCH.pack(*found[0].tolist(), share, int(found[2]) % 2**32)

    def read(self, sketches: Sequence[bytes], *, all_train: bool, same_restarts: bool) -> None:
        """Take the sketches of all peers, warn once of each fault, and refuse master weights."""
        if not all(map(any, sketches)):  # zeros, or of a checkpoint
            return
        rows = np.array([_SKETCH.unpack(one) for one in sketches])
        self.common_differs = same_restarts and len(set(rows[:, -1])) > 1
        if self.common_differs:
            self._say(
                "the ranks have computed different common parameters from the same messages; "
                "the next pause takes those of rank 0. Load the same checkpoint on all ranks, and "
                "check their memory and versions"
            )
        if all_train and np.isfinite(rows[:, :_SUMS]).all():
            apart = 2 * rows[:, :_SUMS].var(0, ddof=1).sum()
            self._squares.append((apart, *self._own, self._steps))
            self._shares.extend(sorted(filter(math.isfinite, rows[:, _SUMS]))[-1:])
            self._judge(len(rows))

    def _judge(self, peers: int) -> None:
        apart, norm, travelled, steps = map(statistics.fmean, zip(*self._squares, strict=True))
        self.distance = math.sqrt(apart / norm) if norm else 0.0
        # If all steps are noise, the ranks differ by `lag` of them, and share their mean.
        by_noise = 2 * peers * self._lag / max(1, steps)
        few_bits = f"or use {self._remedies.few_bits}, which keeps the ranks equal"
        is_lasting = len(self._shares) == _MEMORY and statistics.median(self._shares) > _MAX_UNDONE
        if is_lasting or PROVEN in self._shares:
            error = ConfigError(
                "each step undoes what has arrived from the other ranks, so they train apart. An "
                "optimizer with its own copy of the weights, such as float32 master weights, does "
                f"that; let it add outside changes to its copy, {few_bits}"
            )
            raise on_every_rank(error)  # all peers have the same sketches
        if (
            self.distance > _MIN_DISTANCE
            and apart > max(by_noise, _MAX_APART**2) * travelled
            and by_noise < 1
            and len(self._squares) == _MEMORY
        ):
            self._say(
                "the ranks drift apart: their distance stays a large share of the way that they "
                "have come. Look for an optimizer or a loop that pulls each rank back to its own "
                f"weights, give all ranks data of one kind, lower the learning rate, {few_bits}"
            )

    def _say(self, text: str) -> None:
        if self._speaks and text not in self._said:
            self._said.add(text)
            _log.warning("PeriodicSync: %s", text)
