"""Keeps ``bits="auto"`` open while only the zeros of the gradients speak for an exact sum.

They may fill up later, as when the body of a model thaws. So a *look* samples one step now and
then, and the next step prices its zeros with the timings of the trial.

FSDP2 leaves frozen modules out, where DDP sends zeros. If the rest was too small to be compressed,
there are no timings, and the looks wait for gradients on which a trial can run.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paropt_hpc.comm._zero_estimate import Sample
from paropt_hpc.exchange.few_bits_cost import Costs
from paropt_hpc.torch.compression.trial import zeros_of

# The steps until the next look, by the number of dense looks in a row so far. They are uneven, so
# that no periodic dense step meets all looks. Their sum limits the delay after a thaw.
_PAUSES = 64, 7, 18, 11, 20, 13, 16, 21
_TIMINGS = "compute", "window", "passes", "entries", "itemsize", "bandwidth", "latency", "parts"
_NO_TIMINGS = (0.0,) * len(_TIMINGS)
NUMBERS = 3 + len(
    _TIMINGS
)  # of a state, none negative, so that a maximum hands them to added ranks


class ZeroMonitor:
    """When to look, and what the last looks have found; local.

    Parameters
    ----------
    timings : sequence of float, optional
        From `timings_of`, and equal on all ranks.
    wait : int, optional
        The steps that begin before the next look is judged.
    dense : int
        The looks in a row that have called for compression.

    Attributes
    ----------
    zeros : list of Sample
        Of the open look.
    has_gradients : bool
        Whether that has met any that could be compressed.
    was_exacting : bool
        Whether an optimizer needed 8 bits when the loaded state was saved.
    """

    def __init__(
        self, timings: Sequence[float] = _NO_TIMINGS, wait: int = 0, dense: int = 0
    ) -> None:
        self._timings = list(timings)
        self._wait = wait or _PAUSES[0]
        self._dense = dense
        self.zeros: list[Sample] = []
        self.has_gradients = False
        self.was_exacting = False

    @classmethod
    def from_numbers(cls, numbers: Sequence[float]) -> "ZeroMonitor":
        """Return a watch that continues from the "numbers" of a state."""
        wait, dense, was_exacting, *timings = numbers
        watch = cls(timings, int(wait), int(dense))
        watch.was_exacting = bool(was_exacting)
        return watch

    def costs(self, nodes: int) -> Costs | None:
        """Return the costs of the trial, if any; the run may have resumed on other nodes since."""
        if not any(self._timings):
            return None
        timings: dict[str, Any] = dict(zip(_TIMINGS, self._timings, strict=True))
        return Costs(nodes=nodes, **timings)

    def begin_step(self) -> bool:
        """Count a step, and return whether the one before was a look."""
        self._wait -= 1
        return self._wait == 0

    def sample(self, gradients: Tensor, group: dist.ProcessGroup) -> None:
        """Note the zeros of a vector that the group is about to sum."""
        self.has_gradients = True
        self.zeros += zeros_of(gradients, group, len(self.zeros))

    @property
    def is_looking(self) -> bool:
        """Whether this step must `sample` its gradients."""
        return self._wait == 1

    def end_look(self, *, is_dense: bool) -> bool:
        """Return whether enough looks in a row have been dense."""
        self._dense = self._dense + 1 if is_dense else 0
        self._wait = _PAUSES[self._dense % len(_PAUSES)]
        self.zeros = []
        self.has_gradients = False
        return self._dense >= len(_PAUSES)

    def state_dict(self, *, needs_8_bits: bool) -> dict[str, Any]:
        """Return the state in types that ``torch.load`` accepts by default."""
        zeros = [(torch.from_numpy(masks.copy()), *sizes) for masks, *sizes in self.zeros]
        numbers = [self._wait, self._dense, needs_8_bits, *self._timings]
        return {"numbers": numbers, "zeros": zeros, "has gradients": self.has_gradients}

    def load_look(self, state: Mapping[str, Any]) -> None:
        """Continue the look that was open in this rank's state."""
        self.zeros = [Sample(masks.cpu().numpy(), *sizes) for masks, *sizes in state["zeros"]]
        self.has_gradients = state["has gradients"]

    def repeat_look(self) -> None:
        """Take an open look again in the next step, since its samples are lost."""
        self._wait = max(self._wait, 2)


def timings_of(costs: Costs) -> list[float]:
    """Return what a trial has measured."""
    return [float(getattr(costs, name)) for name in _TIMINGS]
