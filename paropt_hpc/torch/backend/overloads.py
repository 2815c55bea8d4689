"""Brings the calls of a process group's methods into one form.

In C++ most collectives of a group have overloads: ``allreduce([tensor], options)`` may also be
written ``allreduce(tensor, op=ReduceOp.MAX)``. A group in Python replaces all of them at once, so
it gets each form as its caller wrote it. DDP's ``join``, for one, passes a bare tensor.
"""

import functools
import operator
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor

from paropt_hpc.torch.private_api import options_class

# For each collective its options, and how deep in lists the tensors of each argument are.
_FORMS = {
    "allreduce": ("Allreduce", [1]),
    "allreduce_coalesced": ("AllreduceCoalesced", [1]),
    "reduce": ("Reduce", [1]),
    "broadcast": ("Broadcast", [1]),
    "allgather": ("Allgather", [2, 1]),
    "allgather_coalesced": ("Allgather", [2, 1]),
    "all_gather_single": ("Allgather", [0, 0]),
    "all_gather_single_coalesced": ("Allgather", [1, 1]),
    "allgather_into_tensor_coalesced": ("Allgather", [1, 1]),
    "reduce_scatter": ("ReduceScatter", [1, 2]),
    "reduce_scatter_single": ("ReduceScatter", [0, 0]),
    "reduce_scatter_single_coalesced": ("ReduceScatter", [1, 1]),
    "reduce_scatter_tensor_coalesced": ("ReduceScatter", [1, 1]),
    "all_to_all_single": ("AllToAll", [0, 0, 0, 0]),
    "alltoall_base": ("AllToAll", [0, 0, 0, 0]),
    "alltoall": ("AllToAll", [1, 1]),
    "gather": ("Gather", [2, 1]),
    "gather_single": ("Gather", [0, 0]),
    "gather_into_tensor": ("Gather", [0, 0]),
    "scatter": ("Scatter", [1, 2]),
}
# What torch calls the arguments before the options, in any of its overloads.
_KEYWORDS = (
    "tensor tensors output outputs output_tensor output_tensors output_lists outputTensor",
    "input inputs input_tensor input_tensors input_list inputTensor",
    "output_split_sizes",
    "input_split_sizes",
)
_FIELDS = {"root": "rootRank", "op": "reduceOp", "timeout": "timeout"}
_OPTIONS = frozenset(options_class(kind) for kind, _ in _FORMS.values())


def is_full_form(name: str, arguments: Sequence[Any]) -> bool:
    """Return whether a call has options, and no bare tensor in place of its first list."""
    has_options = bool(arguments) and type(arguments[-1]) in _OPTIONS
    return has_options and (type(arguments[0]) is list or _FORMS[name][1][0] == 0)


def full_form(name: str, arguments: Sequence[Any], named: dict[str, Any]) -> tuple[Any, ...]:
    """Return the arguments as `torch.distributed` passes them: tensors in lists, then options."""
    kind, depths = _FORMS[name]
    given, named = list(arguments[: len(depths)]), dict(named)
    for place in range(len(given), len(depths)):
        keyword = next((one for one in _KEYWORDS[place].split() if one in named), None)
        if keyword is None and place < 2:
            raise TypeError(f"{name} needs tensors as its argument {place + 1}, got none")
        given.append(named.pop(keyword) if keyword else [])  # without split sizes parts are equal
    options = _options(name, options_class(kind), arguments[len(depths) :], named)
    return *map(_nested, given, depths), options


def _nested(tensors: Any, depth: int) -> Any:
    """Return tensors in lists of a depth; an empty list, as a rank that is no root has, stays."""
    if depth == 0:
        return tensors
    if isinstance(tensors, Tensor) or (depth == 2 and tensors and isinstance(tensors[0], Tensor)):
        return [_nested(tensors, depth - 1)]
    return [_nested(one, depth - 1) for one in tensors]


def _options(name: str, kind: type, arguments: Sequence[Any], named: dict[str, Any]) -> Any:
    """Return the options that were passed, or make them from root, operation and timeout."""
    given = {_keyword_of(one): one for one in arguments if one is not None} | named
    options = given.pop("opts", None) or kind()
    for keyword, value in given.items():
        if not hasattr(options, field := _FIELDS.get(keyword, "")):
            raise TypeError(
                f"{name} got {keyword}={value!r}, expected its tensors and {kind.__name__}; "
                "see torch.distributed.ProcessGroup"
            )
        if value is not None:
            setattr(options, field, operator.index(value) if keyword == "root" else value)
    return options


def _keyword_of(value: object) -> str:
    if isinstance(value, dist.ReduceOp | dist.ReduceOp.RedOpType):
        return "op"
    if isinstance(value, timedelta):
        return "timeout"
    return "root" if hasattr(value, "__index__") else "opts"


def peer_as(keyword: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Let a method also take its argument `rank` by torch's keyword."""

    def decorate(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def renaming(*arguments: Any, **named: Any) -> Any:
            if keyword in named:
                named["rank"] = named.pop(keyword)
            return method(*arguments, **named)

        return renaming

    return decorate
