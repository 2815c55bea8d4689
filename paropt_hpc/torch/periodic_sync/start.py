"""The start: ranks compare their settings, copy what differs from rank 0, and make their state."""

import logging
import sys

import torch
from torch import Tensor

from paropt_hpc._util.nested import leaves
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.runs import check_agreement
from paropt_hpc.torch.optimizers import innermost
from paropt_hpc.torch.periodic_sync.device.transfers import HOST
from paropt_hpc.torch.periodic_sync.model_tensors import Replica
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.replica_group import ReplicaGroup
from paropt_hpc.torch.periodic_sync.report import Meter, first_line
from paropt_hpc.torch.periodic_sync.rounds import Rounds
from paropt_hpc.torch.periodic_sync.schemes import Averaging, Streaming
from paropt_hpc.torch.periodic_sync.settings import Arguments
from paropt_hpc.torch.periodic_sync.tensor_consistency import digest, equalize, local
from paropt_hpc.train.compression_delay import describe_waiting
from paropt_hpc.train.strategies.outer_step import check_exchange

_log = logging.getLogger(__name__)

# Free bytes per entry: 9 of state, 12 for gradients and Adam, and as much again for activations.
_ROOM = 33


def start(
    all_ranks: Communicator,
    replica: Replica,
    arguments: Arguments,
    device: str | torch.device | None,
) -> tuple[ReplicaGroup, Rounds | None]:
    """Return the group of this rank, and its rounds if it exchanges with others; collective."""
    check_agreement(all_ranks, {})
    entries = sum(extent.whole for extent in replica.extents)
    own = arguments.local_steps, arguments.completed(entries, all_ranks.size), replica.description()
    if len(set(all_ranks.gather_scalars(digest(own)))) > 1:
        raise on_every_rank(
            ConfigError("the ranks have different models or settings; make them equal")
        )
    if arguments.exchange is not None and torch.device(device or HOST).type != "cpu":
        raise ConfigError(
            f"an exchange works on the host, got state_device={device}; leave one out"
        )
    group, tensors = ReplicaGroup(all_ranks, replica), replica.trained() | replica.untrained()
    if group.link is not None:
        group.link.wait()
        equalize(group.peers, tensors, replica.caches())
    group.equalize(tensors)
    replica.finiteness.accept()
    exchange = None if arguments.exchange is None else arguments.exchange(group.peers)
    if exchange is not None:
        check_exchange(exchange)
    if group.link is None:
        return group, None
    place = HOST if exchange else torch.device(device or _place_of_state(replica))
    settings = arguments.completed(entries, group.count)
    outer = OuterOptimizer(replica.params, replica.extents, settings, place)
    meter = Meter(group.link)
    scheme = Streaming(outer, meter) if exchange is None else Averaging(outer, meter, exchange)
    lag = arguments.local_steps * (1 + settings.ahead**2 / scheme.density)
    rounds = Rounds(replica, outer, meter, scheme, lag)
    if all_ranks.rank == 0:
        _announce(rounds, arguments)
    return group, rounds


def ddp_bytes(replica: Replica, peers: int) -> int:
    """Return what a ring all-reduce of this rank's gradients among its peers sends in a step."""
    return 2 * (peers - 1) * sum(local(param).nbytes for param in replica.params) // peers


def _announce(rounds: Rounds, arguments: Arguments) -> None:
    replica, scheme, peers = rounds.replica, rounds.scheme, rounds.meter.link.size
    wait = arguments.local_steps / scheme.density
    line = first_line(peers, scheme.step_bytes(), ddp_bytes(replica, peers), wait)
    print(line, file=sys.stderr, flush=True)
    if arguments.total_steps is not None:
        describe_waiting(arguments.local_steps, scheme.density, arguments.total_steps)
    # Its harm comes after the last exchange, where no sketch can see it.
    for optimizer in map(innermost, replica.optimizers):
        if callable(getattr(optimizer, "eval", None)):
            _log.warning(
                "PeriodicSync: the optimizer %s computes the model in eval() from a second copy of "
                "the weights, which no exchange reaches, so each rank gets another model. Make the "
                "ranks equal after its eval(), or use %s",
                *(type(optimizer).__name__, replica.remedies.few_bits),
            )


def _place_of_state(replica: Replica) -> torch.device:
    device = replica.params[0].device
    states = (getattr(innermost(one), "state", {}) for one in replica.optimizers)
    tensors = (one for state in states for _, one in leaves(state) if isinstance(one, Tensor))
    loaded = sum(local(one).nbytes for one in tensors if one.device == device)
    return device_with_memory(device, sum(one.size for one in replica.extents), loaded)


def device_with_memory(
    device: torch.device, entries: int, optimizer_bytes: int = 0
) -> torch.device:
    """Return `device`, or the host if the state would crowd out the training there."""
    module = torch.get_device_module(device)
    if not hasattr(module, "mem_get_info"):
        return device
    # The driver takes PyTorch's cache for used, and `_ROOM` counts the optimizers' state anyway.
    cached = module.memory_reserved(device) - module.memory_allocated(device)
    if (free := module.mem_get_info(device)[0] + cached) + optimizer_bytes >= _ROOM * entries:
        return device
    _log.warning(
        "%s has %.1f GB free, so PeriodicSync keeps its state on the host and copies a part of the "
        "model there in each step; state_device= chooses the place",
        device,
        free / 1e9,
    )
    return HOST
