"""The start: ranks compare their settings, copy what differs from rank 0, and make their state."""

import logging

import torch

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.runs import check_agreement
from paropt_hpc.torch.periodic_sync.replica import Replica
from paropt_hpc.torch.periodic_sync.rounds import Rounds
from paropt_hpc.torch.periodic_sync.rule import Rule
from paropt_hpc.torch.periodic_sync.settings import Arguments, Settings
from paropt_hpc.torch.periodic_sync.team import Team
from paropt_hpc.torch.periodic_sync.tensors import digest, equalize
from paropt_hpc.train.delay import describe_waiting
from paropt_hpc.train.outer_step import check_exchange

_log = logging.getLogger(__name__)

_HOST = torch.device("cpu")
# Free bytes per entry: 9 of state, 12 for gradients and Adam, and as much again for activations.
_ROOM = 33


def start(
    everybody: Communicator,
    replica: Replica,
    arguments: Arguments,
    device: str | torch.device | None,
) -> tuple[Team, Rounds | None]:
    """Return the team of this rank, and its rounds if it exchanges with others; collective."""
    check_agreement(everybody, {})
    entries = sum(extent.whole for extent in replica.extents)
    own = arguments.local_steps, arguments.completed(entries, everybody.size), replica.description()
    if len(set(everybody.gather_scalars(digest(own)))) > 1:
        raise on_every_rank(
            ConfigError("the ranks have different models or settings; make them equal")
        )
    if arguments.exchange is not None and torch.device(device or _HOST).type != "cpu":
        raise ConfigError(
            f"an exchange works on the host, got state_device={device}; leave one out"
        )
    team, tensors = Team(everybody, replica), replica.trained() | replica.untrained()
    if team.link is not None:
        team.link.wait()
        equalize(team.peers, tensors, replica.caches())
    team.equalize(tensors)
    exchange = None if arguments.exchange is None else arguments.exchange(team.peers)
    if exchange is not None:
        check_exchange(exchange)
    if team.link is None:
        return team, None
    rule = _make_rule(
        replica, arguments.completed(entries, team.count), _HOST if exchange else device
    )
    rounds = Rounds(replica, rule, team.link, exchange)
    if arguments.total_steps is not None and everybody.rank == 0:
        describe_waiting(arguments.local_steps, rounds.density, arguments.total_steps)
    return team, rounds


def _make_rule(replica: Replica, settings: Settings, device: str | torch.device | None) -> Rule:
    if device is None:
        device = device_with_room(
            replica.params[0].device, sum(one.size for one in replica.extents)
        )
    return Rule(replica.params, replica.extents, settings, torch.device(device))


def device_with_room(device: torch.device, entries: int) -> torch.device:
    """Return `device`, or the host if the state would crowd out the training there."""
    memory = getattr(torch.get_device_module(device), "mem_get_info", None)
    if memory is None or (free := memory(device)[0]) >= _ROOM * entries:
        return device
    _log.warning(
        "%s has %.1f GB free, so PeriodicSync keeps its state on the host and copies a part of the "
        "model there in each step; state_device= chooses the place",
        device,
        free / 1e9,
    )
    return _HOST
