"""The methods of `Averager` that ``paropt selftest`` checks and ``paropt bench`` times."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.averager import Averager
from paropt_hpc.averaging.checks.unused_options import silenced
from paropt_hpc.averaging.options import with_settings
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.watchdog import blocking
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.low_rank import shard as low_rank
from paropt_hpc.exchange.quantized.reducer import QuantizedReducer
from paropt_hpc.kernels import device


class _WithoutWarmUp(Averager):
    """Takes the steps at once that a run takes after the warm-up of fewer than 2 bits."""

    def __init__(self, comm: Communicator, **options: Any) -> None:
        super().__init__(comm, **options)
        if isinstance(mean := getattr(self._method, "mean", None), QuantizedReducer):
            mean.start_steps = 0


class Method(NamedTuple):
    """Options of an `Averager`."""

    title: str
    collective: str  # the name that selects it in ``paropt bench``, if that times it
    options: dict[str, Any]

    def started(self, comm: Communicator, arrays: Any) -> Averager:
        """Return an `Averager` without a warm-up, after a first call in place; collective."""
        average = _WithoutWarmUp(comm, **{"hierarchical": False} | self.options)
        with silenced(low_rank.__name__):  # it would announce its bits
            average(arrays, out=arrays)
        return average


def methods(comm: Communicator) -> list[Method]:
    """Return each method, and on several nodes of several ranks also those by nodes."""
    ring = {"topology": "ring"}
    by_ranks = [
        Method("dense mean", "allreduce", {}),
        Method("4-bit mean", "allreduce_4bit", {"method": "quantized", "bits": 4}),  # no copies
        Method("4-bit changes", "", {"method": "quantized"}),
        Method("1-bit mean", "allreduce_4bit", {"bits": 1}),
        Method("Top-k mean", "sparse_allreduce", {"density": 0.01}),
        Method("2-bit Top-k", "topk_2bit", {"method": "topk", "warmup_steps": 0}),
        Method("gossip", "gossip", ring),
        Method("4-bit gossip", "gossip_4bit", {"topology": "mesh", "bits": 4}),
        Method("exact gossip", "gossip_exact", ring | {"exact": True}),
        Method("tracked gossip", "", {"method": "gossip"}),
    ]
    by_nodes = [
        Method(f"{title} by nodes", collective, options | {"hierarchical": True})
        for title, collective, options in by_ranks
        if comm.shape.has_levels
        and ({"density", "exact"} & {*with_settings(options)} or collective == "gossip_4bit")
    ]
    return by_ranks + by_nodes


def why_no_cupy(comm: Communicator) -> str:
    """Return why some rank cannot run a kernel of CuPy on its current GPU, if so; collective."""
    reason = ""
    try:
        (2 * device.cupy().asarray(np.ones(1, np.float32))).get()
    except ConfigError as error:
        reason = str(error)
    except Exception as error:
        reason = f"CuPy cannot compute ({first_line(error)})"
    return next(filter(None, comm.gather_texts(reason)), "")


def why_no_nccl(comm: Communicator) -> str:
    """Try NCCL's all-reduce on the current GPUs, and return why it fails, if so; collective."""
    reason, ones = "", device.as_device(np.ones(1, np.float32))
    probe = comm.split(0)  # an error of NCCL leaves its communicator unusable
    try:
        with blocking(probe.transport, "allreduce"):
            probe.allreduce(ones, "sum", "nccl")  # type: ignore[arg-type]
    except ConfigError as error:
        reason = str(error).replace("algorithm 'nccl'", "this").removesuffix(", or use 'auto'")
    except (ImportError, RuntimeError) as error:
        reason = first_line(error)
    reason = next(filter(None, comm.gather_texts(reason)), "")
    (probe.abandon if reason else probe.free)()
    return reason


def first_line(error: Exception) -> str:
    """Describe an error of a library, whose text may list many folders."""
    return f"{type(error).__name__}: {error}".strip().partition("\n")[0]


@contextmanager
def variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable inside the block."""
    before, os.environ[name] = os.environ.get(name), value
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before
