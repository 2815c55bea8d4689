"""One collective of all peers: a header from each, and their messages for one part."""

import enum
import functools
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch

from paropt_hpc.exchange.owners import Combined, reduce_at_owners
from paropt_hpc.torch import work
from paropt_hpc.torch.link import Link
from paropt_hpc.torch.periodic_sync.passes import Bytes
from paropt_hpc.torch.periodic_sync.rule import Rule

_HEADER = struct.Struct("<4I")


class Flag(enum.IntFlag):
    """What a rank says of itself."""

    NONE = 0
    DONE = 1  # it is in `synchronize`, and takes part until all are
    EMPTY = 2  # it has no changes; its message is to be ignored
    NOT_FINITE = 4
    SAVING = 8
    LOADED = 16  # it has new weights
    WANTS_SAVE = 32
    WANTS_STOP = 64


_WISHES = Flag.WANTS_SAVE | Flag.WANTS_STOP


class Header(NamedTuple):
    """Sent before each message, so that no decision needs a collective of its own."""

    flags: int
    stamp: int  # digest of the model and of the number of this collective
    restarts: int = 0  # digest of the tensors that were set by hand
    buffers: int = 0  # digest of the buffers that training reads


@dataclass
class Flight:
    """A collective that is under way, or has arrived and is not applied yet."""

    part: int
    tensors: set[int]  # to which it will be applied
    flush: bool = False
    headers: list[Header] = field(default_factory=list)
    messages: list[Bytes] = field(default_factory=list)
    transfer: work.Work = field(default_factory=lambda: work.Done(None))

    def ranks_with(self, flag: Flag) -> list[int]:
        """Return the peers that have set a flag."""
        return [rank for rank, header in enumerate(self.headers) if header.flags & flag]

    def all_have(self, flag: Flag) -> bool:
        """Return whether all peers have set a flag."""
        return len(self.ranks_with(flag)) == len(self.headers)

    def take_wishes(self) -> Flag:
        """Return the strongest wish of any peer, and remove all from the headers."""
        strongest = max((header.flags & _WISHES for header in self.headers), default=0)
        self.headers = self._without_wishes()
        return Flag(strongest)

    def _without_wishes(self) -> list[Header]:
        return [one._replace(flags=one.flags & ~int(_WISHES)) for one in self.headers]

    def differ_in(self, name: str) -> bool:
        """Return whether the peers disagree on a field of the header."""
        return len({getattr(header, name) for header in self.headers}) > 1

    def apply(self, rule: Rule, tensors: set[int] | None = None) -> None:
        """Apply the messages to some tensors, by default all; to none of them twice."""
        tensors = self.tensors if tensors is None else self.tensors & tensors
        if self.messages and rule.settings.streams:
            rule.apply(self.part, self.messages, rule.settings.codes(self.flush)[1], tensors)
        self.tensors = self.tensors - tensors

    def start(
        self, link: Link, rule: Rule, header: Header, message: Bytes | None, seed: int
    ) -> int:
        """Start the collective, with zeros in place of no message; return the bytes it sends."""
        comm, codes = link.comm, rule.settings.codes(self.flush)
        sizes = rule.range_bytes(self.part, codes[0]) if rule.settings.streams else [0]
        message = np.zeros(sum(sizes), np.uint8) if message is None else message
        head = np.frombuffer(_HEADER.pack(*header), np.uint8)
        ranges = [
            np.concatenate([head, one])
            for one in np.split(message, np.cumsum(sizes[:-1], dtype=int))
        ]
        if rule.settings.owners == 1:
            self.transfer = link.start(lambda: self._swap(link, ranges * comm.size))
            return (comm.size - 1) * ranges[0].size
        sums = rule.range_bytes(self.part, codes[1])
        reselect = functools.partial(rule.reselect, self.part, comm.rank, codes=codes, seed=~seed)
        self.transfer = link.start(lambda: self._relay(link, ranges, reselect, sums))
        to_owners = sum(one.size for one in ranges) - ranges[comm.rank].size
        return to_owners + (comm.size - 1) * sums[comm.rank]

    def _swap(self, link: Link, outgoing: list[Bytes]) -> None:
        link.swap(outgoing, arrived := _buffers([outgoing[link.rank].size] * link.size))
        self._read(arrived)

    def _read(self, arrived: Sequence[Bytes]) -> None:
        self.headers = [Header(*_HEADER.unpack_from(one.data)) for one in arrived]
        if not (self.ranks_with(Flag.NOT_FINITE | Flag.SAVING) or self.differ_in("stamp")):
            empty = set(self.ranks_with(Flag.EMPTY))
            self.messages = [
                one[_HEADER.size :] for rank, one in enumerate(arrived) if rank not in empty
            ]

    def _relay(
        self,
        link: Link,
        ranges: list[Bytes],
        reselect: Callable[[list[Bytes]], Bytes],
        sums: list[int],
    ) -> None:
        """Send each range to its owner, and gather the largest sums of all owners."""

        def combine(arrived: Sequence[Bytes]) -> Combined | None:
            self._read(arrived)
            return Combined(reselect(self.messages), _buffers(sums)) if self.messages else None

        arrived = _buffers([ranges[link.rank].size] * link.size)
        if results := reduce_at_owners(link, ranges, arrived, combine):
            self.messages = [np.concatenate(results)]

    def state_dict(self) -> dict[str, Any]:
        """Return a collective that has arrived as plain values and tensors."""
        return {
            "part": self.part,
            "tensors": sorted(self.tensors),
            "headers": [tuple(header) for header in self._without_wishes()],
            "messages": [torch.from_numpy(message) for message in self.messages],
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> "Flight":
        """Return the collective of a `state_dict`."""
        headers = [Header(*header) for header in state["headers"]]
        messages = [message.cpu().numpy().copy() for message in state["messages"]]
        return cls(state["part"], set(state["tensors"]), headers=headers, messages=messages)


def _buffers(sizes: list[int]) -> list[Bytes]:
    return [np.empty(size, np.uint8) for size in sizes]
