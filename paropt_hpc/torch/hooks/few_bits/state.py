"""What `compress_gradients` returns: the counters, and the state for checkpoints."""

import numbers
import zlib
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.exchange.few_bits_cost import STEPS
from paropt_hpc.exchange.top_k.plan import START_STEPS
from paropt_hpc.runs import check_agreement
from paropt_hpc.runs.formats import Format
from paropt_hpc.torch._private import keys_being_loaded
from paropt_hpc.torch.hooks.few_bits import rule, top_k, trial
from paropt_hpc.torch.hooks.few_bits.averager import Averager
from paropt_hpc.torch.hooks.few_bits.migration import ByParameter
from paropt_hpc.torch.hooks.few_bits.parts import Part, Piece
from paropt_hpc.torch.hooks.few_bits.ranks import Ranks
from paropt_hpc.torch.link import shared

# Version 1 does not say which pieces its parts have; they follow from the model.
_FORMAT = Format("state of compress_gradients", 2, {1: lambda record: record | {"pieces": None}})


def check_bits(bits: Any) -> Any:
    """Return "auto" or a built-in number; raise ConfigError unless these bits can be asked for."""
    is_number = hasattr(bits, "__index__") or (isinstance(bits, numbers.Real) and bits < 2)
    if is_number and not isinstance(bits, bool) and bits in STEPS:
        return float(bits) if bits < 1 else int(bits)
    if bits != "auto":
        raise ConfigError(
            f'bits must be "auto", 0.25, 0.5, 1, 2, 3, 4, 8, or 32 for whole gradients, '
            f"got {bits!r}"
        )
    return bits


def check_start(steps: Any) -> int:
    """Return the steps of the start; raise ConfigError unless they are a count."""
    if not isinstance(steps, numbers.Integral) or isinstance(steps, bool) or steps < 0:
        raise ConfigError(
            f"start_steps must be a whole number of at least 0, got {steps!r}; leave it out for "
            f"{START_STEPS}"
        )
    return int(steps)


class GradientCompression:
    """The state of `compress_gradients` on this rank.

    Every rank saves and loads its own, by ``torch.distributed.checkpoint``, by `Checkpointer`, or
    as a ``state_dict``. The same ranks then continue to the bit. Without it, or on other ranks,
    the state starts afresh, as in the first step of a run.

    Attributes
    ----------
    bits : int or float
        In which gradients travel between nodes; 32 stands for whole ones. It may be set between two
        steps, to the same number on all ranks. Each new number below 2 begins with a start.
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
        start_steps: int = START_STEPS,
    ) -> None:
        ranks = Ranks(group, agreeing)
        agreed = {"the bits of compress_gradients": str(bits), "its start_steps": str(start_steps)}
        check_agreement(ranks.agreeing(), agreed)
        self._averager, self._automatic = Averager(ranks, device, bits, start_steps), bits == "auto"
        self.bytes_sent, self.seconds_waited = 0, 0.0
        self._assigned = False  # whether the script has set the bits since the call
        self._loaded: dict[str, Any] = {}  # until the next step takes it over
        self._averager.resume = self._take_over

    @property
    def bits(self) -> float:
        """In which gradients travel between nodes now."""
        return self._averager.bits

    @bits.setter
    def bits(self, bits: float) -> None:
        bits = check_bits(bits)
        if isinstance(bits, str):
            raise ConfigError(
                'expected a number of bits, got "auto"; pass that to compress_gradients'
            )
        if self._averager.lanes:
            self._averager.use(bits)
            self._assigned = True
            if self._loaded:
                self._loaded |= {"bits": self.bits, "assigned": True}

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "the state of compress_gradients holds threads and communicators, so it cannot be "
            "pickled or copied; save state.state_dict() on each rank"
        )

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, on the host; local."""
        key, known = f"rank{dist.get_rank()}", keys_being_loaded()
        if known and not any(one.rpartition(".")[2] == key for one in known):
            return {}  # torch.distributed.checkpoint would demand a key that fewer ranks lack
        averager = self._averager
        record = self._loaded or {
            "bits": None if averager.trial or not averager.lanes else self.bits,
            "assigned": self._assigned,
            "layout": averager.ranks.layout(),
            "counters": (self.bytes_sent, self.seconds_waited),
            "pieces": _described(averager.parts),
            **averager.rule.state_dict(),
        }
        # torch.distributed.checkpoint stores a tuple whole, so its content may change.
        return {key: (_FORMAT.stamped(record),)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state; call it on all ranks, which compare theirs in the next step."""
        if not all(key.startswith("rank") and isinstance(state[key], tuple) for key in state):
            raise DataError(
                f"expected a state of compress_gradients, got the keys {list(state)[:5]}"
            )
        own = state.get(f"rank{dist.get_rank()}")
        self._loaded = _FORMAT.read(own[0], "the loaded state") if own else {}
        self.bytes_sent, self.seconds_waited = self._loaded.get("counters", (0, 0.0))
        self._averager.resume = self._take_over
        if self._averager.lanes:
            self._averager.bits = self._bits_of(self._loaded) or self.bits

    def _bits_of(self, record: dict[str, Any]) -> float:
        """Return the bits of a loaded state if they replace those of the call, else 0."""
        return (record.get("bits") or 0) if self._automatic or record.get("assigned") else 0

    def _take_over(self) -> None:
        """Continue from the loaded state if all ranks have theirs, else afresh; collective."""
        averager, ranks = self._averager, self._averager.ranks
        record, self._loaded = self._loaded, {}
        own = not self._fits(record), bool(record), self._bits_of(record), record.get("assigned", 0)
        lacks, any_loaded, bits, assigned = ranks.largest(own)
        if lacks and any_loaded:
            ranks.say("the loaded state is of other ranks, or some lack theirs; it starts afresh")
        if bits:
            averager.use(check_bits(bits if bits < 1 else int(bits)))
            self._assigned = bool(assigned)
            if averager.bits < trial.BITS and not assigned:
                ranks.say(
                    f"sending {averager.bits} bits as the loaded state did, for "
                    f"{trial.price(averager.bits, STEPS)}; pass bits={trial.BITS} to avoid that"
                )
        averager.load_state_dict({} if lacks else self._in_current_parts(record))

    def _fits(self, record: dict[str, Any]) -> bool:
        """Return whether the replicas have loaded states that belong together; collective.

        Peers with unequal second moments would decode the same message to unequal gradients.
        """
        ranks, nodes = self._averager.ranks, self._averager.ranks.nodes
        own = (
            rule.checksum(record) ^ top_k.checksum(record),
            zlib.crc32(repr(record.get("pieces")).encode()),
        )
        moments, pieces = ranks.replicas().gather_vectors(own).T
        agree = len(set(pieces)) == len(set(moments[nodes.alike(nodes.local_ranks)])) == 1
        return agree and record.get("layout") == ranks.layout()

    def _in_current_parts(self, record: dict[str, Any]) -> dict[str, Any]:
        """Return the record for the parts of this run; collective."""
        averager, ranks, described = self._averager, self._averager.ranks, record["pieces"]
        is_top_k = "top_k" in record and averager.bits < 2
        if is_top_k and _entries(_parts(described)) == _entries(averager.parts):
            # Its state belongs to whole parts, and any parts can be cut from DDP's buckets.
            averager.parts = _parts(described)
        if "parts" not in record or described == _described(averager.parts):
            return record
        stored = averager.unpadded_parts if described is None else _parts(described)
        node = shared.split(ranks.replicas(), ranks.nodes.leaders, ranks.nodes.local_ranks, "state")
        state = ByParameter(averager.lanes[0], node)
        state.read(stored, record["parts"], is_padded=described is not None)
        return record | {"parts": {part.name: state.written(part) for part in averager.parts}}


def _described(parts: list[Part]) -> dict[str, Any]:
    """Return parts in built-in types, which ``torch.load`` accepts by default."""
    return {part.name: (part.number, list(map(tuple, part.pieces))) for part in parts}


def _entries(parts: list[Part]) -> dict[str, int]:
    """Return the length of each parameter, at which its last piece ends."""
    return {name: stop for part in parts for name, _, stop in part.pieces}


def _parts(described: dict[str, Any]) -> list[Part]:
    return [
        Part(name, number, tuple(map(Piece._make, pieces)))
        for name, (number, pieces) in described.items()
    ]
