"""Samples of the zeros of a lossy `Averager`'s arrays, by which a report judges the exact mean."""

from collections import deque
from typing import Any

from paropt_hpc.averaging.allreduce_step import AllreduceStep
from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.averaging.arrays.specs import ArraySpecs, vector_dtype
from paropt_hpc.comm.zero_estimate import Sample, sample_of, skips_zeros
from paropt_hpc.kernels.array_list import Vector

_KEPT = 8
# The calls from one sample to the next. They are mostly odd, to meet arrays that take turns.
_GAPS = 2, 3, 5, 9, 17, 33, 65


class ZeroSamples:
    """Looks at a few calls after the first one and after each report, and later at ever fewer.

    The exact mean would have a vector of `dtype`. All methods are local.

    Attributes
    ----------
    due : int
        The number of earlier calls at which to `look` next.
    """

    def __init__(self, dtype: Any, calls: int) -> None:
        self._dtype = dtype
        self._samples: deque[tuple[int, Sample]] = deque(maxlen=_KEPT)
        self._looks = 0
        self.due = calls + 1

    def look(self, source: Vector, calls: int) -> None:
        """Sample the source of the step that follows so many calls."""
        self._samples.append((calls, sample_of(source, calls, self._dtype)))
        self.due = calls + _GAPS[min(self._looks, len(_GAPS) - 1)]
        self._looks += 1

    def for_report(self, steps: int, calls: int) -> list[Sample]:
        """Return the latest samples of the last `steps` of all `calls`, or else the last one."""
        self._looks = 0
        self.due = min(self.due, calls + 1)
        covered = [sample for call, sample in self._samples if call >= calls - steps]
        return covered or [sample for _, sample in self._samples][-1:]


def samples_for(
    method: object, packing: Packing, specs: ArraySpecs, calls: int
) -> ZeroSamples | None:
    """Return None unless a started method is a lossy mean on the host, and zeros can be skipped."""
    if not isinstance(method, AllreduceStep) or method.why_exact or not packing.is_on_host:
        return None
    if not skips_zeros(method.mean.comm):
        return None
    return ZeroSamples(vector_dtype(specs.values()), calls)
