"""The methods of `Averager` on the GPUs of all ranks, by each route, beside NCCL's all-reduce.

They settle on fresh noise as in `methods`. The baseline gets all entries as one vector.
"""

import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import cycle, islice, pairwise
from typing import Any

import numpy as np

from paropt_hpc.averaging import selftest_methods
from paropt_hpc.averaging.averager import Averager
from paropt_hpc.bench.collective_baselines import Method
from paropt_hpc.bench.kernel_cases import Placement
from paropt_hpc.bench.methods import CheckedMethods, Noise, last_encoding, settle, step_of
from paropt_hpc.bench.timing import Call, Timer
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gpu.nccl import VARIABLE
from paropt_hpc.comm.gpu.route_choice import Routes, connect
from paropt_hpc.compress import MIN_ENTRIES
from paropt_hpc.kernels import device

PREFIX = "GPU method: "  # of the cases
AVERAGER_PREFIX = "GPU Averager: "

_MAX_LAYERS = 80  # each with a weight and a bias, which are about as many arrays as ResNet-50 has
_LAYER_ENTRIES = 1 << 14  # at least, on average
_BIAS_ENTRIES = 100  # no whole block of a quantizer, so gaps follow
_WEIGHTS = 4, 9, 4  # the ratios of successive layers' sizes

#: Returns the library's all-reduce of a vector, given on the GPU and on the host.
Baseline = Callable[[Any, Any], Mapping[str, Call]]


def parts_of_model(n: int) -> list[slice]:
    """Return where the weights and the biases of a model lie in a vector of n entries."""
    layers = min(max(n // _LAYER_ENTRIES, 1), _MAX_LAYERS)
    shares = np.cumsum([0, *islice(cycle(_WEIGHTS), layers)])
    parts = []
    for start, stop in pairwise((n * shares // shares[-1]).tolist()):
        parts += [slice(start, stop - _BIAS_ENTRIES), slice(stop - _BIAS_ENTRIES, stop)]
    return parts


class MethodsOnGpus(CheckedMethods):
    """Times methods on arrays of CuPy, on each of the connected `routes`."""

    _prefix = PREFIX

    def __init__(
        self,
        comm: Communicator,
        timer: Timer,
        chosen: Sequence[Method],
        routes: Mapping[str, Communicator],
        baseline: Baseline,
    ) -> None:
        super().__init__(comm, timer, gpu=True)
        self._chosen = chosen
        self._routes = routes
        self._baseline = baseline

    def _measure(self, case: str, method: Method, n: int) -> float:
        began = time.perf_counter()
        noise = Noise(n, self._rng, is_correlated=method.is_correlated, xp=device.cupy())
        arrays = [noise.x[part] for part in parts_of_model(n)]
        averagers = self._settled(case, method, noise, arrays)
        preparing = self._timer.slowest(time.perf_counter() - began)

        forms: dict[str, list[str]] = {name: [] for name in averagers}

        def before() -> None:
            for name, average in averagers.items():
                forms[name].append(last_encoding(average))
            noise.rewrite()
            device.synchronize(device.view(noise.x))

        calls = {name: step_of(one, arrays) for name, one in averagers.items()}
        library = self._baseline(noise.x, np.zeros(n, np.float32))
        rows = self._timer.case(case, calls, library, moved=noise.x.nbytes, before=before)
        for name, row in rows.items():
            row.bus_bandwidth = (2 - 2 / self._comm.size) * row.bytes / row.median_s
            timed = ["dense"] if row.baseline else forms[name][len(rows) :]  # after the warm-up
            row.form = ", ".join(dict.fromkeys(timed))
        return preparing

    def _settled(
        self, case: str, method: Method, noise: Noise, arrays: list[Any]
    ) -> dict[str, Averager]:
        """Return a checked Averager for each route. One settles, and the others take its state."""
        averagers = {
            name: Averager(comm, method=method.name) for name, comm in self._routes.items()
        }
        *others, fastest = averagers.values()
        settle(step_of(fastest, arrays), noise, partial(last_encoding, fastest), method.form)
        for average in others:
            average.load_state_dict(fastest.state_dict())
        for average in averagers.values():
            call = step_of(average, arrays)
            form = partial(last_encoding, average)
            self._check(case, call, noise, form, mixes=method.name == "gossip")
        return averagers


class Averagers(Placement):
    """Connects the current GPUs by each usable route until `stack` is closed; collective.

    If NCCL is skipped, `notes` gets the reason.
    """

    def __init__(
        self, comm: Communicator, timer: Timer, stack: ExitStack, notes: list[str], *, cupy: bool
    ) -> None:
        super().__init__(comm, timer, gpu=True)
        self._has_cupy, near = cupy, device.as_device(np.zeros(1, np.float32))
        self._library = stack.enter_context(comm.split(0))
        self._routes: dict[str, Communicator] = {}
        self._no_nccl = selftest_methods.why_no_nccl(comm)
        if self._no_nccl:
            notes.append(f"NCCL is skipped, and MPI is the baseline: {self._no_nccl}.")
            stack.enter_context(selftest_methods.variable(VARIABLE, "0"))  # for the other cases
        else:
            zero: Any = near
            self._library.allreduce(zero, "sum", "nccl")  # which connects the baseline
        for value in ["0"] if self._no_nccl else ["0", "1", "allreduce"]:
            self._routes[value] = stack.enter_context(comm.split(0))
            with selftest_methods.variable(VARIABLE, value):
                connect(self._routes[value].transport, near)

    def subjects(self, collectives: Collection[str]) -> list[Callable[[int], None]]:
        """Return the measurements, each a collective function of the length of the vector."""
        return [
            partial(self._measure, method)
            for method in selftest_methods.methods(self._comm)
            if method.collective in collectives
        ]

    def methods(self, chosen: Sequence[Method]) -> MethodsOnGpus | None:
        """Return the measurement of the methods on lists, which needs CuPy.

        Compressed steps take the same way with both values that select NCCL, so one is left out.
        """
        if not (chosen and self._has_cupy):
            return None
        routes = {f"{VARIABLE}={value}": one for value, one in self._routes.items() if value != "1"}
        return MethodsOnGpus(self._comm, self._timer, chosen, routes, self._baseline)

    def _measure(self, method: selftest_methods.Method, n: int) -> None:
        rows = math.isqrt(n := max(n, MIN_ENTRIES))
        shape = (rows, n // rows) if method.options.get("bits") == 1 else (n,)  # it needs a matrix
        case = f"{AVERAGER_PREFIX}{method.title}, {math.prod(shape):,}"
        if not self._is_new(case):
            return
        host = self._rng.standard_normal(shape, dtype=np.float32)
        fresh = device.as_device(host.ravel())
        x = device.empty(shape, host.dtype, fresh)
        values = host.copy()
        summed = host.copy()  # by MPI, if that is the baseline

        def rewrite() -> None:
            device.copy(device.view(fresh), device.view(x))
            if self._no_nccl:
                np.copyto(summed, values)

        ours = {}
        method.started(self._comm, host)
        for value, comm in self._routes.items():
            if value != "allreduce" or not method.options:
                rewrite()
                ours[f"{VARIABLE}={value}"] = partial(method.started(comm, x), x, out=x)
                # Sums in another order may move a few entries across a threshold.
                error = abs(device.as_host(x) - host).mean()
                self._expect(case, error <= 1e-3 * abs(host).mean())
        baseline = self._baseline(x, summed)
        timed = self._timer.case(case, ours, baseline, moved=host.nbytes, before=rewrite)
        for row in timed.values():
            row.bus_bandwidth = (2 - 2 / self._comm.size) * row.bytes / row.median_s

    def _baseline(self, x: Any, host: Any) -> dict[str, Call]:
        from mpi4py import MPI

        if self._no_nccl:
            return {"MPI": partial(MPI.COMM_WORLD.Allreduce, MPI.IN_PLACE, host)}
        route, flat = self._library.transport.cached(Routes).library, device.vector(x)
        assert route is not None

        def call() -> None:
            with route.step("allreduce", flat, counts=False):
                route.begin_allreduce([flat], "sum")

        return {"ncclAllReduce": call}
