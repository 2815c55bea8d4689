"""A record as the result of ``state_dict``, and the versions of both.

``torch.distributed.checkpoint.load`` reads exactly the keys that a fresh object's ``state_dict``
has, and fails if one is missing. So the keys must not depend on the step, and must all exist in
version 1. The large tensors stand under those keys. The rest of the record is one tuple, which
PyTorch stores whole, under a key that every rank had: ``optimizer.param_groups.0.params``. That
includes a large frozen base, for which stored checkpoints have no keys.
"""

from typing import Any

import torch
from torch import Tensor

from paropt_hpc._util.nested import converted, get, leaves, put
from paropt_hpc.errors import DataError
from paropt_hpc.kernels.block_sync import BLOCK
from paropt_hpc.runs.formats import Format
from paropt_hpc.torch.periodic_sync.rounds import Rounds
from paropt_hpc.torch.periodic_sync.state.record import Record, Records, check_roles

_RESIDUAL = ("exchange", "compressor", "residual")


def _from_version_1(state: dict[str, Any]) -> Record:
    outer = None
    if old := state.get("outer"):
        vectors = {name: old[name] for name in ("common", "momentum") if name in old}
        vectors |= {path[-1]: value for path, value in leaves(old) if path[-1] == "residual"}
        outer = {
            "settings": None,
            "vectors": vectors,
            "ahead": [float(old.get("anticipated", 0))],
            "progress": {
                "steps": int(state["steps"]),
                "settled": not state["ahead"],
                "resting": False,
            },
            "flight": None,
            "restarts": {},
            "edits": {},
            "exchange": old.get("exchange"),
        }
    own = {"model": state["model"], "optimizer": {"state": {}} | state["optimizer"], "outer": outer}
    return own | {"frozen": {}, "outside": [], "steps": 0, "roles": None}


FORMAT = Format("PeriodicSync", 2, {1: _from_version_1})


class Layout:
    """Arranges the records of one rank; create it before the first step."""

    def __init__(self, records: Records, rounds: Rounds | None) -> None:
        self._records = records
        self._compresses = rounds is not None and rounds.outer.settings.kept < BLOCK
        exchange = rounds and rounds.scheme.state_dict()
        self._exchange_keys = [path for path, _ in leaves(exchange or {}, ("exchange",))]

    def arrange(self, record: Record, rank: int) -> dict[str, Any]:
        """Return the ``state_dict`` for a record."""
        base, outer = self._records.model.base, record["outer"]
        own: dict[str, Any] = {
            "model": {name: value for name, value in record["model"].items() if name not in base},
            "optimizer": {"state": self._optimizer_state(record["optimizer"]["state"])},
            "outer": self._outer(outer) if outer else {},
        }
        places = {id(value): path for path, value in leaves(own) if isinstance(value, Tensor)}
        links = [(path, places[id(value)]) for path, value in leaves(record) if id(value) in places]
        rest = converted(record, Tensor, lambda tensor: tensor)
        for path, _ in links:
            put(rest, path, None)
        groups = [dict(group) for group in record["optimizer"]["param_groups"]] or [{}]
        groups[0]["params"] = (FORMAT.stamped(rest | {"links": links}),)
        own["optimizer"]["param_groups"] = groups
        progress = outer["progress"] if outer else {"steps": 0, "settled": True}
        return {"steps": progress["steps"], "ahead": not progress["settled"], f"rank{rank}": own}

    def _optimizer_state(self, state: dict[str, Any]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        present = dict(leaves(state))
        for path, slot in leaves(self._records.optimizers.slots):
            value = present.get(path)
            if not (
                isinstance(slot, Tensor)
                and isinstance(value, Tensor)
                and (value.shape, value.dtype) == (slot.shape, slot.dtype)
            ):
                value = converted(slot, Tensor, lambda meta: torch.zeros_like(meta, device="cpu"))
            put(found, path, value)
        return found

    def _outer(self, outer: dict[str, Any]) -> dict[str, Any]:
        vectors, present = outer["vectors"], dict(leaves(outer))
        found = {name: vectors[name] for name in ("common", "momentum") if name in vectors}
        found["anticipated"] = outer["ahead"][0]
        for path in self._exchange_keys:
            put(found, path, present.get(path))
        if self._compresses:
            put(found, _RESIDUAL, vectors["residual"])
        return found


def record_of(
    state: dict[str, Any], rank: int, source: object = "the state", roles: list[int] | None = None
) -> Record:
    """Return the record of a rank from a ``state_dict`` of any version, for these `roles`."""
    if (own := state.get(f"rank{rank}")) is None:
        raise DataError(f"{source} has no rank{rank}; every rank must save and load its own")
    rest = own["optimizer"]["param_groups"][0]["params"]
    if not (rest and isinstance(rest[0], dict)):
        return FORMAT.read(own | {"steps": state["steps"], "ahead": state["ahead"]}, source)
    record = converted(FORMAT.read(rest[0], source), Tensor, lambda tensor: tensor)
    check_roles(record["roles"], roles or record["roles"])
    for path, place in record.pop("links"):
        try:
            put(record, path, get(own, place))
        except KeyError:
            raise DataError(
                f"{source} lacks {'.'.join(map(str, place))}; create model, optimizers and "
                "PeriodicSync as when it was saved, or read all of it by sync.load(folder)"
            ) from None
    return record
