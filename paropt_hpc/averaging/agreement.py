"""Collectives that tell all ranks of an `Averager` the arrays and the samples of the others."""

import json
import math
from numbers import Real
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.arrays.axis_order import Order, Vote, elected
from paropt_hpc.averaging.arrays.specs import ArraySpec, ArraySpecs
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank


def completed(
    comm: Communicator, own: ArraySpecs, earlier: ArraySpecs, tensors: bool
) -> dict[str, ArraySpec]:
    """Return the forms of this rank's arrays, of other ranks' and of earlier calls'; collective.

    A saved state does not record an array's library, so it gets that of the other arrays. If there
    are none, it is PyTorch with `tensors`, and else NumPy. A Python number takes the form of a
    scalar that another rank has, or had.
    """
    known = {path: one for path, one in earlier.items() if one.library}
    known |= {path: one for path, one in own.items() if not _yields(one, known.get(path))}
    # Another rank's GPU is not ours.
    devices = {one.device.partition(":")[0]: one.device for one in known.values()}
    for text in dict.fromkeys(comm.gather_texts(json.dumps(own))):
        for path, (shape, dtype, library, place, axes) in json.loads(text).items():
            kind = place.partition(":")[0]
            other = ArraySpec(tuple(shape), dtype, library, devices.get(kind, kind), tuple(axes))
            if _yields(known.setdefault(path, other), other):
                known[path] = other
    usual = next(
        ((one.library, one.device) for one in known.values() if one.library != "float"),
        ("torch", "cpu") if tensors else ("numpy", ""),
    )
    for path, one in earlier.items():
        if path not in known or (one.dtype != "float64" and _yields(known[path], one)):
            known[path] = ArraySpec(one.shape, one.dtype, *usual)
        elif one.dtype == "float64" and not one.shape and _is_narrow_scalar(known[path]):
            known[path] = ArraySpec((), "float64", "float")  # the run began with Python's numbers
    return known


def _yields(form: ArraySpec, other: ArraySpec | None) -> bool:
    """Return whether the first is that of a Python number, and the other one that of a scalar."""
    return form.library == "float" and other is not None and not other.shape


def agreed_orders(comm: Communicator, votes: dict[str, Vote]) -> list[Order]:
    """Return the order of each array's axes in the vector, from the votes by path; collective."""
    texts = set(comm.gather_texts(json.dumps(list(votes.values()))))
    ballots = [[Vote(weight, tuple(order)) for weight, order in json.loads(one)] for one in texts]
    try:
        return [elected(own, "arrays" + path) for path, *own in zip(votes, *ballots, strict=True)]
    except ConfigError as error:
        raise on_every_rank(error) from None


class Samples(NamedTuple):
    """The samples of this rank and of all; the total is None until the ranks have counted."""

    own: float
    total: float | None = None


def checked_samples(given: Any) -> Samples:
    """Understand the argument `samples`, whose numbers may be arrays of any library."""
    if type(given) is int and given >= 0:
        return Samples(float(given))
    is_pair = isinstance(given, (tuple, list)) or getattr(given, "shape", None) == (2,)
    numbers: list[Any] = [
        one.item() if getattr(one, "shape", None) in ((), (1,)) else one
        for one in (given if is_pair else [given])
    ]
    valid = all(isinstance(one, Real) and 0 <= float(one) < math.inf for one in numbers)
    if valid and is_pair:
        valid = len(numbers) == 2 and numbers[0] <= numbers[1] and numbers[1] > 0
    if not valid:
        raise ConfigError(
            "samples must be this rank's count, at least 0, or a pair of that and the positive "
            f"total of all ranks, got {str(given)[:100]}"
        )
    return Samples(*map(float, numbers))


def tally(comm: Communicator, samples: Samples, flags: Any) -> tuple[Samples, Any]:
    """Return the samples with their total, and the flags that any rank sets; one all-reduce."""
    sums = np.empty(2 + len(flags))
    sums[0], sums[1], sums[2:] = samples.own, samples.total is None, flags
    total, counting = comm.allreduce(sums)[:2].tolist()
    if counting and (counting < comm.size or not total):
        text = (
            f"all ranks must pass a count of samples, and one of them more than 0, got {total:g} "
            f"samples from {counting:g} of {comm.size} ranks"
        )
        raise on_every_rank(ConfigError(text))
    return Samples(samples.own, total) if counting else samples, sums[2:] > 0


def _is_narrow_scalar(form: ArraySpec) -> bool:
    return not form.shape and form.library == "numpy" and form.dtype in ("float32", "float16")
