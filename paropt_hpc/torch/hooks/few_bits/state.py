"""What `compress_gradients` returns: the bits, the counters, and the state of each part."""

import logging
import operator
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.exchange.few_bits import VECTORS, FewBitMean
from paropt_hpc.exchange.few_bits_cost import MUON_STEPS, STEPS, WHOLE, Costs
from paropt_hpc.runs import check_agreement
from paropt_hpc.runs.formats import Format
from paropt_hpc.torch._private import keys_being_loaded
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.hooks.few_bits import lanes, trial
from paropt_hpc.torch.hooks.few_bits.lanes import Lane, Nodes
from paropt_hpc.torch.hooks.few_bits.muon_matrices import MuonMatrices
from paropt_hpc.torch.hooks.few_bits.whitening import Whitener

_log = logging.getLogger(__name__)

_FORMAT = Format("state of compress_gradients")
WHITENED = (2, 3, 4)  # at 8 bits Muon needs no help


def check_bits(bits: Any) -> None:
    """Raise ConfigError unless these bits can be asked for."""
    if bits != "auto" and not (hasattr(bits, "__index__") and bits in STEPS):
        raise ConfigError(
            f'bits must be "auto", 2, 3, 4, 8, or 32 for whole gradients, got {bits!r}'
        )


class GradientCompression:
    """The state of `compress_gradients` on this rank.

    Every rank saves and loads its own, by ``torch.distributed.checkpoint``, by `Checkpointer`, or
    as a ``state_dict``. The same ranks then continue to the bit. Without it, or on other ranks,
    the state starts afresh, which loses the rounding error of one step.

    Attributes
    ----------
    bits : int
        In which gradients travel between nodes now; 32 stands for whole ones.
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
    ) -> None:
        self._connection, self._device = connect(group), device
        self._all = self._connection if agreeing is None else connect(agreeing)
        self._pause()
        check_agreement(self._all.comm, {"the bits of compress_gradients": str(bits)})
        self._group, self._nodes = group, Nodes(self._connection.comm)
        self._members = dist.get_process_group_ranks(group)
        self._automatic = bits == "auto"
        self._trial = trial.Trial() if self._automatic else None
        self.bits: int = trial.BITS if self._automatic else operator.index(bits)
        self.bytes_sent, self.seconds_waited = 0, 0.0
        self._lanes: list[Lane] = []
        self._muon = MuonMatrices({})
        self._means: dict[str, FewBitMean | None] = {}
        self._sizes: dict[str, tuple[int, int]] = {}  # entries and bytes of each part
        self._loaded: dict[str, Any] | None = {}  # until the next step takes it over
        self._saved: dict[str, Any] = {}  # of it, the parts that have not been sent since

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, on the host; local."""
        key, known = f"rank{dist.get_rank()}", keys_being_loaded()
        if known and not any(one.rpartition(".")[2] == key for one in known):
            return {}  # torch.distributed.checkpoint would demand a key that fewer ranks lack
        parts = self._saved | {name: _stored(one) for name, one in self._means.items() if one}
        record = self._loaded or {
            "bits": None if self._trial or not self._lanes else self.bits,
            "layout": self._layout(),
            "counters": (self.bytes_sent, self.seconds_waited),
            "parts": parts,
            "muon": self._muon.state_dict(),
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
        if self._automatic and self._lanes and self._loaded.get("bits"):
            self.bits = self._loaded["bits"]

    # ---- for `ddp` and `hsdp` ---------------------------------------------------------------

    def _open(self, why_whole: str = "") -> bool:
        """Make the lanes and return True, unless gradients stay whole; collective."""
        if self._all.comm.gather_scalars(self._nodes.count).min() == 1:
            why_whole = "all ranks are on one node (PAROPT_LINK emulates several)"
        if why_whole:
            self._say(f"gradients are summed whole, since {why_whole}")
            self.bits, self._trial = WHOLE, None
            return False
        self._lanes = lanes.lanes_for(self._connection.comm, self._group, self._nodes, self._device)
        return True

    def _begin_step(self) -> None:
        """Take over what was loaded, and end the trial when it is time; collective."""
        if self._loaded is not None:
            self._take_over(self._loaded)
            self._loaded = None
        if self.bits in WHITENED:
            self._muon.begin_step(self._largest_of_ranks)
        if self._trial is not None:
            self._lanes[0].wait()
            if self._trial.begin_step(self.seconds_waited):
                self._choose(*self._trial.seconds())

    def _whiteners(self, names: list[str]) -> dict[str, Whitener]:
        """Return those that the gradients of some parameters pass through."""
        found = self._muon.whiteners if self.bits in WHITENED else {}
        return {name: found[name] for name in names if name in found}

    def _job(self, name: str, number: int, pieces: list[Tensor]) -> tuple[Lane, Callable[[], int]]:
        """Return the lane of a part, and the function that averages it and returns the bytes."""
        lane, bits = self._lanes[number % len(self._lanes)], self.bits
        n = sum(map(len, pieces))
        if name not in self._means or self._sizes[name][0] != n:
            self._sizes[name] = n, n * pieces[0].itemsize
            self._means[name] = mean = lane.mean_for(n, turn=number)
            if mean is not None and (saved := self._saved.pop(name, None)):
                _restore(mean, saved)
        mean = self._means[name]
        return lane, lambda: lane.average(mean, pieces, bits)

    def _count_whole(self, nbytes: int) -> None:
        self.bytes_sent += 2 * (self._nodes.count - 1) * nbytes // self._nodes.size

    # ---- once at the start ------------------------------------------------------------------

    def _largest_of_ranks(self, values: Sequence[float]) -> list[float]:
        self._pause()
        largest: list[float] = self._all.comm.gather_vectors(values).max(0).tolist()
        return largest

    def _layout(self) -> list[Any]:
        return [self._all.comm.size, *self._members, *self._nodes.firsts]

    def _take_over(self, record: dict[str, Any]) -> None:
        """Keep the loaded parts only if all ranks have theirs: unequal squares would part them."""
        parts = record.get("parts", {}) if record.get("layout") == self._layout() else None
        self._pause()
        marks = self._connection.comm.gather_scalars(-1 if parts is None else _mark(parts))
        fits = parts is not None and len({*marks[self._nodes.alike(self._nodes.places)]}) == 1
        facts = self._all.comm.gather_vectors([fits, bool(record), record.get("bits") or 0])
        self._means, self._saved = {}, dict(parts or {}) if facts[:, 0].all() else {}
        self._muon.load_state_dict(record.get("muon", {}) if facts[:, :2].all() else {})
        if facts[:, 1].any() and not facts[:, 0].all():
            self._say("the loaded state is of other ranks, or some lack theirs; it starts afresh")
        if self._automatic and (bits := int(facts[:, 2].max())):
            self.bits, self._trial = bits, None

    def _choose(self, compute: float, window: float) -> None:
        if not self._sizes:  # all modules are too small
            self.bits, self._trial = WHOLE, None
            return
        self._pause()
        comm, lane, shares = self._all.comm, self._lanes[0], self._nodes.shares
        entries, total = map(sum, zip(*self._sizes.values(), strict=True))
        latency, bandwidth = trial.time_link(comm, lane, self._device)
        passes = trial.time_passes(lane, entries // shares, self._device)
        own = compute, window, passes, entries / shares, total / entries
        compute, window, passes, share, itemsize = comm.gather_vectors(own).max(0).tolist()
        costs = Costs(
            compute,
            window,
            passes,
            share,
            itemsize,
            nodes=self._nodes.count,
            bandwidth=bandwidth,
            latency=latency,
            parts=len(self._sizes),
            whole_overlaps=not lanes.is_host(self._device),
            steps=MUON_STEPS if self._muon.whiteners else STEPS,
        )
        self.bits, self._trial = int(comm.gather_scalars(costs.best())[0]), None
        self._say(trial.explanation(costs, self.bits, knows_optimizers=self._muon.knows_optimizers))
        if self.bits == WHOLE:
            self._means.clear()

    def _pause(self) -> None:
        """Wait until the communicators of the process groups are free."""
        for connection in self._connection, self._all:
            connection.sequence.run(lambda: None)

    def _say(self, text: str) -> None:
        if self._all.rank() == 0:
            _log.warning("compress_gradients: %s", text)


def _as_tensor(vector: Any) -> Tensor:
    """View a vector of state as bfloat16."""
    return vector if isinstance(vector, Tensor) else torch.from_numpy(vector).view(torch.bfloat16)


def _stored(mean: FewBitMean) -> dict[str, Any]:
    vectors = {name: _as_tensor(getattr(mean, name)).to("cpu", copy=True) for name in VECTORS}
    return vectors | {"steps": mean.steps}


def _restore(mean: FewBitMean, saved: dict[str, Any]) -> None:
    if len(saved["square"]) == len(mean.square):  # else the model has changed, for all peers
        mean.steps = saved["steps"]
        for name in VECTORS:
            _as_tensor(getattr(mean, name)).copy_(saved[name])


def _mark(parts: dict[str, Any]) -> int:
    """Return a number that differs unless the parts have the same steps and squares."""
    sums = (
        int(part["square"].view(torch.int16)[::7].sum()) + 1_000_003 * part["steps"]
        for part in parts.values()
    )
    return sum(sums) % 2**52
