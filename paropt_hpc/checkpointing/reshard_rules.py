"""The rules that a user can name for a value that differs between ranks, and their arithmetic."""

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.arrays.axis_order import Order
from paropt_hpc.checkpointing.deserialize import deserialized
from paropt_hpc.checkpointing.serialize import Leaf, described
from paropt_hpc.errors import ConfigError

CHOICES = '"sum", "mean", "first", "own", "reset", "concatenate" or ("concatenate", axis)'


class Rule(NamedTuple):
    """One of `CHOICES`."""

    verb: str
    axis: int = 0

    def __str__(self) -> str:
        """Return it as a user writes it."""
        return f'("{self.verb}", {self.axis})' if self.axis else f'"{self.verb}"'


Rules = Mapping[str | int, Rule]  # by a key or position in the state, or by the name of a node


def parsed_rules(given: Any) -> Rules:
    """Return the rules in the argument ``redistribute``, or raise ConfigError."""
    if not (given is None or isinstance(given, Mapping)):
        raise ConfigError(
            f'redistribute must be rules by name, such as {{"hits": "sum"}}, got {given!r:.80}; '
            "only paropt_hpc.Checkpointer also takes a function, which you pass without calling it"
        )
    rules = {}
    for name, rule in (given or {}).items():
        match name, rule:
            case str() | int(), str("sum" | "mean" | "first" | "own" | "reset" | "concatenate"):
                rules[name] = Rule(rule)
            case str() | int(), [str("concatenate"), int(axis)]:
                rules[name] = Rule("concatenate", axis)
            case _:
                raise ConfigError(
                    f"redistribute has {name!r}: {rule!r:.80}; give a key, a position or a path of "
                    f"the state one of {CHOICES}"
                )
    return rules


def as_argument(rules: Rules) -> str:
    """Return the text that passes these rules."""
    items = (f"{json.dumps(name, ensure_ascii=False)}: {rule}" for name, rule in rules.items())
    return f"redistribute={{{', '.join(items)}}}"


def numbers_of(leaf: Leaf, name: str, order: Order) -> Callable[[slice], Any]:
    """Return what reads the entries in this order; raise ConfigError unless they are numbers."""
    if not leaf.is_numeric:
        raise ConfigError(f"{name} is no number on some saved rank; give it another rule")
    return leaf.stored_in(order).read or (lambda _: leaf.load())


def total(first: Leaf, terms: Iterable[Leaf], name: str) -> Any:
    """Return the sum of numbers or arrays, which is zero without any, in the form of `first`."""
    reads = (numbers_of(one, name, first.stored_order) for one in terms)
    values = (read(slice(0, first.size)) for read in reads)
    if first.read is None:
        return sum((np.asarray(one).item() for one in values), type(first.load())())
    dtype = np.dtype(first.dtype)
    wide = {"u": np.uint64, "i": np.int64, "c": np.complex128}.get(dtype.kind, np.float64)
    exact: Any = sum(values, np.zeros(first.size, wide))
    dtype = dtype if exact.dtype == wide else exact.dtype  # another rank has had floats
    with np.errstate(over="ignore"):
        result = exact.astype(dtype)
    if (result != exact if dtype.kind in "iu" else np.isinf(result) > np.isinf(exact)).any():
        raise ConfigError(
            f"the sum of {name} is too large for {dtype}; resume on the saved number of ranks, and "
            "convert it to a wider dtype"
        )
    return deserialized(first._replace(dtype=str(dtype), read=result.__getitem__), None)


def total_by_key(terms: Iterable[Mapping[Any, Any]]) -> dict[Any, Any]:
    """Return the sum of dicts in which a missing key counts as zero."""
    found: dict[Any, Any] = {}
    for key, value in (item for one in terms for item in one.items()):
        if isinstance(value, Mapping):
            found[key] = total_by_key([found.get(key, {}), value])
        elif described(value, repr(key)).is_numeric:
            found[key] = found.get(key, 0) + value
        else:
            raise ConfigError(f'the rule "sum" needs numbers, got {value!r:.80}; name another')
    return found


def overlaps(saved: Any, wanted: Any, rank: int) -> dict[int, slice]:
    """Return what a rank takes of each saved part, by the lengths of the old and the new parts.

    If the `wanted` lengths have another total, the parts are those of `numpy.array_split`.
    """
    if wanted.sum() != saved.sum():
        cells, extra = divmod(saved.sum(), len(wanted))
        wanted = cells + (np.arange(len(wanted)) < extra)
    low, high = wanted[:rank].sum(), wanted[: rank + 1].sum()
    firsts = np.cumsum(saved) - saved
    taken = np.flatnonzero((firsts < high) & (firsts + saved > low)).tolist()
    return {one: slice(max(0, low - firsts[one]), high - firsts[one]) for one in taken}


def joined(first: Leaf, parts: Iterable[tuple[Leaf, slice]], axis: int, name: str) -> Any:
    """Return ranges of arrays as one, in the library and the order in memory of `first`."""
    before = (slice(None),) * (axis % len(first.shape))
    arrays = [leaf.load()[*before, cells] for leaf, cells in parts]
    leaf = described(np.concatenate(arrays or [first.load()[*before, :0]], axis), name)
    leaf = leaf._replace(order=first.order, origin=first.origin, detail=first.detail)
    return deserialized(leaf, None)
