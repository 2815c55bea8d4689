"""Which parameters are compressed together, and their gradients as one compressed vector.

A new DDP has other buckets in its first step than later, and the result of compression depends on
them. So a hook has parts of its own that never change. They predict DDP's final buckets; where the
prediction is wrong, it costs a copy of the gradients.
"""

import gc
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from itertools import accumulate, pairwise

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import Sparse
from paropt_hpc.kernels import device
from paropt_hpc.torch.hooks.tensor_views import views_for
from paropt_hpc.torch.private_api import hook_states

Vectors = dict[str, Tensor]  # what a compressor keeps, if anything: "residual" and "velocity"

_FIRST_BYTES, _BYTES = 1 << 20, 25 << 20  # DDP's default sizes of buckets


def wide(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of residuals; in 16 bits they would swallow small gradients."""
    return torch.promote_types(dtype, torch.float32)


class Part:
    """Averages gradients like the given ones, which are flat and by parameter name."""

    def __init__(self, exchange: Sparse, gradients: Mapping[str, Tensor]) -> None:
        self.exchange = exchange
        self._views = views_for(exchange.compressor)
        ends = [0, *accumulate(map(len, gradients.values()))]
        self.places = {n: slice(*at) for n, at in zip(gradients, pairwise(ends), strict=True)}
        first = next(iter(gradients.values()))
        self._size, self._packed = ends[-1], first.new_empty(0, dtype=wide(first.dtype))
        self._before: tuple[dict[str, int], Vectors] = {}, {}
        like = self._views.of(self._packed)
        with self.on_stream():
            exchange.start(self._size, like.dtype, device.array_module(like))

    def on_stream(self) -> AbstractContextManager[object]:
        """Run kernels on the current stream of its GPU, after the work that fills a bucket."""
        return self._views.working_on(self._packed)

    def vectors(self) -> Vectors:
        """Return those of the whole part; no copies."""
        velocity = self.exchange.state_dict()["compressor"].get("velocity")
        arrays = {"residual": self.exchange.residual, "velocity": velocity}
        return {
            kind: torch.as_tensor(array, device=self._packed.device)
            for kind, array in arrays.items()
            if array is not None
        }

    def take_over(self, counters: dict[str, int], kept: Mapping[str, Vectors]) -> None:
        """Continue from the vectors of each parameter, which may be on any device."""
        kinds = {kind for vectors in kept.values() for kind in vectors}
        whole = {kind: self._packed.new_zeros(self._size) for kind in kinds}
        for name, vectors in kept.items():
            for kind, vector in vectors.items():
                whole[kind][self.places[name]].copy_(vector)
        with self.on_stream():
            self._load(counters, whole)

    def back_up(self) -> None:
        """Copy the state for `roll_back`."""
        old = self._before[1]
        copies = {
            kind: old[kind].copy_(vector) if kind in old else vector.clone()
            for kind, vector in self.vectors().items()
        }
        self._before = self.exchange.compressor.counters(), copies

    def roll_back(self) -> None:
        """Return to the state of the last `back_up`."""
        self._load(*self._before)

    def average(self, gradients: list[Tensor]) -> bool:
        """Average in place; collective. If any rank has an overflow, only return False."""
        first = gradients[0]
        if first.dtype == self._packed.dtype and _adjacent(gradients):
            self._packed = first.new_empty(0)
            return self.exchange.finish(
                self._views.of(first.as_strided([self._size], [1])), check=True
            )
        if len(self._packed) != self._size:
            self._packed = self._packed.new_empty(self._size)
        for gradient, place in zip(gradients, self.places.values(), strict=True):
            self._packed[place].copy_(gradient)
        if not self.exchange.finish(self._views.of(self._packed), check=True):
            return False
        if first.dtype == torch.float16:
            self._saturate(torch.finfo(first.dtype).max)
        for gradient, place in zip(gradients, self.places.values(), strict=True):
            gradient.copy_(self._packed[place])
        return True

    def _saturate(self, largest: float) -> None:
        """Keep back the excess of entries that have grown beyond `largest` while they waited."""
        low, high = self._packed.aminmax()
        if low < -largest or high > largest:
            if (residual := self.vectors().get("residual")) is not None:
                residual += self._packed - self._packed.clamp(-largest, largest)
            self._packed.clamp_(-largest, largest)

    def _load(self, counters: dict[str, int], vectors: Vectors) -> None:
        state = self.exchange.state_dict()
        state["compressor"] |= counters | {
            kind: self._views.of(one) for kind, one in vectors.items()
        }
        self.exchange.load_state_dict(state)


def _adjacent(vectors: list[Tensor]) -> bool:
    """Return whether the vectors follow one another in one buffer."""
    return len({vector.untyped_storage().data_ptr() for vector in vectors}) == 1 and all(
        one.storage_offset() + len(one) == other.storage_offset()
        for one, other in pairwise(vectors)
    )


class Plan:
    """The `trained` parameters of a model, with or without DDP around it.

    `parts` has their names in groups of one dtype and device, and `names` also covers frozen ones.
    If DDP `skips_buckets`, none can wait for a later one. `bucket_bytes` replaces DDP's size.
    """

    def __init__(self, model: nn.Module, bucket_bytes: int | None = None) -> None:
        ddp = wrapper_in(model)
        named = dict((model if ddp is None else ddp.module).named_parameters())
        self.names: dict[Tensor, str] = {param: name for name, param in named.items()}
        self.trained = {name: param for name, param in named.items() if param.requires_grad}
        self.skips_buckets = ddp is not None and ddp.skip_all_reduce_unused_params
        order, limits = list(self.trained)[::-1], (_FIRST_BYTES, _BYTES)
        if ddp is not None:
            order = [name for name in order if name not in ddp.parameters_to_ignore]
            if ddp.find_unused_parameters and not ddp.static_graph:  # keeps its first buckets
                order.reverse()
            if not ddp.bucket_bytes_cap_default:
                limits = ddp.bucket_bytes_cap, ddp.bucket_bytes_cap
        self.parts = self._cut(order, *((bucket_bytes,) * 2 if bucket_bytes else limits))

    def entries(self, names: Iterable[str]) -> int:
        """Return the number of entries of some parameters."""
        return sum(self.trained[name].numel() for name in names)

    def _cut(self, order: list[str], first_limit: int, limit: int) -> list[list[str]]:
        kinds: dict[object, list[str]] = defaultdict(list)
        for name in order:
            kinds[self.trained[name].dtype, self.trained[name].device].append(name)
        parts: list[list[str]] = []
        for names in kinds.values():
            room = 0
            for number, name in enumerate(names):
                if room <= 0:
                    parts.append([])
                    room = limit if number else first_limit
                parts[-1].append(name)
                room -= self.trained[name].nbytes
        return parts


def wrapper_in(model: nn.Module) -> DistributedDataParallel | None:
    """Return the DDP of a model, also from inside ``torch.compile``."""
    return next((one for one in model.modules() if isinstance(one, DistributedDataParallel)), None)


def find_model(state: object) -> DistributedDataParallel:
    """Return the model that has a hook with this state: a hook gets parameters without names."""
    for one in gc.get_objects():
        # Not isinstance, which runs the code of proxies and lazy modules.
        if issubclass(type(one), DistributedDataParallel) and any(
            registered is state for registered in hook_states(one)
        ):
            return one
    raise ConfigError(
        "no model uses this state yet; call model.register_comm_hook first, or pass model= to "
        f"{type(state).__name__}"
    )
