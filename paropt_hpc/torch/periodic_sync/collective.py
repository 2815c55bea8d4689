"""One collective of all peers: a header from each, and their messages for one fragment."""

import enum
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch

from paropt_hpc.exchange.reduce_scatter import Combined, cut, reduce_at_owners
from paropt_hpc.torch.backend import work
from paropt_hpc.torch.comm_thread import CommThread
from paropt_hpc.torch.periodic_sync.checks.sketch import SKETCH_BYTES
from paropt_hpc.torch.periodic_sync.kernel_calls import Bytes
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer

_HEADER = struct.Struct(f"<4I{SKETCH_BYTES}s")
HEADER_BYTES = _HEADER.size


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


_REQUESTS = Flag.WANTS_SAVE | Flag.WANTS_STOP


class Header(NamedTuple):
    """Sent before each message, so that no decision needs a collective of its own."""

    flags: int
    stamp: int  # digest of the model and of the number of this collective
    restarts: int = 0  # digest of the tensors that were set by hand
    buffers: int = 0  # digest of the buffers that training reads
    sketch: bytes = b""  # of the parameters; a checkpoint does not keep it


@dataclass
class PendingCollective:
    """A collective that is under way, or has arrived and is not applied yet.

    The methods that start it return the bytes that it sends.
    """

    fragment: int
    tensors: set[int]  # to which it will be applied
    flush: bool = False
    headers: list[Header] = field(default_factory=list)
    messages: list[Bytes] = field(default_factory=list)
    transfer: work.Work = field(default_factory=lambda: work.Done(None))

    def send_to_all(self, link: CommThread, header: Header, message: Bytes | None = None) -> int:
        """Start to send the header to every peer, with the message if there is one."""
        own = _with_header(header, np.empty(0, np.uint8) if message is None else message)

        def transfer() -> None:
            link.swap([own] * link.size, arrived := [np.empty_like(own) for _ in range(link.size)])
            messages = [one[_HEADER.size :] for one in arrived]
            if message is not None:
                messages[link.rank] = message  # a device still has this one
            self._read(arrived, [] if message is None else messages)

        self.transfer = link.start(transfer)
        return (link.size - 1) * own.size

    def send_to_owners(
        self,
        link: CommThread,
        header: Header,
        ranges: list[Bytes],
        reselect: Callable[[list[Bytes]], Bytes],
        sums: list[int],
        *,
        on_this_thread: bool,
    ) -> int:
        """Start to send each range to its owner, and to gather `sums` bytes from the owners.

        `reselect` gives this rank's. If it must run `on_this_thread`, that waits for the ranges.
        """
        ranges = [_with_header(header, one) for one in ranges]
        arrived = [np.empty_like(ranges[link.rank]) for _ in range(link.size)]

        def combine(_: object) -> Combined | None:
            self._read(arrived, [one[_HEADER.size :] for one in arrived])
            if not self.messages:
                return None
            own, self.messages = reselect(self.messages), [np.empty(sum(sums), np.uint8)]
            return Combined(own, cut(self.messages[0], sums))

        def transfer(peers: object = link) -> None:
            reduce_at_owners(peers, ranges, arrived, combine)

        if on_this_thread:
            transfer(peers := _LastInBackground(link))
            self.transfer = peers.transfers[-1]
        else:
            self.transfer = link.start(transfer)
        to_owners = sum(one.size for one in ranges) - ranges[link.rank].size
        return to_owners + (link.size - 1) * sums[link.rank]

    def apply(self, outer: OuterOptimizer, tensors: set[int] | None = None) -> None:
        """Apply the messages to some tensors, by default all; to none of them twice."""
        tensors = self.tensors if tensors is None else self.tensors & tensors
        if self.messages:
            outer.apply(self.fragment, self.messages, outer.settings.codes(self.flush)[1], tensors)
        self.tensors = self.tensors - tensors

    def ranks_with(self, flag: Flag) -> list[int]:
        """Return the peers that have set a flag."""
        return [rank for rank, header in enumerate(self.headers) if header.flags & flag]

    def all_have(self, flag: Flag) -> bool:
        """Return whether all peers have set a flag."""
        return len(self.ranks_with(flag)) == len(self.headers)

    def differ_in(self, name: str) -> bool:
        """Return whether the peers disagree on a field of the header."""
        return len({getattr(header, name) for header in self.headers}) > 1

    def take_requests(self) -> Flag:
        """Return the strongest request of any peer, and remove all from the headers."""
        strongest = max((header.flags & _REQUESTS for header in self.headers), default=0)
        self.headers = self._without_requests()
        return Flag(strongest)

    def _without_requests(self) -> list[Header]:
        return [one._replace(flags=one.flags & ~int(_REQUESTS)) for one in self.headers]

    def _read(self, arrived: Sequence[Bytes], messages: list[Bytes]) -> None:
        self.headers = [Header(*_HEADER.unpack_from(one.data)) for one in arrived]
        if not (self.ranks_with(Flag.NOT_FINITE | Flag.SAVING) or self.differ_in("stamp")):
            empty = set(self.ranks_with(Flag.EMPTY))
            self.messages = [one for rank, one in enumerate(messages) if rank not in empty]

    def state_dict(self) -> dict[str, Any]:
        """Return a collective that has arrived as plain values and tensors."""
        return {
            "part": self.fragment,
            "tensors": sorted(self.tensors),
            "headers": [header[:4] for header in self._without_requests()],
            "messages": [torch.from_numpy(message) for message in self.messages],
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> "PendingCollective":
        """Return the collective of a `state_dict`."""
        headers = [Header(*header) for header in state["headers"]]
        messages = [message.cpu().numpy().copy() for message in state["messages"]]
        return cls(state["part"], set(state["tensors"]), headers=headers, messages=messages)


class _LastInBackground:
    """Peers whose first swap waits for its result, and whose second does not."""

    def __init__(self, link: CommThread) -> None:
        self._link, self.rank, self.size = link, link.rank, link.size
        self.transfers: list[work.Work] = []

    def swap(self, outgoing: Sequence[Bytes], incoming: Sequence[Bytes]) -> None:
        self.transfers.append(self._link.start(lambda: self._link.swap(outgoing, incoming)))
        if len(self.transfers) == 1:
            self._link.wait()


def _with_header(header: Header, message: Bytes) -> Bytes:
    return np.concatenate([np.frombuffer(_HEADER.pack(*header), np.uint8), message])
