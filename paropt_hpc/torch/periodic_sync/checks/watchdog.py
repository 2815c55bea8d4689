"""Notices parameters that change while no exchange happens, and ranks that end unequal.

Then no other code of `PeriodicSync` runs, so this hangs on what any training does: the steps of its
optimizers, and its backward passes.
"""

import atexit
import collections
import functools
import logging
import sys
import warnings
import weakref
from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from paropt_hpc.errors import ConfigError
from paropt_hpc.torch.periodic_sync.parameter_edits import Sample
from paropt_hpc.torch.periodic_sync.tensor_consistency import is_capturing

_log = logging.getLogger(__name__)

_MAX_STEPS = 8  # of one optimizer; more than a critic usually takes for one of its generator
# Backward passes at which the parameters are looked at: these two, and later powers of two. Those
# that accumulate gradients change nothing, and few looks make a GPU wait.
_FIRST_LOOK, _SECOND_LOOK = 2, 8

# Both by the id of a parameter: a weak reference to it would keep PyTorch from swapping it.
_latest: "weakref.WeakValueDictionary[int, Watchdog]" = weakref.WeakValueDictionary()
_unequal: dict[int, str] = {}  # remedies for the trainings whose ranks differ now


class ErrorHints(NamedTuple):
    """Each completes a message; the defaults are for a loop of one's own."""

    no_exchange: str = "call sync.step() after each optimizer.step()"
    unequal_end: str = "call sync.synchronize() on all ranks after the last step"
    unfrozen: str = "call synchronize() before such a change, and create a new one after it"
    few_bits: str = "compress_gradients(DistributedDataParallel(model)) in place of PeriodicSync"


def in_framework(name: str, *remedies: str) -> ErrorHints:
    """Return the first three remedies, and the last for the object of this `name`."""
    few_bits = f"compress_gradients({name}) in place of use_periodic_sync"
    return ErrorHints(*remedies)._replace(few_bits=few_bits)


class Watchdog:
    """Counts what happens to some parameters between two exchanges.

    With `strict` it raises ConfigError, where otherwise it warns once.
    """

    def __init__(
        self, params: Sequence[Tensor], remedies: ErrorHints, *, strict: bool = False
    ) -> None:
        self._sample, self._remedies, self._strict = Sample(params), remedies, strict
        self._speaks, self._key, self._warned = dist.get_rank() == 0, id(params[0]), False
        self._steps: collections.Counter[int] = collections.Counter()  # by optimizer
        self._passes: collections.Counter[int] = collections.Counter()  # by parameter
        self._values: Tensor | None = None  # the sample at the last look
        self._looked = self._changes = 0
        _latest[self._key] = self
        self.expect_unequal_end()  # the ranks have just been made equal
        hook = functools.partial(torch.compiler.disable(_after_backward), weakref.ref(self))
        for param in {params[0], params[-1]}:  # one of them may be unused
            if param.is_leaf and param.requires_grad:
                weakref.finalize(self, param.register_post_accumulate_grad_hook(hook).remove)

    def has_missed_steps(self) -> bool:
        """Return whether it has seen training since the last exchange."""
        return bool(self._steps or self._changes)

    def after_exchange(self) -> None:
        """Note a step of `PeriodicSync`."""
        self._reset()
        self._note_unequal()

    def expect_unequal_end(self) -> None:
        """Let the script end as it is without a warning, as when it is stopped and will resume."""
        _unequal.pop(self._key, None)

    def before_synchronizing(self, *, ever_exchanged: bool) -> None:
        """Note that the ranks become equal; complain if a whole training had no exchange."""
        steps = max(self._steps.values(), default=0)
        if not ever_exchanged and (steps > 1 or self._has_changed() or self._changes):
            self._warn_once(max([steps, *self._passes.values()]))
        self._reset()
        self.expect_unequal_end()

    def after_step(self, optimizer: object) -> None:
        """Note the step of an optimizer."""
        self._steps[id(optimizer)] += 1
        self._note_unequal()
        if self._steps[id(optimizer)] > _MAX_STEPS:
            self._warn_once(self._steps[id(optimizer)])

    def after_backward(self, param: Tensor) -> None:
        """Note that a parameter has got its gradient."""
        if _latest.get(self._key) is not self:  # another object has taken the model over
            return
        passes = self._passes[id(param)] = self._passes[id(param)] + 1
        is_due = passes == _FIRST_LOOK or (passes >= _SECOND_LOOK and passes.bit_count() == 1)
        if is_due and passes > self._looked and not self._warned:
            self._changes += self._has_changed()
            self._looked, self._values = passes, self._sample.take()
            if self._changes:
                self._note_unequal()
            if self._changes > 1:  # one may be the step of another optimizer of the same model
                self._warn_once(passes)

    def _reset(self) -> None:
        self._steps.clear()
        self._passes.clear()
        self._values, self._looked, self._changes = None, 0, 0

    def _has_changed(self) -> bool:
        return self._values is not None and bool(self._sample.changed(self._values))

    def _note_unequal(self) -> None:
        if self._speaks:
            _unequal[self._key] = self._remedies.unequal_end

    def _warn_once(self, steps: int) -> None:
        text = (
            f"the model has trained for {steps} steps without an exchange, so the ranks train "
            f"apart; {self._remedies.no_exchange}, or use {self._remedies.few_bits}"
        )
        if self._strict:
            raise ConfigError(text)
        if not self._warned:
            self._warned = True
            warnings.warn(text, RuntimeWarning, stacklevel=2)


def trains_apart(param: Tensor) -> bool:
    """Return whether a `PeriodicSync` lets the model of this first parameter differ; on rank 0."""
    return id(param) in _unequal and id(param) in _latest


def _after_backward(reference: "weakref.ref[Watchdog]", param: Tensor) -> None:
    if (watchdog := reference()) is not None and not is_capturing(param):
        watchdog.after_backward(param)


@atexit.register
def _warn_of_unequal_ranks() -> None:
    if _unequal and not hasattr(sys, "last_value"):  # after an exception it would only distract
        _log.warning(
            "PeriodicSync: the training has ended with a different model on each rank, and none "
            "has all that was learnt; %s",
            next(iter(_unequal.values())),
        )
