"""The kernels of `paropt_hpc.kernels.delta` for arrays on a GPU, which they only enqueue."""

from typing import Any

from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import View, view
from paropt_hpc.kernels.reference.delta import Senders
from paropt_hpc.kernels.reference.few_bits import ROW


def delta_encode(source: Any, *encoder: Any, keeps_errors: bool = False) -> None:
    """Write the message of a source; `encoder` has copy, error, square, out and new error."""
    given, views = view(source), list(map(view, encoder))
    arguments = given.dtype.char, given.pointer, given.size, (*_pointers(views), keeps_errors)
    with device.ordered(given, *views) as stream:
        device.required().delta_encode(*arguments, stream)


def delta_combine(senders: Senders, *encoder: Any, keeps_errors: bool = False) -> None:
    """Write the message of the mean of the senders' changed copies."""
    (fields, read), views = _described(senders), list(map(view, encoder))
    arguments = views[0].dtype.char, fields, (*_pointers(views), keeps_errors)
    with device.ordered(*views, *read) as stream:
        device.required().delta_combine(*arguments, stream)


def delta_decode(
    senders: Senders, square: Any, rate: float, surge: float, new_square: Any, target: Any
) -> None:
    """Write the mean of the senders' changed copies, and the running square with it."""
    (fields, read), mean = _described(senders), view(target)
    before, after = view(square), view(new_square)
    squares = before.pointer, after.pointer, rate, surge
    arguments = mean.dtype.char, fields, squares, mean.pointer, mean.size
    with device.ordered(mean, before, after, *read) as stream:
        device.required().delta_decode(*arguments, stream)


def delta_apply(message: Any, square: Any, copy: Any) -> None:
    """Change a copy by a message."""
    changed, records, squares = view(copy), view(message), view(square)
    arguments = records.pointer, squares.pointer, squares.size // ROW, changed.pointer
    with device.ordered(changed, records, squares) as stream:
        device.required().delta_apply(changed.dtype.char, *arguments, stream)


def _pointers(views: list[View]) -> tuple[int, ...]:
    return tuple(one.pointer for one in views)


def _described(senders: Senders) -> tuple[tuple[int, ...], list[View]]:
    """Return the fields of the native senders, and the views of their arrays."""
    messages, others, own = views = list(map(view, senders[:3]))
    count, rows = 1 + others.size // own.size, own.size // ROW
    return (messages.pointer, count, others.pointer, own.pointer, senders.position, rows), views
