"""Finds the collectives of the script and its libraries that cross nodes step after step.

PyTorch has no hook for collectives, so for a few steps the methods of its process groups are
wrapped. `PeriodicSync` and `compress_gradients` each say what they make of the findings.
"""

import collections
import contextlib
import functools
import sys
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_leaves

from paropt_hpc._util.torch_compile import never_compile
from paropt_hpc.torch.backend.process_group import ParoptProcessGroup
from paropt_hpc.torch.private_api import GroupMethods

_Caller = tuple[str, str]  # a module, and a function in it

_METHODS = (
    *("allreduce", "allreduce_coalesced", "broadcast", "reduce", "barrier", "gather", "scatter"),
    *("allgather", "all_gather_single", "_allgather_base", "alltoall", "alltoall_base"),
    *("all_to_all_single", "reduce_scatter", "reduce_scatter_single", "_reduce_scatter_base"),
)
_FIRST_STEP, _STEPS = 2, 4  # that are watched; the first has collectives of the start
# Modules that only pass a collective on; their caller is named.
_HELPERS = (
    *("torch.distributed.distributed_c10d", "torch.distributed.c10d_logger", "torch.utils."),
    *("accelerate.utils.", "accelerate.accelerator", "lightning.fabric.", "lightning_utilities."),
    *("lightning.pytorch.strategies.", "transformers.trainer_pt_utils"),
    *("typing_extensions", "warnings", "torch._dynamo."),
)
_REMEDIES = {
    "zero_redundancy": "give ZeroRedundancyOptimizer process_group=node_group()",
    "accelerate.data_loader": (
        "if each rank can read the data itself, pass dispatch_batches=False in accelerate's "
        "DataLoaderConfiguration or in the accelerator_config of TrainingArguments"
    ),
    "torch.nn.modules._functions": "give SyncBatchNorm process_group=node_group()",
    "torch.distributed.fsdp": "shard only inside a node: a mesh of the shape (nodes, its ranks)",
    "lightning.pytorch.trainer.connectors.logger": "log in training_step without sync_dist",
}
_REMEDY = "call it less often, or with group=node_group()"


class Source(NamedTuple):
    """A module that makes collective calls between nodes; the figures are those of a step."""

    module: str
    functions: list[str]
    calls: float
    nbytes: int
    remedy: str


class Traffic:
    """Watches the first steps of one rank, whose node has the global ranks `node`.

    A function counts if it makes calls in at least this `share` of the watched steps.
    """

    def __init__(self, node: Collection[int], share: float = 1.0) -> None:
        self._node, self._min_steps = set(node), share * _STEPS
        self._step = self._before = 0
        self._calls: dict[_Caller, list[tuple[int, int]]] = collections.defaultdict(list)
        self._wrapped = contextlib.ExitStack()
        weakref.finalize(self, self._wrapped.close)

    def step(self, bytes_sent: int) -> tuple[list[Source], float] | None:
        """Note the end of a step, and the bytes that the caller has sent so far.

        Returns, after the last watched step, the sources and the caller's own bytes in a step.
        """
        self._step += 1
        if self._step == _FIRST_STEP - 1:
            self._before = bytes_sent
            self._wrapped.enter_context(_listening(self))
        elif self._step == _FIRST_STEP + _STEPS - 1:
            self._wrapped.close()
            return list(self._sources()), (bytes_sent - self._before) / _STEPS
        return None

    def note(self, group: dist.ProcessGroup, caller: _Caller, nbytes: int) -> None:
        """Count a collective if its group has ranks of other nodes."""
        with contextlib.suppress(KeyError, ValueError):  # a group inside a backend has no ranks
            if not self._node.issuperset(dist.get_process_group_ranks(group)):
                self._calls[caller].append((self._step, nbytes))

    def _sources(self) -> Iterator[Source]:
        modules: dict[str, dict[str, list[int]]] = collections.defaultdict(dict)
        for (module, function), calls in self._calls.items():
            if len({step for step, _ in calls}) >= self._min_steps:
                modules[module][function] = [nbytes for _, nbytes in calls]
        for module, functions in modules.items():
            sizes = [nbytes for each in functions.values() for nbytes in each]
            remedy = next((one for key, one in _REMEDIES.items() if key in module), _REMEDY)
            yield Source(module, list(functions), len(sizes) / _STEPS, sum(sizes) // _STEPS, remedy)


_listeners: weakref.WeakSet[Traffic] = weakref.WeakSet()
_originals: dict[tuple[type, str], tuple[Any, Any]] = {}  # and the wrapper in the place of each


@contextlib.contextmanager
def _listening(listener: Traffic) -> Iterator[None]:
    _listeners.add(listener)
    reference = weakref.ref(listener)
    del listener  # it may die while it listens
    for kind in () if _originals else (dist.ProcessGroup, ParoptProcessGroup, GroupMethods):
        for name in vars(kind).keys() & _METHODS:
            _originals[kind, name] = vars(kind)[name], _noting(getattr(kind, name))
            setattr(kind, name, _originals[kind, name][1])
    try:
        yield
    finally:
        if (alive := reference()) is not None:
            _listeners.discard(alive)
        while _originals and not list(_listeners):
            (owner, name), (original, wrapper) = _originals.popitem()
            if vars(owner)[name] is wrapper:
                setattr(owner, name, original)


def _noting(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def noted(group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        if _listeners and not (caller := _caller())[0].startswith("paropt_hpc.torch."):
            tensors = [one for one in tree_leaves(args[:1]) if isinstance(one, Tensor)]
            for listener in list(_listeners):
                listener.note(group, caller, sum(one.numel() * one.itemsize for one in tensors))
        return method(group, *args, **kwargs)

    never_compile(noted)
    return noted


def _caller() -> _Caller:
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(_HELPERS):
        frame = frame.f_back
    return frame.f_globals.get("__name__", ""), frame.f_code.co_qualname
