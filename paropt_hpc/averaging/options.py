"""The arguments of an `Averager`: which are given, and whether they fit together; local."""

from numbers import Integral, Real
from typing import Any

from paropt_hpc.averaging.allreduce_step import AllreduceStep
from paropt_hpc.averaging.gossip_step import GossipStep
from paropt_hpc.averaging.methods import METHODS, Given, fixes_top_k, without_method
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce.rounded_entries import checked_rtol
from paropt_hpc.errors import ConfigError

# A default that differs from a False that a caller has given.
FALSE: Any = type("Default", (int,), {"__repr__": lambda _: "False"})(0)


def given_of(arguments: dict[str, Any]) -> Given:
    """Return the arguments that say anything; False does so only against a method."""
    defaults = _defaults_of(str(arguments["method"]))
    return {
        name: one
        for name, one in arguments.items()
        if one is not None and one is not FALSE and (one is not False or name in defaults)
    }


def with_settings(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options with all that their method sets."""
    return _defaults_of(options.get("method", "")) | options


def sets_own_density(options: dict[str, Any]) -> bool:
    """Return whether the given options stand for Top-k's closed loop."""
    return options.get("method") == "topk" and not fixes_top_k(options)


def method_for(comm: Communicator, arguments: dict[str, Any]) -> AllreduceStep | GossipStep:
    """Return what the arguments stand for, or raise ConfigError."""
    name = arguments["method"]
    given = given_of(arguments)
    _check_tolerance(arguments.get("rtol"), given)
    if name is None:
        _check_types(arguments)
        _check_pairs(arguments)
        return without_method(comm, {key: one for key, one in arguments.items() if one is not None})
    if not isinstance(name, str) or name not in METHODS:
        raise ConfigError(f"method must be 'topk', 'quantized', 'gossip' or None, got {name!r}")
    for other, method in METHODS.items():
        if other != name and (foreign := [one for one in method.own_arguments if one in given]):
            raise ConfigError(
                f"method={name!r} takes no {' and no '.join(foreign)}; leave that out, or pass "
                f"method={other!r}"
            )
    _check_types(arguments)
    return METHODS[name].build(comm, given)


def _defaults_of(method: str) -> Given:
    return METHODS[method].defaults if method in METHODS else {}


def _check_tolerance(rtol: object, given: Given) -> None:
    others = [name for name in given if name not in ("rtol", "hierarchical")]
    if checked_rtol(rtol) and others:
        raise ConfigError(
            f"rtol={rtol} and {' and '.join(others)} exclude each other, since only rtol bounds "
            "the error of every call; pass a method for SGD, or rtol alone for other loops"
        )


def _check_pairs(options: dict[str, Any]) -> None:
    density = options["density"]
    if (steps := options["warmup_steps"]) is not None and density is None:
        raise ConfigError(f"warmup_steps={steps} is for Top-k; pass a density too, or leave it out")
    if options["topology"] is None:
        for name in filter(options.get, METHODS["gossip"].own_arguments):
            raise ConfigError(
                f"{name}={options[name]} is for gossip; pass a topology too, or leave it out"
            )
    elif density is not None:
        raise ConfigError(
            f"density={density} and topology exclude each other; compress gossip with bits=4"
        )


def _check_types(options: dict[str, Any]) -> None:
    for name, kind in ("density", Real), ("bits", Real), ("warmup_steps", Integral):
        if isinstance(value := options[name], bool) or not isinstance(value, kind | None):
            expected = "a number" if kind is Real else "an integer"
            raise ConfigError(f"{name} must be {expected} or None, got {value!r}")
    for name in "hierarchical", "exact", "pairwise_weights":
        if options[name] not in (None, False, True):
            raise ConfigError(f"{name} must be True, False or None, got {options[name]!r}")
