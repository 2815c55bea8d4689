"""The state of the exchange in a record, and what becomes of it under other settings."""

import copy
import dataclasses
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.torch.periodic_sync.collective import PendingCollective
from paropt_hpc.torch.periodic_sync.device.transfers import HOST
from paropt_hpc.torch.periodic_sync.final_residuals import NO_TREND
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.pytree import converted
from paropt_hpc.torch.periodic_sync.replica import Replica
from paropt_hpc.torch.periodic_sync.rounds import Progress, Rounds
from paropt_hpc.torch.periodic_sync.settings import Settings


def collect(rounds: Rounds, *, lasting: bool) -> dict[str, Any]:
    """Return the state; if `lasting`, one that further steps do not change."""
    pending, outer, exchange = rounds.arrived(), rounds.outer, rounds.scheme.state_dict()
    # A loader asks for a state to overwrite, also after a failure.
    outer.end_export(overwritten=lasting)
    exports = lasting and exchange is None  # an exchange would write into the shared residual
    vectors = outer.export() if exports else outer.vectors
    state = {
        "settings": tuple(outer.settings),
        "vectors": {name: one for name, one in vectors.items() if pending or name != "snapshot"},
        "ahead": list(outer.ahead),
        "progress": dataclasses.asdict(rounds.progress),
        "flight": pending and pending.state_dict(),
        "restarts": dict(rounds.restarts.pending),
        "edits": rounds.edits.state_dict(),
        "exchange": exchange,
        "trend": list(rounds.scheme.trend),
    }
    return copy.deepcopy(state) if lasting and not exports else state


def restore(rounds: Rounds, state: dict[str, Any]) -> None:
    """Continue from the state of the same rank, whose model is loaded."""
    rounds.arrived()
    rounds.pending = None
    rounds.progress = Progress(**state["progress"])
    rounds.restarts.pending = converted(state["restarts"], Tensor, Tensor.cpu)
    rounds.scheme.load_state_dict(state["exchange"])
    rounds.scheme.trend = state.get("trend", NO_TREND)
    outer, saved = rounds.outer, Settings(*state["settings"])
    fits = "residual" in outer.vectors or "residual" not in state["vectors"]
    if fits and saved._replace(fragments=outer.settings.fragments) == outer.settings:
        outer.cut_into(saved.fragments)  # the next step follows `local_steps` again
        outer.load(state["vectors"], state["ahead"])
        rounds.pending = state["flight"] and PendingCollective.from_state(state["flight"])
    elif fits and not saved.streams:  # nothing is under way, so the parameters can stay
        outer.load(state["vectors"], state["ahead"] * len(outer.fragments))
    else:
        continue_from(rounds, with_all_applied(rounds.replica, state))
    rounds.edits.load_state_dict(state["edits"])


def with_all_applied(replica: Replica, state: dict[str, Any]) -> OuterOptimizer:
    """Return a saved optimizer with its messages applied, and all that is unsent in its residual.

    The model must hold the parameters that were saved with it; they are changed.
    """
    outer = OuterOptimizer(replica.params, replica.extents, Settings(*state["settings"]), HOST)
    changes = torch.empty_like(outer.vectors["common"])
    residual = outer.vectors.setdefault("residual", torch.empty_like(changes))
    outer.load(state["vectors"], state["ahead"])
    if state["flight"]:
        PendingCollective.from_state(state["flight"]).apply(outer)
    residual.add_(outer.pseudo_gradient(changes))
    return outer


def continue_from(rounds: Rounds, saved: OuterOptimizer) -> None:
    """Take over the vectors of a result of `with_all_applied` that has other settings."""
    outer = rounds.outer
    saved.vectors.pop("snapshot", None)
    outer.load(saved.vectors, [0.0] * len(outer.fragments))
    if "residual" in outer.vectors:
        outer.settle(0.0 if rounds.progress.settled else outer.settings.ahead)
    else:  # the next exchange sends it whole
        saved.settle(1.0)
