"""Takes the samples for `deviations` and `divergence` in a run, and acts on their findings."""

import logging
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange._spread import places_in
from paropt_hpc.exchange.nodes.layout import Nodes, leaders_of
from paropt_hpc.exchange.nodes.node_sum import NodeSum
from paropt_hpc.gossip import deviations
from paropt_hpc.gossip.deviations import Findings, Values
from paropt_hpc.gossip.divergence import Divergence, Overflow
from paropt_hpc.gossip.leader_sum import leader_sum
from paropt_hpc.gossip.mixer import Mixer
from paropt_hpc.gossip.options import Options
from paropt_hpc.gossip.weights import stronger_rule
from paropt_hpc.kernels import _cuda_vectors, device
from paropt_hpc.kernels._array_list import Vector, read_range
from paropt_hpc.kernels._finite import FINITE, worst_entry
from paropt_hpc.kernels.arrays import Array

KEY = "deviations"  # of its part of a state
LOGGER = "paropt_hpc.gossip.unequal_data"
_SWITCHING_BITS = 4, 8  # fewer leave no room, and without copies the rule would stop a NaN
# An array of at most so many entries may hold metrics, whose changes would drown the updates.
_MAX_METRICS = 16
_PULL_APART = (
    "paropt: the nodes' data seem to differ, since each keeps pulling its own way. With Adam and "
    "its kin, gossip can then end far from the optimum; reshuffle the data across the nodes, or "
    "use method='quantized'. For SGD, there is exact=True. The run may be fine, as with small "
    f"fixed shards or large batches; logging.getLogger('{LOGGER}').setLevel('ERROR') silences this"
)
_FIRST_LOOK = 8  # for divergence; the measurements have samples of most earlier steps
_MAX_SCAN_PAUSE = 64  # steps; on a GPU the pause keeps doubling, since a scan copies the vector
_PART = 1 << 18  # entries that a scan reads at a time
_GPU_PART = 1 << 22  # and copies from a GPU at a time
_DIVERGES = "paropt: gossip diverges, since the parameters grow without bound or are not finite; %s"


def restarted(state: dict[str, Any]) -> dict[str, Any]:
    """Return the state of a watch that begins anew, but does not repeat its warnings."""
    divergence = {"is found": bool(state.get("divergence", {}).get("is found"))}
    return {"pulls apart": bool(state.get("pulls apart")), "divergence": divergence}


def _remedies(options: Options) -> str:
    """Return what may keep a run with these options from diverging."""
    remedies = [
        "lower the learning rate, which can be too high for gossip even if all-reduce takes it"
    ]
    if options.overlap:
        remedies.append("leave out overlap=True, which nearly halves the largest stable rate")
    if options.bits and options.bits < min(_SWITCHING_BITS):
        remedies.append(f"pass bits=4 in place of bits={options.bits}")
    return ", or ".join(remedies)


class DeviationWatch:
    """Measures in the steps 4, 8, 16 and so on, and samples in the two steps before each.

    Now and then, rank 0 also looks at a sample of its own result for divergence, and more rarely
    scans its input for overflow. That needs no message, since the mixing carries any node's growth
    to it.

    Parameters
    ----------
    comm : Communicator
    options : Options
        With the bits that are really sent.
    mixer : Mixer
        Gets the stronger rule while the nodes overshoot.
    arrays : sequence of (int, dtype)
        The entries and the real dtype of each array in the vector.
    """

    _steps: int  # since the measurement has begun
    _due: int  # the next step that takes a sample
    _next_look: int
    _next_scan: int
    _divergence: Divergence
    _overflow: Overflow
    _input: Values
    _result: Values | None  # from two steps before a measurement on
    _update: Values | None  # that of the step before a measurement
    _room: device.DeviceArray | None = None  # for samples; freeing it would wait for the whole GPU

    def __init__(
        self,
        comm: Communicator,
        options: Options,
        mixer: Mixer,
        arrays: Sequence[tuple[int, np.dtype[Any]]],
    ) -> None:
        self._comm = comm
        self._options = options
        self._mixer = mixer
        self._nodes = Nodes(
            leaders_of(comm) if options.hierarchical else range(comm.size), comm.rank
        )
        self._node = NodeSum(comm, self._nodes)
        ends = np.cumsum([size for size, _ in arrays])
        self._places = deviations.sampled_places(int(ends[-1]))
        precisions = np.array([float(np.spacing(dtype.type(1))) / 2 for _, dtype in arrays])
        owners = ends.searchsorted(self._places, "right")
        self._precisions = precisions[owners]
        sizes = np.diff(ends, prepend=0)
        is_counted = (sizes > _MAX_METRICS) | (sizes.max() <= _MAX_METRICS)
        self._is_counted = is_counted[owners]
        self._counted_ranges = np.column_stack([ends - sizes, ends])[is_counted]
        self._findings = Findings()
        self.load_state_dict({})

    def note_input(self, source: Vector) -> None:
        """Keep a sample of the input if one is due, before the step overwrites it; local."""
        if self._steps >= self._next_scan:
            self._scan(source)
        follows_look = self._divergence.result is not None
        if self._result is not None or follows_look:
            self._input = self._sample(source)
        if follows_look:
            self._divergence.note_input(self._input[self._is_counted])

    def note_result(self, target: Vector) -> bool:
        """Count a step, and return whether it has measured, which is collective."""
        self._steps += 1
        if self._steps < self._due:
            if self._steps >= self._next_look and self._comm.rank == 0:
                self._look_if_due(target)
            return False
        if self._result is not None:
            update = deviations.updates_of(self._input, self._result, self._precisions)
            update[~self._is_counted & np.isfinite(update)] = 0
            if self._update is not None:
                self._measure(np.array([self._update, update])[:, None])
                self._look_if_due(target)
                return True
            self._update = update
        self._result = self._sample(target)
        if self._comm.rank == 0 and self._seeks_divergence():  # spares the others a call
            self._look(self._result)
        return False

    def note_finish(self, mean: Vector) -> None:
        """Void an open sample: the loop may go on from the mean, or from the last result."""
        if self._options.bits or self._options.overlap:  # other mixers turn a mask into NaN
            self._scan(mean)
        self._divergence.result = None
        if self._result is not None:
            self._result = np.full_like(self._result, np.nan)

    def _seeks_divergence(self) -> bool:
        return self._comm.rank == 0 and not self._divergence.is_found

    def _look_if_due(self, target: Vector) -> None:
        if self._steps >= self._next_look and self._seeks_divergence():
            self._look(self._sample(target))

    def _look(self, sample: Values) -> None:
        self._divergence.look(sample[self._is_counted], self._steps)
        self._next_look = max(_FIRST_LOOK, self._divergence.next_look(self._steps))
        if self._divergence.has_lost_entries:
            self._next_scan = self._steps
        if self._divergence.is_found:
            self._warn_of_divergence()

    def _scan(self, vector: Vector) -> None:
        pause = self._steps if device.is_device(vector) else min(self._steps, _MAX_SCAN_PAUSE)
        self._next_scan = self._steps + max(pause, _FIRST_LOOK)
        if self._seeks_divergence() and self._overflow.scan(self._parts(vector)):
            self._divergence.is_found = True
            self._warn_of_divergence()

    def _warn_of_divergence(self) -> None:
        logging.getLogger(__name__).warning(_DIVERGES, _remedies(self._options))

    def _parts(self, vector: Vector) -> Iterator[Array]:
        """Yield all entries but the metrics, on the host; none if a quick pass finds all finite."""
        if device.is_device(vector):
            yield from self._parts_from_gpu(device.vector(vector))
            return
        if worst_entry(vector) == FINITE:
            return
        for start, end in self._counted_ranges.tolist():
            for first in range(start, end, _PART):
                yield read_range(vector, first, min(_PART, end - first))

    def _parts_from_gpu(self, vector: device.DeviceArray) -> Iterator[Array]:
        """Copy many arrays at a time, since each copy waits. The gaps of an input hold zeros."""
        ranges = places_in(vector, self._counted_ranges, self._mixer.spread)
        for first in range(0, vector.size, _GPU_PART):
            part = device.as_host(vector[first : first + _GPU_PART])
            for start, end in (ranges - first).clip(0, part.size).tolist():
                if start < end:
                    yield part[start:end]

    def _measure(self, updates: Values) -> None:
        self._result = None
        self._update = None
        self._due = deviations.next_measurement(self._steps) - 2
        ranks = np.full((1, 1), float(self._nodes.local_size))
        with self._node:
            means = self._mean_of_node(updates)
            found = deviations.measured(self._findings, self._steps, means, ranks, self._total)
        if found.pulls_apart and not self._findings.pulls_apart and self._comm.rank == 0:
            logging.getLogger(LOGGER).warning(_PULL_APART)
        self._follow(found)

    def _follow(self, found: Findings) -> None:
        options = self._options
        may_switch = options.bits in _SWITCHING_BITS and not options.overlap
        if may_switch and found.overshoots != self._findings.overshoots:
            stronger = stronger_rule(options.topology, options.bits or 0, options.momentum)
            self._mixer.use(stronger if found.overshoots else options.rule())
        self._findings = found

    def _sample(self, vector: Vector) -> Values:
        if not device.is_device(vector):
            return np.array(vector.take(self._places), np.float64)
        view = device.view(vector)
        places = places_in(view, self._places, self._mixer.spread)
        addresses = (view.pointer + view.dtype.itemsize * places).tolist()
        if self._room is None:
            self._room = device.DeviceArray(len(addresses), view.dtype, device.number_of(view))
        sample = device.vector(self._room, view.stream)
        pieces = [(view.dtype.char, address, 1) for address in addresses]
        _cuda_vectors.move(device.required().pack, pieces, sample)
        return device.as_host(sample).astype(np.float64)

    def _mean_of_node(self, values: Values) -> Values:
        if self._nodes.local_size > 1:
            shares = self._nodes.shares_of(values.size, sender=0)
            self._node.reduce(values.reshape(-1), shares, self._nodes.local_size)
            self._node.gather(values.reshape(-1), shares)
        return values

    def _total(self, values: Values) -> Values:
        """Return the sum over the nodes of what all ranks of a node have alike."""
        if self._nodes.local_rank == 0:
            # Without nodes, another thread may be using the communicator's timeout.
            with self._node.outlasting(stages=1) if self._options.hierarchical else nullcontext():
                values = leader_sum(self._comm, sorted(set(self._nodes.leaders)), values)
        if self._nodes.local_size > 1:
            self._node.gather(values, self._nodes.shares_of(values.size, sender=0))
        return values

    def state_dict(self) -> dict[str, Any]:
        """Return the findings and the open samples, in vectors that no later step changes."""
        overshoots, pulls_apart, direction, norm = self._findings
        state = {
            "layout": self._nodes.checksum,
            "steps": self._steps,
            "overshoots": overshoots,
            "pulls apart": pulls_apart,
            "direction": None if direction is None else direction.ravel(),
            "norm": norm,
            "result": self._result,
            "update": self._update,
            "next look": self._next_look,
            "next scan": self._next_scan,
            "divergence": self._divergence.state_dict(),
            "overflow": self._overflow.state_dict(),
        }
        return {name: one for name, one in state.items() if one is not None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, or restart if it is that of other nodes."""
        if state.get("layout") != self._nodes.checksum:
            state = restarted(state)
        direction, result, update = (
            np.array(state[name], np.float64) if name in state else None
            for name in ("direction", "result", "update")
        )
        rows = None if direction is None else direction[None]
        verdicts = bool(state.get("overshoots")), bool(state.get("pulls apart"))
        self._follow(Findings(*verdicts, rows, state.get("norm", 0.0)))
        self._result = result
        self._update = update
        self._steps = int(state.get("steps", 0))
        self._due = deviations.next_measurement(self._steps) - 2
        self._next_look = int(state.get("next look", _FIRST_LOOK))
        self._next_scan = int(state.get("next scan", 0))
        self._divergence = Divergence(state.get("divergence", {}))
        self._overflow = Overflow(state.get("overflow", {}))
