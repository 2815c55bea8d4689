"""Warnings of what gives a poor result in a user's loop without an error. Rank 0 logs them."""

import inspect
import logging
import math
import re
import traceback
from collections.abc import Iterable
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.comm import Communicator
from paropt_hpc.compress.whole import MIN_ENTRIES
from paropt_hpc.kernels.array_list import ListPart

_log = logging.getLogger(__name__)

NO_ZERO = (
    "2 bits have no code for zero, so the zeros in the gradient of an embedding or of sparse "
    "features get noise, which can ruin the model; pass bits=3 or bits=1"
)
_EXACT_SUMS = (
    "{} relies on exact gradients, and with compression may stop far from the minimum; give it an "
    "Averager without options"
)
_SAMPLED = 512  # entries of an array
_MIN_ENTRIES = 2048  # shorter arrays are looked at together


def check_widths(comm: Communicator, packing: Packing) -> bool:
    """Warn if a few entries of float64 widen a long vector, and return whether so."""
    specs = zip(packing.paths, packing.specs, strict=True)
    wide = {path: math.prod(shape) for path, (shape, dtype) in specs if dtype == "f8"}
    is_few = 4 * sum(wide.values()) < packing.size >= MIN_ENTRIES
    if warns := is_few and packing.dtype == "f8" and comm.rank == 0 and comm.size > 1:
        _log.warning(
            "paropt: arrays%s is float64, so all %d entries travel as float64, which doubles the "
            "traffic; convert it to float32, or give it an Averager of its own",
            max(wide, key=wide.__getitem__),
            packing.size,
        )
    return warns


class CompressionMonitor:
    """Looks at steps 1, 4, 16 and so on, for gradients that their compression does not suit."""

    def __init__(self, comm: Communicator, bits: float | None) -> None:
        self.bits, self._steps, self._next = bits, 0, int(comm.rank == 0)

    def is_due(self) -> bool:
        """Count a step, and return whether to `look` at it."""
        self._steps += 1
        return self._steps == self._next

    def look(self, arrays: Iterable[Any]) -> None:
        """Warn at most once. Arrays on a GPU are not read, since that would wait for it."""
        self._next *= 4
        if self.bits == 2:
            flats = (np.asarray(one).flat if isinstance(one, np.ndarray) else one for one in arrays)
            on_host = [one for one in flats if isinstance(one, np.flatiter | ListPart)]
            short = [one[np.arange(len(one))] for one in on_host if len(one) < _MIN_ENTRIES]
            if any(map(self._is_sparse, [*on_host, np.concatenate([*short, []])])):
                self.warn(NO_ZERO)
        if optimizer := self._exact_optimizer():
            self.warn(_EXACT_SUMS.format(optimizer))

    def _exact_optimizer(self) -> str:
        """Return the name of a caller that relies on exact gradients, if any."""
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            caller = str(frame.f_globals.get("__name__"))
            if re.match(r"scipy\.optimize\..*(bfgs|optimize|minimize)", caller):
                return "scipy.optimize"
            if caller == "torch.optim.lbfgs" and self.bits != 8:
                return "L-BFGS"
        return ""

    def warn(self, text: str) -> None:
        """Log this, unless there has been a warning."""
        if self._next:
            _log.warning("paropt: %s", text)
        self._next = 0

    def _is_sparse(self, array: Any) -> bool:
        if len(array) < _MIN_ENTRIES:
            return False
        # A fixed stride could meet the same column of every row.
        sample = array[np.arange(_SAMPLED) * 2654435761 % len(array)]
        zeros = _SAMPLED - np.count_nonzero(sample)
        # Behind a layer that starts at zero, the first gradient is all zeros.
        return bool(zeros > _SAMPLED / 3 and (zeros < _SAMPLED or self._steps > 1))
