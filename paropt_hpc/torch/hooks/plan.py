"""Which parameters are compressed together.

A new DDP has other buckets in its first step than later, and the result of compression depends on
them. So a hook has parts of its own that never change. They predict DDP's final buckets; where the
prediction is wrong, it costs a copy of the gradients.
"""

import gc
from collections import defaultdict
from collections.abc import Iterable

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import ConfigError
from paropt_hpc.torch._private import hook_states

_FIRST_BYTES, _BYTES = 1 << 20, 25 << 20  # DDP's default sizes of buckets


class Plan:
    """The trained parameters of a model, with or without DDP around it.

    `bucket_bytes` replaces the size that DDP names for its buckets.

    Attributes
    ----------
    names : dict
        The name of each parameter, frozen ones included.
    trained : dict
        The other parameters, by name.
    parts : list of list of str
        Their names, in groups of one dtype and device.
    skips_buckets : bool
        Whether DDP may leave buckets out, so that none can wait for a later one.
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
