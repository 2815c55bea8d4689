"""What `compress_gradients` returns: the counters, and a state that also fits other chunks.

A state has other chunks if the script has changed the size of DDP's buckets, or if release 0.4.0
has stored it. It is then carried over parameter by parameter.
"""

import numbers
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from paropt_hpc._util.integers import as_int
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.exchange.choose_bits import STEPS, WHOLE, overhead
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.kernels.few_bits import ROW, padded
from paropt_hpc.runs import check_agreement
from paropt_hpc.runs.formats import Format
from paropt_hpc.torch.comm_thread import shared
from paropt_hpc.torch.compression import auto_bits, low_rank, quantizer
from paropt_hpc.torch.compression.chunk_reducer import ChunkReducer
from paropt_hpc.torch.compression.chunks import Chunk, Piece
from paropt_hpc.torch.compression.replica_group import Ranks
from paropt_hpc.torch.compression.streams import Lane
from paropt_hpc.torch.private_api import keys_being_loaded

# Version 1 does not say which pieces its chunks have; they follow from the model.
# Version 2 has no late or held entries below 2 bits.
# Version 3 does not monitor the zeros, so its choice of bits is final.
_MIGRATIONS: dict[int, Any] = {1: lambda record: record | {"pieces": None}, 2: dict, 3: dict}
_FORMAT = Format("state of compress_gradients", 4, _MIGRATIONS)


class ByParameter:
    """The second moments and residuals of a `node`, whose ranks each have a shard of a chunk."""

    def __init__(self, lane: Lane, node: Communicator) -> None:
        self._lane, self._node = lane, node
        self._steps: Counter[str] = Counter()
        self._vectors: dict[str, Tensor] = {}  # two rows each

    def read(self, chunks: Sequence[Chunk], stored: Mapping[str, Any], *, is_padded: bool) -> None:
        """Take the states of some chunks from this rank and its node; collective over the node."""
        for name, _, stop in (piece for chunk in chunks for piece in chunk.pieces):
            if name not in self._vectors or self._vectors[name].shape[1] < stop:
                self._vectors[name] = torch.zeros(
                    2, padded(stop), dtype=torch.bfloat16, device="cpu"
                )
        for chunk in chunks:
            lengths = [padded(one.entries) if is_padded else one.entries for one in chunk.pieces]
            vectors = self._gathered(stored.get(chunk.name), sum(lengths), chunk.number)
            steps = stored.get(chunk.name, {}).get("steps", 0)
            for piece, entries in zip(chunk.pieces, vectors.split(lengths, 1), strict=True):
                self._steps[piece.parameter] = max(self._steps[piece.parameter], steps)
                self._vectors[piece.parameter][:, piece.start :][:, : entries.shape[1]] = entries

    def written(self, chunk: Chunk) -> dict[str, Any]:
        """Return this rank's state for a chunk; entries that were not stored are zero."""
        vectors, at = torch.zeros(2, chunk.entries, dtype=torch.bfloat16, device="cpu"), 0
        for name, start, stop in chunk.pieces:
            found = self._vectors.get(name, vectors[:, :0])[:, start : padded(stop)]
            vectors[:, at : at + found.shape[1]] = found
            at += padded(stop - start)
        square, residual = (one[self._lane.nodes.shard_of(at)].clone() for one in vectors)
        steps = max(self._steps[piece.parameter] for piece in chunk.pieces)
        return {"square": square, "residual": residual, "owned": square[:0], "steps": steps}

    def _gathered(self, saved: Mapping[str, Any] | None, n: int, turn: int) -> Tensor:
        vectors = torch.zeros(2, padded(n), dtype=torch.float32, device="cpu")
        square, residual = vectors[:, self._lane.nodes.shard_of(padded(n))]
        if saved and len(saved["square"]) == len(square):  # else the model has changed
            peers = self._lane.peers
            square.copy_(saved["square"])
            residual[: len(saved["residual"])] = saved["residual"]
            # An owner's error is one of the mean, to which this rank gives a share of its own.
            owned = residual[ranges_of(len(square), peers.size, ROW, turn)[peers.rank]]
            if len(saved["owned"]):
                owned += peers.size * saved["owned"][: len(owned)].float().cpu()
        self._node.allreduce(vectors.view(-1).numpy())
        return vectors[:, :n]


def check_bits(bits: Any) -> Any:
    """Return "auto" or a built-in number; raise ConfigError unless these bits can be asked for."""
    bits = as_int(bits)
    is_number = hasattr(bits, "__index__") or isinstance(bits, numbers.Real)
    if is_number and not isinstance(bits, bool) and bits in STEPS:
        return float(bits) if bits < 1 else int(bits)
    if bits != "auto":
        raise ConfigError(
            f'bits must be "auto", 0.25, 0.5, 1, 2, 3, 4, 8, or 32 for whole gradients, '
            f"got {bits!r}"
        )
    return bits


def check_start(steps: Any) -> int:
    """Return the steps of the warm-up; raise ConfigError unless they are a count."""
    steps = as_int(steps)
    if not isinstance(steps, int) or isinstance(steps, bool) or steps < 0:
        raise ConfigError(
            f"start_steps must be a whole number of at least 0, got {steps!r}; leave it out for "
            f"{WARM_UP_STEPS}"
        )
    return int(steps)


class GradientCompression:
    """The state of `compress_gradients` on this rank.

    Every rank saves and loads its own, by ``torch.distributed.checkpoint``, by `Checkpointer`, or
    as a ``state_dict``. The same ranks then continue to the bit. Without it, or on other ranks,
    the state starts anew, as in the first step of a run.

    Attributes
    ----------
    bits : int or float
        In which gradients travel between nodes; 32 stands for whole ones. It may be set between two
        steps, to the same number on all ranks. Each new number below 2 begins with a warm-up.
    bytes_sent : int
        By this rank to other nodes; for whole gradients, as a ring would send them.
    seconds_waited : float
        By this rank for the exchange, after its backward passes. On a GPU the host does not wait,
        except while ``"auto"`` measures.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        device: torch.device,
        bits: Any,
        agreeing: dist.ProcessGroup | None = None,
        start_steps: int = WARM_UP_STEPS,
    ) -> None:
        ranks = Ranks(group, agreeing)
        agreed = {"the bits of compress_gradients": str(bits), "its start_steps": str(start_steps)}
        check_agreement(ranks.agreeing(), agreed)
        self.averager = ChunkReducer(ranks, device, bits, start_steps)
        self._automatic = bits == "auto"
        self.bytes_sent, self.seconds_waited = 0, 0.0
        self._key = f"rank{dist.get_rank()}"  # a script may save after destroying its group
        self._assigned = False  # whether the script has set the bits since the call
        self._loaded: dict[str, Any] = {}  # until the next step takes it over
        self.averager.resume = self._take_over

    @property
    def bits(self) -> float:
        """In which gradients travel between nodes now."""
        return self.averager.bits

    @bits.setter
    def bits(self, bits: float) -> None:
        bits = check_bits(bits)
        if isinstance(bits, str):
            raise ConfigError(
                'expected a number of bits, got "auto"; pass that to compress_gradients'
            )
        if self.averager.lanes:
            self.averager.use(bits)
            self._assigned = True
            if self._loaded:
                self._loaded |= {"bits": self.bits, "assigned": True}

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "the state of compress_gradients holds threads and communicators, so it cannot be "
            "pickled or copied; save state.state_dict() on each rank"
        )

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, on the host; local, but waits for late entries."""
        key, known = self._key, keys_being_loaded()
        if known and not any(one.rpartition(".")[2] == key for one in known):
            return {}  # torch.distributed.checkpoint would demand a key that fewer ranks lack
        averager = self.averager
        averager.settle()
        monitor = averager.zero_monitor
        record = self._loaded or {
            "bits": None if averager.trial or not averager.lanes else self.bits,
            "assigned": self._assigned,
            "layout": averager.ranks.layout(),
            "counters": (self.bytes_sent, self.seconds_waited),
            "pieces": _described(averager.chunks),
            "zero watch": monitor and monitor.state_dict(needs_8_bits=averager.needs_8_bits()),
            **averager.compressor.state_dict(),
        }
        # torch.distributed.checkpoint stores a tuple whole, so its content may change.
        return {key: (_FORMAT.stamped(record),)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state; call it on all ranks, which compare theirs in the next step."""
        if not all(key.startswith("rank") and isinstance(state[key], tuple) for key in state):
            raise DataError(
                f"expected a state of compress_gradients, got the keys {list(state)[:5]}"
            )
        self.averager.settle()
        own = state.get(self._key)
        self._loaded = _FORMAT.read(own[0], "the loaded state") if own else {}
        self.bytes_sent, self.seconds_waited = self._loaded.get("counters", (0, 0.0))
        self.averager.resume = self._take_over
        if self.averager.lanes:
            self.averager.bits = self._bits_of(self._loaded) or self.bits

    def _bits_of(self, record: dict[str, Any]) -> float:
        """Return the bits of a loaded state if they replace those of the call, else 0."""
        return (record.get("bits") or 0) if self._automatic or record.get("assigned") else 0

    def _take_over(self) -> None:
        """Continue from the loaded state if all ranks have theirs, else from zero; collective."""
        averager, ranks = self.averager, self.averager.ranks
        record, self._loaded = self._loaded, {}
        own = not self._fits(record), bool(record), self._bits_of(record), record.get("assigned", 0)
        lacks, any_loaded, bits, assigned = ranks.largest(own)
        if lacks and any_loaded:
            ranks.say("the loaded state is of other ranks, or some lack theirs; it starts afresh")
        if bits:
            averager.use(check_bits(bits if bits < 1 else int(bits)))
            self._assigned = bool(assigned)
            if bits == WHOLE and not assigned and ranks.are_all:
                self.__resume_monitor(record.get("zero watch"), fits=not lacks)
            if averager.bits < auto_bits.BITS and not assigned:
                noise = " and noise in gradients that are zero" * (averager.bits == 2)
                ranks.say(
                    f"sending {averager.bits} bits as the loaded state did, for "
                    f"{overhead(STEPS[bits])}{noise}; pass bits={auto_bits.BITS} to avoid that"
                )
        averager.load_state_dict({} if lacks else self._in_current_chunks(record))

    def __resume_monitor(self, state: dict[str, Any] | None, *, fits: bool) -> None:
        """Keep looking at the zeros if the saved run did, also on added ranks; collective."""
        own = state["numbers"] if state else [0] * auto_bits.NUMBERS
        lacks, *numbers = self.averager.ranks.largest([not state, *own])
        if any(numbers):
            monitor = self.averager.zero_monitor = auto_bits.ZeroMonitor.from_numbers(numbers)
            if state and fits and not lacks:
                monitor.load_look(state)
            else:
                monitor.repeat_look()

    def _fits(self, record: dict[str, Any]) -> bool:
        """Return whether the replicas have loaded states that belong together; collective.

        Peers with unequal second moments would decode the same message to unequal gradients.
        """
        ranks, nodes = self.averager.ranks, self.averager.ranks.nodes
        own = (
            quantizer.checksum(record) ^ low_rank.checksum(record),
            zlib.crc32(repr(record.get("pieces")).encode()),
        )
        moments, pieces = ranks.replicas().gather_vectors(own).T
        agree = len(set(pieces)) == len(set(moments[nodes.alike(nodes.local_ranks)])) == 1
        return agree and record.get("layout") == ranks.layout()

    def _in_current_chunks(self, record: dict[str, Any]) -> dict[str, Any]:
        """Return the record for the chunks of this run; collective."""
        averager, ranks, described = self.averager, self.averager.ranks, record["pieces"]
        is_top_k = "top_k" in record and averager.bits < 2
        if is_top_k and _entries(_chunks(described)) == _entries(averager.chunks):
            # Its state belongs to whole chunks, and any chunks can be cut from DDP's buckets.
            averager.chunks = _chunks(described)
        if "parts" not in record or described == _described(averager.chunks):
            return record
        stored = averager.unpadded_chunks() if described is None else _chunks(described)
        node = shared.split(ranks.replicas(), ranks.nodes.leaders, ranks.nodes.local_ranks, "state")
        state = ByParameter(averager.lanes[0], node)
        state.read(stored, record["parts"], is_padded=described is not None)
        return record | {"parts": {chunk.name: state.written(chunk) for chunk in averager.chunks}}


def _described(chunks: list[Chunk]) -> dict[str, Any]:
    """Return chunks in built-in types, which ``torch.load`` accepts by default."""
    return {chunk.name: (chunk.number, list(map(tuple, chunk.pieces))) for chunk in chunks}


def _entries(chunks: list[Chunk]) -> dict[str, int]:
    """Return the length of each parameter, at which its last piece ends."""
    return {name: stop for chunk in chunks for name, _, stop in chunk.pieces}


def _chunks(described: dict[str, Any]) -> list[Chunk]:
    return [
        Chunk(name, number, tuple(map(Piece._make, pieces)))
        for name, (number, pieces) in described.items()
    ]
