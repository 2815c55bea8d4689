"""Tensors that a rank's file leaves out, since another file of the checkpoint has them.

Frozen tensors are in files beside the checkpoints, which are written once for as long as their
values stay. A tensor that the first rank of a disk has too is only in the file of that rank.
"""

import copy
import hashlib
import json
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch
from torch import Tensor, nn

from paropt_hpc._util.nested import KeyPath
from paropt_hpc.checkpointing.pytree import MAX_DEPTH, too_deep
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs.checksums import Facts, Files, facts_of
from paropt_hpc.runs.file_errors import retrying, status
from paropt_hpc.torch.periodic_sync.state import files
from paropt_hpc.torch.periodic_sync.tensor_consistency import checksums

FROZEN_FILE = re.compile(r"frozen-[0-9a-f]{32}-\d+\.pt")
Tensors = dict[KeyPath, Tensor]
Places = list[tuple[KeyPath, str, str]]  # of a tensor in a record, its file, and its key there


def is_plain(value: Any) -> bool:
    """Return whether it is a tensor that consists of its entries alone."""
    if type(value) not in (Tensor, nn.Parameter):
        return False
    return value.layout == torch.strided and not (value.is_quantized or value.is_meta)


def tensors_in(state: Any, path: KeyPath = (), around: tuple[int, ...] = ()) -> Iterator[KeyPath]:
    """Yield where dicts and lists have plain tensors; raise ConfigError if they are too deep."""
    if is_plain(state):
        yield path
    elif isinstance(state, dict | list | tuple) and id(state) not in around:
        if len(path) > MAX_DEPTH:
            raise too_deep(f"the state of {path[1]}")
        for key, item in state.items() if isinstance(state, dict) else enumerate(state):
            found = list(tensors_in(item, (*path, key), (*around, id(state))))
            yield from found if type(key) in (str, int) and not isinstance(state, tuple) else ()


def replaced(state: Any, values: Mapping[KeyPath, Any]) -> Any:
    """Return a state with other values at these places; only their containers are copied."""
    if not values or () in values:
        return values.get((), state)
    below: dict[Any, dict[KeyPath, Any]] = {}
    for (key, *rest), value in values.items():
        below.setdefault(key, {})[tuple(rest)] = value
    result = copy.copy(state)  # keeps its class, and the attributes of a module's state
    for key, own in below.items():
        result[key] = replaced(state[key], own)
    return result


def keys_of(tensors: Tensors) -> dict[KeyPath, str]:
    """Return for each tensor a text that stands for its place, its form and its values."""
    found = zip(tensors.items(), checksums(tensors.values()), strict=True)
    return {
        path: hashlib.sha256(f"{path} {one.dtype} {one.shape} {crc}".encode()).hexdigest()[:24]
        for (path, one), crc in found
    }


def common_with(comm: Communicator, keeper: int, tensors: Tensors) -> list[KeyPath]:
    """Return those that the `keeper` has with the same values, none on that rank; collective."""
    if comm.size == 1:
        return []
    with comm.raise_on_all_ranks():
        keys = keys_of(tensors)
    is_keeper = comm.rank == keeper
    offered = set(comm.gather_texts(" ".join(keys.values()) * is_keeper)[keeper].split())
    return [] if is_keeper else [path for path, key in keys.items() if key in offered]


class FrozenFiles:
    """The files of frozen tensors in a folder, as far as this rank has written or read them.

    Those of an `earlier` folder are linked if possible, for a script that saves in a new one each
    time.
    """

    def __init__(self, folder: Path, earlier: "FrozenFiles | None" = None) -> None:
        self._folder = folder
        self._names: dict[str, str] = dict(earlier._names) if earlier else {}  # by key
        self._facts: Files = dict(earlier._facts) if earlier else {}
        self._origin = earlier._folder if earlier else folder

    def note(self, places: Places, facts: Callable[[str], Facts]) -> None:
        """Learn of the files of a checkpoint whose checksums are right; local."""
        for _, name, key in places:
            self._names[key], self._facts[name] = name, facts(name)

    def store(self, comm: Communicator, keeper: int, tensors: Tensors) -> tuple[Places, Files]:
        """Write those tensors that no file has yet, and return where all are; collective."""
        with comm.raise_on_all_ranks():
            keys = keys_of(tensors)
            known = {key: self._names[key] for key in keys.values() if key in self._names}
            present = set(filter(self._is_present, set(known.values())))
            new = {key: tensors[at] for at, key in keys.items() if known.get(key) not in present}
        name, facts = self._write_once(comm, keeper, new)
        self._names = known | dict.fromkeys(new, name)
        self._facts = {one: self._facts[one] for one in present} | ({name: facts} if new else {})
        return [(path, self._names[key], key) for path, key in keys.items()], dict(self._facts)

    def _is_present(self, name: str) -> bool:
        path = self._folder / name
        if self._origin != self._folder:
            with suppress(OSError):  # another rank was first, or it is written anew
                os.link(self._origin / name, path)
        return (found := status(path)) is not None and found.st_size == self._facts[name]["bytes"]

    def _write_once(
        self, comm: Communicator, keeper: int, new: dict[str, Tensor]
    ) -> tuple[str, Facts]:
        """Let the first rank of a disk write what several have, and return that file."""
        request = f"{keeper} {hashlib.sha256(' '.join(new).encode()).hexdigest()}" if new else ""
        requests = comm.gather_texts(request)
        if not any(requests):
            return "", {}
        writer, written = requests.index(request), None
        with comm.raise_on_all_ranks():
            if new and writer == comm.rank:
                path = self._folder / f"frozen-{uuid4().hex}-{comm.rank:05d}.pt"
                written = path.name, _write(path, new)
        name, facts = json.loads(comm.gather_texts(json.dumps(written))[writer]) or ("", {})
        return name, facts


def _write(path: Path, tensors: Collection[str]) -> Facts:
    try:
        retrying(partial(files.write, path, tensors), path, "write")
        return facts_of(path)
    except (OSError, DataError) as error:
        with suppress(OSError):
            path.unlink()  # it would keep a full disk full
        raise DataError(f"cannot save the frozen parameters: {error}") from None
