"""The state of the exchange in a record, and what becomes of it under other settings."""

import copy
import dataclasses
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.torch.periodic_sync.flight import Flight
from paropt_hpc.torch.periodic_sync.replica import Replica
from paropt_hpc.torch.periodic_sync.rounds import Progress, Rounds
from paropt_hpc.torch.periodic_sync.rule import Rule
from paropt_hpc.torch.periodic_sync.settings import Settings
from paropt_hpc.torch.periodic_sync.trees import converted


def collect(rounds: Rounds, *, lasting: bool) -> dict[str, Any]:
    """Return the state; if `lasting`, one that further steps do not change."""
    flight, rule = rounds.arrived(), rounds.rule
    # A loader asks for a state to overwrite, also after a failure.
    rule.reclaim(overwritten=lasting)
    vectors = rule.lend() if lasting and rounds.averaging is None else rule.vectors
    outer = {
        "settings": tuple(rule.settings),
        "vectors": {name: one for name, one in vectors.items() if flight or name != "snapshot"},
        "ahead": list(rule.ahead),
        "progress": dataclasses.asdict(rounds.progress),
        "flight": flight and flight.state_dict(),
        "restarts": dict(rounds.restarts.pending),
        "edits": rounds.edits.state_dict(),
        "exchange": rounds.averaging and rounds.averaging.state_dict(),
    }
    if lasting and rounds.averaging is not None:
        return copy.deepcopy(outer)
    return outer


def restore(rounds: Rounds, outer: dict[str, Any]) -> None:
    """Continue from the state of the same rank, whose model is loaded."""
    rounds.arrived()
    rounds.flight = None
    rounds.progress = Progress(**outer["progress"])
    rounds.restarts.pending = converted(outer["restarts"], Tensor, Tensor.cpu)
    if rounds.averaging is not None and outer["exchange"]:
        rounds.averaging.load_state_dict(outer["exchange"])
    rule, saved = rounds.rule, Settings(*outer["settings"])
    if "residual" in outer["vectors"] and "residual" not in rule.vectors:
        continue_from(rounds, landed(rounds.replica, outer))
    elif saved._replace(parts=rule.settings.parts) == rule.settings:
        rule.cut_into(saved.parts)  # the next step follows `local_steps` again
        rule.load(outer["vectors"], outer["ahead"])
        rounds.flight = outer["flight"] and Flight.from_state(outer["flight"])
    elif not saved.streams:  # nothing is under way, so the parameters can stay
        rule.load(outer["vectors"], outer["ahead"] * len(rule.parts))
    else:
        continue_from(rounds, landed(rounds.replica, outer))
    rounds.edits.load_state_dict(outer["edits"])


def landed(replica: Replica, outer: dict[str, Any]) -> Rule:
    """Return a saved rule with its messages applied, and all that is unsent in its residual.

    The model must hold the parameters that were saved with it; they are changed.
    """
    rule = Rule(replica.params, replica.extents, Settings(*outer["settings"]), torch.device("cpu"))
    changes = torch.empty_like(rule.vectors["common"])
    residual = rule.vectors.setdefault("residual", torch.empty_like(changes))
    rule.load(outer["vectors"], outer["ahead"])
    if outer["flight"]:
        Flight.from_state(outer["flight"]).apply(rule)
    residual.add_(rule.changes(changes))
    return rule


def continue_from(rounds: Rounds, saved: Rule) -> None:
    """Take over the vectors of a `landed` rule that has other settings."""
    rule = rounds.rule
    saved.vectors.pop("snapshot", None)
    rule.load(saved.vectors, [0.0] * len(rule.parts))
    if "residual" in rule.vectors:
        rule.settle(0.0 if rounds.progress.settled else rule.settings.ahead)
    else:  # the next exchange sends it whole
        saved.settle(1.0)
