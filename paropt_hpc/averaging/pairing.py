"""Pairs the tensors of a PyTorch module across ranks, which may have built it in other orders."""

import re
from collections.abc import Iterable, Sequence
from typing import Any

from paropt_hpc.comm import Communicator

_WRAPPERS = re.compile(r"\b(_orig_mod|module)\.")  # of torch.compile and DDP


def names_of(module: Any, tensors: Iterable[Any]) -> list[str]:
    """Return the names of a module's tensors; empty ones if it is a mere list of them.

    A shared tensor gets the least of its names, which does not depend on their order.
    """
    names: dict[int, str] = {}
    for prefix, part in _parts(module):
        for key, one in (*part._parameters.items(), *part._buffers.items()):
            name = _WRAPPERS.sub("", f"{prefix}.{key}".removeprefix("."))
            names[id(one)] = min(name, names.get(id(one), name))
    return [names.get(id(one), "") for one in tensors]


def _parts(module: Any) -> list[tuple[str, Any]]:
    if not hasattr(module, "named_modules"):
        return []
    try:
        return list(module.named_modules(remove_duplicate=False))
    except RecursionError:  # a part refers to its parent
        return list(module.named_modules())


def order_of(comm: Communicator, module: Any, tensors: Sequence[Any]) -> list[int]:
    """Return the positions of this rank's tensors in the order of rank 0's; collective.

    Tensors whose names differ from those of rank 0 keep their order.
    """
    own = names_of(module, tensors)
    first = comm.gather_texts("\n".join(own) if comm.rank == 0 else "")[0].split("\n")
    if sorted(own) != sorted(first):
        return list(range(len(own)))
    by_name = (sorted(range(len(own)), key=names.__getitem__) for names in (first, own))
    return [position for _, position in sorted(zip(*by_name, strict=True))]


def paired(comm: Communicator, module: Any, tensors: Iterable[Any]) -> list[Any]:
    """Return some tensors of a module in the order of rank 0; collective."""
    listed = list(tensors)
    return [listed[position] for position in order_of(comm, module, listed)]
