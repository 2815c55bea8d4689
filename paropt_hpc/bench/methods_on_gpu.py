"""The methods of `Averager` on a list of arrays on each GPU, beside NCCL's all-reduce.

They settle on fresh noise as in `methods`. The baseline gets all entries as one vector.
"""

import gc
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import cycle, islice, pairwise
from typing import Any

import numpy as np

from paropt_hpc.averaging.averager import Averager
from paropt_hpc.averaging.idle_options import silenced
from paropt_hpc.bench._comparisons import Method
from paropt_hpc.bench.methods import CheckedMethods, Noise, last_encoding, settle, step_of
from paropt_hpc.bench.timing import Call, Timer
from paropt_hpc.comm import Communicator
from paropt_hpc.compress import MIN_ENTRIES
from paropt_hpc.kernels import device

PREFIX = "GPU method: "  # of the cases

_MAX_LAYERS = 80  # each with a weight and a bias, which are about as many arrays as ResNet-50 has
_LAYER_ENTRIES = 1 << 14  # at least, on average
_BIAS_ENTRIES = 100  # no whole block of a quantizer, so gaps follow
_WEIGHTS = 4, 9, 4  # the ratios of successive layers' sizes

Baseline = Callable[[Any, Any], Mapping[str, Call]]
"""Returns the library's all-reduce of a vector, given on the GPU and on the host."""


def parts_of_model(n: int) -> list[slice]:
    """Return where the weights and the biases of a model lie in a vector of n entries."""
    layers = min(max(n // _LAYER_ENTRIES, 1), _MAX_LAYERS)
    shares = np.cumsum([0, *islice(cycle(_WEIGHTS), layers)])
    parts = []
    for start, stop in pairwise((n * shares // shares[-1]).tolist()):
        parts += [slice(start, stop - _BIAS_ENTRIES), slice(stop - _BIAS_ENTRIES, stop)]
    return parts


class MethodsOnGpus(CheckedMethods):
    """Times the `chosen` methods on arrays of CuPy, on each of the connected `routes`.

    Attributes
    ----------
    settling_s : float
        What the last `measure` took before its timed calls, on the slowest rank.
    """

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
        self.settling_s = 0.0

    @silenced()
    def measure(self, n: int) -> None:
        """Time each method on n entries; collective."""
        self._timer.budget_s /= len(self._chosen)
        self.settling_s = sum(self._measure(one, max(n, MIN_ENTRIES)) for one in self._chosen)

    def _measure(self, method: Method, n: int) -> float:
        """Time one method, and return the seconds that it took to get ready."""
        case = f"{PREFIX}{method.title}, {n:,}"
        if any(row.case == case for row in self._timer.rows):  # two lengths were rounded alike
            return 0.0
        gc.collect()  # the last method's state, which may be several times the vector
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
