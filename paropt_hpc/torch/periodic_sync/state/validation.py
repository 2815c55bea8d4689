"""Whether a state may be saved: it is finite on all ranks, and its optimizers can be read back."""

import logging
import math
from collections.abc import Callable, Mapping

import torch.distributed as dist
from torch import Tensor, nn

from paropt_hpc._util.nested import converted
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.torch import private_api
from paropt_hpc.torch.periodic_sync.checks import finiteness
from paropt_hpc.torch.periodic_sync.collective import Flag
from paropt_hpc.torch.periodic_sync.model_tensors import Replica
from paropt_hpc.torch.periodic_sync.replica_group import FOLLOWER, ReplicaGroup
from paropt_hpc.torch.periodic_sync.rounds import Rounds
from paropt_hpc.torch.periodic_sync.state import files
from paropt_hpc.torch.periodic_sync.state.record import Records

_log = logging.getLogger(__name__)

NOT_SAVED = (
    "; nothing is saved, so any earlier checkpoint stays (if that is only a metric, keep it "
    "outside the model and the optimizer)"
)


class StateValidator:
    """The checks of one rank before a checkpoint."""

    def __init__(
        self, replica: Replica, group: ReplicaGroup, rounds: Rounds | None, records: Records
    ) -> None:
        self._replica, self._group, self._rounds, self._records = replica, group, rounds, records
        self.has_raised = False  # a DivergenceError, since the state was last found finite
        self._saves = self._warned = False
        self._steps, self._has_seen_state = 0, False
        self._check_optimizers()

    def check_all(self, all_ranks: Communicator, others: Mapping[str, object]) -> None:
        """Raise DivergenceError unless the state of every rank is finite; collective."""
        with all_ranks.raise_on_all_ranks():
            own = self._bad_tensor() or finiteness.bad_module(others)
        finiteness.check_all(all_ranks, own, NOT_SAVED)

    def check_state_dict(self, all_ranks: Callable[[], Communicator]) -> None:
        """Check as much as the caller of ``state_dict``, which is local, allows."""
        call, ranks = private_api.checkpoint_call()
        if call == "save" and ranks == len(self._group.roles):
            self.check_all(all_ranks(), {})
        elif call != "load" and (place := self._known_fault()):
            error = finiteness.divergence([place], NOT_SAVED)
            if call == "save" or not self.has_raised:
                raise error
            _log.warning("PeriodicSync: %s is not finite; do not save this state", place)
        else:
            self.has_raised &= call == "load"

    def expect_saves(self) -> None:
        """Refuse optimizers that cannot be saved, now and after their first step; else it warns."""
        self._saves = True
        self._has_seen_state = False
        self._check_optimizers()

    def after_step(self) -> None:
        """Check the optimizers once they have a state; a scaler may skip their first steps."""
        self._steps += 1
        if not self._has_seen_state and self._steps.bit_count() == 1:
            self._check_optimizers()

    def _check_optimizers(self) -> None:
        """Try to write and read the state of the optimizers, without its plain tensors; local."""
        kinds: set[type] = {Tensor, nn.Parameter}

        def first_of_its_kind(tensor: Tensor) -> Tensor | None:
            known, self._has_seen_state = type(tensor) in kinds, self._steps > 0
            kinds.add(type(tensor))
            return None if known else tensor

        try:
            state = self._records.optimizers.collect()
            files.round_trip(converted(state, Tensor, first_of_its_kind))
        except (OSError, MemoryError):  # no property of the optimizer
            return
        except Exception as error:  # any code of the optimizer may fail
            lines = str(error).splitlines() or [""]
            cause = next((line for line in lines if "Unsupported" in line), lines[0]).strip()
            text = (
                "the state of the optimizer could not be resumed from a checkpoint "
                f"({type(error).__name__}: {cause.partition('. ')[0]}); keep tensors and plain "
                "values in it, or allow its classes by torch.serialization.add_safe_globals"
            )
            if self._saves:
                raise ConfigError(text) from error
            if not self._warned and self._group.number == self._group.comm.rank == 0:
                _log.warning("PeriodicSync: %s", text)
            self._warned = True

    def _known_fault(self) -> str:
        if own := self._bad_tensor():
            return f"{own} on rank {dist.get_rank()}"
        pending = self._rounds and self._rounds.arrived()
        peers = pending.ranks_with(Flag.NOT_FINITE) if pending else []
        return f"a parameter of replica {peers[0]}" if peers else ""

    def _bad_tensor(self) -> str:
        replica, rounds = self._replica, self._rounds
        masked: dict[int, float] | None = None
        if rounds:
            masked = dict(rounds.outer.masked())
        elif self._group.role == FOLLOWER and self._group.count > 1:  # its first rank counts them
            masked = dict.fromkeys(range(len(replica.params)), math.inf)
        optimizers = self._records.optimizers.collect()
        return (
            replica.finiteness.bad_parameter(masked)
            or replica.finiteness.bad_untrained()
            or finiteness.bad_entry("optimizer", optimizers)
            or finiteness.bad_entry("outer optimizer", rounds.outer.vectors if rounds else {})
        )
