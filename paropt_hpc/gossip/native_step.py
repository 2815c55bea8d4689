"""A step of gossip as one native call; see ``csrc/collectives/gossip``."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.buffers import FLOATS
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gossip.neighbor_exchange import is_periodic
from paropt_hpc.comm.topology import Neighbors
from paropt_hpc.gossip.mixer import Graph, Params
from paropt_hpc.kernels import backend, few_bits
from paropt_hpc.kernels.array_list import copy_vector, is_list
from paropt_hpc.kernels.arrays import Array, copy_to_device, to_host
from paropt_hpc.kernels.gradient_tracking import Factors, State, message_bytes

MAX_WORKSPACE_BYTES = 32 * 1024 * 1024
_OPERATION = "neighbor_exchange"


class Layout(NamedTuple):
    """The constants and buffers of all steps; ``gossip_step.hpp`` describes them."""

    size: int
    dtype: np.dtype[Any]
    momentum: float = 0.0
    share: float = 1.0
    bits: int = 0
    copies: tuple[Array, ...] = ()
    messages: tuple[Array, ...] = ()
    ends: tuple[int, ...] = ()
    calls: int = 1  # as which the traffic counts a step
    workspace_bytes: int = MAX_WORKSPACE_BYTES
    retention: float = 1.0


def max_degree(topology: Graph) -> int:
    """Return the most sources of any rank in any step, and at least 1."""
    return max(1, *map(topology.max_degree, range(topology.period)))


def scaled(neighbors: Neighbors, gain: float) -> Neighbors:
    """Return the neighbors with `gain` times their weights."""
    targets, sources, own_weight, weights = neighbors
    return Neighbors(targets, sources, own_weight, tuple(gain * weight for weight in weights))


@contextmanager
def as_vector(params: Params) -> Iterator[Array]:
    """Yield one contiguous vector on the host; if it is a copy, write it back at the end."""
    if not is_list(params):
        yield (host := np.require(to_host(params), requirements=("C", "A", "W")))
        copy_to_device(host, params)
        return
    yield (host := copy_vector(params, params.room()))
    copy_vector(host, params)


class NativeStep:
    """Takes the `steps` of a topology's period, each by one native call; its creation is local.

    Neighbors on a node use shared memory if the topology is of our own classes. All ranks must
    then take each step. With any other, only neighbors need to.
    """

    def __init__(
        self, comm: Communicator, topology: Graph, steps: Sequence[Neighbors], layout: Layout
    ) -> None:
        self._comm, self._steps, self._layout = comm, steps, layout
        module: Any = comm.transport.module
        segment_bytes = layout.workspace_bytes // (2 * max_degree(topology))
        shared = is_periodic(topology)
        neighborhoods = [module.Neighborhood(*step, segment_bytes, shared) for step in steps]
        kernels = backend.implementation().gossip_kernels()
        self._plan = module.gossip_plan(kernels, neighborhoods, layout, Tag.GOSSIP)

    def take(
        self, params: Params, velocity: Array | None, step: int = 0, pending: Sequence[Any] = ()
    ) -> Any:
        """Take this step of the period; return the counts of NaNs and the open requests."""
        if outcome := self._comm.transport.shortcuts.gossip(
            self._plan, params, velocity, step, pending
        ):
            return outcome
        if self._fits(params):
            return self._counted(params, velocity, step, pending)
        with as_vector(params) as host:
            if not self._fits(host):
                raise ValueError(
                    f"params must have {self._layout.size} entries of {self._layout.dtype} as at "
                    f"the start, got {host.size} of {host.dtype}"
                )
            return self._counted(host, velocity, step, pending)

    def _fits(self, x: Params) -> bool:
        is_usable = x.flags.carray if isinstance(x, np.ndarray) else is_list(x)
        return is_usable and (x.size, x.dtype) == (self._layout.size, self._layout.dtype)

    def _counted(
        self, params: Params, velocity: Array | None, step: int, pending: Sequence[Any]
    ) -> Any:
        layout, entry = self._layout, self._comm.transport.entries.gossip
        nbytes = layout.size * layout.dtype.itemsize
        if layout.bits:
            nbytes = few_bits.nbytes(layout.size, layout.bits)
        take = partial(entry, self._plan, params, velocity, step, pending)
        return _recorded(self._comm, take, self._steps[step], nbytes, layout.calls)


class NativeTracking:
    """Takes the exchange of a `Tracker` by one native call; its creation is local."""

    def __init__(self, comm: Communicator, topology: Graph, state: State) -> None:
        self._comm = comm
        self._neighbors = topology.neighbors(comm.rank, 0)
        self._nbytes = message_bytes(state.n, state.bits, state.at.itemsize)
        module: Any = comm.transport.module
        segment_bytes = MAX_WORKSPACE_BYTES // (2 * max_degree(topology))
        neighborhood = module.Neighborhood(*self._neighbors, segment_bytes, is_periodic(topology))
        kernels = backend.implementation().gossip_kernels()
        self._plan = module.tracked_plan(kernels, neighborhood, state)

    def take(self, factors: Factors, gradient: Params | None, result: Params) -> None:
        """Send, receive and write the result."""
        transport, arguments = self._comm.transport, (self._plan, factors, gradient, result)
        if not transport.shortcuts.track(*arguments):
            take = partial(transport.entries.track, *arguments)
            if not _recorded(self._comm, take, self._neighbors, self._nbytes, 1):
                raise ValueError("the gradient must have the size and the dtype of the start")


def _recorded(
    comm: Communicator, take: Callable[[], Any], neighbors: Neighbors, nbytes: int, calls: int
) -> Any:
    """Take a step, and record its traffic in Python, so that a listener is called."""
    transport = comm.transport
    began, waited = transport.begin(), transport.endpoint.usage()[2]
    outcome = take()
    seconds, waited = time.perf_counter() - began, transport.endpoint.usage()[2] - waited
    volume = nbytes * len(neighbors.targets), nbytes * len(neighbors.sources)
    comm.traffic.record(_OPERATION, *volume, seconds, waited, calls, began)
    return outcome


def native_step(
    comm: Communicator, topology: Graph, steps: Sequence[Neighbors], layout: Layout
) -> NativeStep | None:
    """Return None where Python must take the steps, which is so on all ranks or on none."""
    is_native = has_native_steps(comm) and layout.dtype in FLOATS
    return NativeStep(comm, topology, steps, layout) if is_native else None


def has_native_steps(comm: Communicator) -> bool:
    """Return whether a state on the host can take native steps."""
    transport = comm.transport
    return transport.lane is not None and not transport.options.link and backend.name() == "native"
