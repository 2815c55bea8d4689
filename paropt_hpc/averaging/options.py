"""From the arguments of an `Averager` to its exchange or its gossip; local."""

from contextlib import suppress
from numbers import Integral, Real
from typing import Any

from paropt_hpc.averaging.methods import ByExchange, ByGossip
from paropt_hpc.comm import Communicator
from paropt_hpc.compress._scaled import DENSITY
from paropt_hpc.errors import ConfigError
from paropt_hpc.gossip.options import Options

METHODS: dict[str, dict[str, Any]] = {
    "topk": {"density": DENSITY, "bits": 2, "hierarchical": True},
    "quantized": {"bits": 4, "hierarchical": True},
    "gossip": {"topology": "mesh", "bits": 4, "hierarchical": True, "pairwise_weights": True},
}
# A default that differs from a False that a caller has given.
FALSE: Any = type("Default", (int,), {"__repr__": lambda _: "False"})(0)

_ONLY_FOR = {
    "topk": ("density", "warmup_steps"),
    "gossip": ("topology", "overlap", "mixing_momentum", "exact", "pairwise_weights"),
}


def given_of(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments that say anything; False does so only against a method."""
    settings = METHODS.get(str(arguments["method"]), {})
    return {
        name: one
        for name, one in arguments.items()
        if one is not None and one is not FALSE and (one is not False or name in settings)
    }


def with_settings(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options with all that their method sets."""
    return METHODS.get(options.get("method", ""), {}) | options


def sets_own_density(options: dict[str, Any]) -> bool:
    """Return whether the given options stand for Top-k's closed loop."""
    is_fixed = options.keys() & {"density", "bits", "warmup_steps"}
    return options.get("method") == "topk" and not is_fixed


def method_for(comm: Communicator, arguments: dict[str, Any]) -> ByExchange | ByGossip:
    """Return what the arguments stand for, or raise ConfigError."""
    name, given = arguments["method"], given_of(arguments)
    if name is None:
        return _built(comm, arguments)
    if not isinstance(name, str) or name not in METHODS:
        raise ConfigError(f"method must be 'topk', 'quantized', 'gossip' or None, got {name!r}")
    for other, options in _ONLY_FOR.items():
        if other != name and (foreign := [one for one in options if one in given]):
            raise ConfigError(
                f"method={name!r} takes no {' and no '.join(foreign)}; leave that out, or pass "
                f"method={other!r}"
            )

    def without(*dropped: str) -> ByExchange | ByGossip:
        kept = {key: one for key, one in METHODS[name].items() if key not in dropped}
        return _built(comm, arguments | kept | given, adapts=sets_own_density(given))

    if name != "gossip":
        return without()
    # A graph may be directed, change from step to step, or have a row for each rank.
    with suppress(ConfigError):
        return without()
    for also in (), ("bits",), ("hierarchical",), ("hierarchical", "bits"):
        with suppress(ConfigError):
            return without("pairwise_weights", *also)
    return without("pairwise_weights", "bits")  # for the error that the given arguments cause


def _built(
    comm: Communicator, options: dict[str, Any], *, adapts: bool = False
) -> ByExchange | ByGossip:
    _check_types(options)
    density, bits, steps = options["density"], options["bits"], options["warmup_steps"]
    if steps is not None and density is None:
        raise ConfigError(f"warmup_steps={steps} is for Top-k; pass a density too, or leave it out")
    if options["topology"] is None:
        for name in filter(options.get, _ONLY_FOR["gossip"]):
            raise ConfigError(
                f"{name}={options[name]} is for gossip; pass a topology too, or leave it out"
            )
        steps, is_named = None if steps is None else int(steps), bool(options["method"])
        return ByExchange(
            comm, density, bits, options["hierarchical"], steps, by_arrays=is_named, adapts=adapts
        )
    if density is not None:
        raise ConfigError(
            f"density={density} and topology exclude each other; compress gossip with bits=4"
        )
    rest: Any = {name: bool(options[name]) for name in ("overlap", "exact", "pairwise_weights")}
    rest |= {"momentum": options["mixing_momentum"], "hierarchical": options["hierarchical"]}
    given = Options(options["topology"], bits, **rest)
    return ByGossip(comm, given, by_arrays=bool(options["method"]))


def _check_types(options: dict[str, Any]) -> None:
    for name, kind in ("density", Real), ("bits", Real), ("warmup_steps", Integral):
        if isinstance(value := options[name], bool) or not isinstance(value, kind | None):
            expected = "a number" if kind is Real else "an integer"
            raise ConfigError(f"{name} must be {expected} or None, got {value!r}")
    for name in "hierarchical", "exact", "pairwise_weights":
        if options[name] not in (None, False, True):
            raise ConfigError(f"{name} must be True, False or None, got {options[name]!r}")
