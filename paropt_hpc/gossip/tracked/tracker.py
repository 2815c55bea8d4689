"""The rule of tracked gossip, on one rank's shard of the vectors.

With the weights w of the neighbors, the gradient g, and the parameters x of that gradient, one
message has ``x - copy`` and ``s = g + offset``. Sender and receivers decode it alike. Then::

    move     = gain * sum of w (their s - our s)
    smooth   = r * smooth + (1 - r) * (s + move)       the optimizer gets this
    offset   = leak * (offset + move)
    toward   = pull * sum of w (their copy - our copy)
    velocity = momentum * (velocity + toward)

The moves cancel over the nodes, so the offsets lead every s to the mean gradient. That is gradient
tracking (Nedic, Olshevsky and Shi, 2017). Its result is noisier than the exact mean, so that Adam
would divide by too much, and the running mean removes the excess. After the optimizer has added u::

    x += r / (1 - r) * (u - the last u) + toward + velocity

The first term takes back the delay of the running mean. So SGD and momentum do not notice the pair,
and the learning rate of all-reduce suits any optimizer.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip.neighbor_exchange import NeighborTransfer, polling_thread
from paropt_hpc.exchange.state_placement import write
from paropt_hpc.gossip.mixer import Graph
from paropt_hpc.gossip.native_step import NativeTracking, has_native_steps
from paropt_hpc.gossip.tracked.sampling import Sampler
from paropt_hpc.kernels import device, few_bits, gradient_tracking
from paropt_hpc.kernels.array_list import Vector, copy_vector, read_range
from paropt_hpc.kernels.arrays import Array, aligned_zeros, keep_finite, to_host
from paropt_hpc.kernels.gradient_tracking import Factors, Member, State
from paropt_hpc.kernels.memory import memory_of
from paropt_hpc.kernels.reference.gradient_tracking import halves

_TRAILER = 8  # bytes at the end of a message, which hold `Tracker.due`
_SAVED = "offset", "smooth", "update", "velocity"


def state_bytes(n: int, bits: int, itemsize: int, degree: int) -> int:
    """Return about the memory of a `Tracker`."""
    member = n * itemsize + 2 * n * bool(bits) + gradient_tracking.message_bytes(n, bits, itemsize)
    return 5 * n * itemsize + (1 + degree) * member


class Tracker:
    """Keeps `n` entries, in the memory and the dtype of the vector `near`; 0 `bits` are exact.

    Only this rank's reference vector and square are saved. After a state has been loaded, the ranks
    send theirs anew.

    Attributes
    ----------
    due : int
        A step, or 0. Each message passes it on, and a rank keeps the earliest that it hears of.
    """

    def __init__(self, comm: Communicator, graph: Graph, near: Array, n: int, bits: int) -> None:
        self._comm, self._neighbors = comm, graph.neighbors(comm.rank, 0)
        self._on_gpu = device.is_device(near)
        zeros: Any = memory_of(near).zeros if self._on_gpu else aligned_zeros
        size = few_bits.padded(n)
        self._bytes = gradient_tracking.message_bytes(n, bits, near.dtype.itemsize)
        members = [
            Member(
                zeros(size, near.dtype),
                zeros(size if bits else 1, np.uint16),
                zeros(self._bytes + _TRAILER, np.uint8),
                float(weight),
            )
            for weight in (0, *self._neighbors.weights)
        ]
        at, offset, smooth, update, velocity = (zeros(size, near.dtype) for _ in range(5))
        self._state = State(n, bits, at, offset, smooth, update, velocity, members)
        self._trailers = [one.message[self._bytes :].view(np.int64) for one in members]
        if self._on_gpu:  # they travel between the hosts, which then need not wait to read them
            self._trailers = list(np.zeros((len(members), 1), np.int64))
        self._native: NativeTracking | None = None
        if not self._on_gpu and has_native_steps(comm):
            self._native = NativeTracking(comm, graph, self._state)
        self._transfers: list[NeighborTransfer] = []
        self._has_news = False  # whether the messages have not been taken in yet
        self._is_restored = False
        self._inverse: float | None = None  # between the two calls of a step
        self.due = self._sent_due = 0

    def begin(self, mean: Array) -> None:
        """Let all reference vectors be these parameters, which are equal on all ranks."""
        host = to_host(mean)
        for member in self._state.members:
            write(host, member.copy[: self._state.n])
            keep_finite(member.copy)

    @property
    def kept(self) -> Array:
        """The vector in which `keep` notes the parameters."""
        return self._state.at[: self._state.n]

    def keep(self, params: Vector, shard: slice) -> None:
        """Note the parameters of the next gradient, of which this rank has a shard."""
        at = self.kept
        if self._on_gpu:
            write(params[shard], at)
        else:
            is_whole = params.size == at.size
            copy_vector(params if is_whole else read_range(params, shard.start, at.size), at)

    def exchange(
        self, step: int, factors: Factors, gradient: Vector | None, result: Vector
    ) -> None:
        """Write the tracked gradient, from the messages of this step; collective."""
        factors = self._open(factors)
        if self._has_news:  # an overlap has ended, and the reference vectors need its last messages
            self.wait()
            self._discard(factors)
            self._read_due(step)
        self._write_due()
        if self._native:
            self._native.take(factors, gradient, result)
        else:
            gradient_tracking.track(self._state, factors, gradient, None, sends=True)
            self._send_messages(self._bytes)
            self.wait()
            gradient_tracking.track(self._state, factors, gradient, result, sends=False)
        self._read_due(step)

    def overlap(self, step: int, factors: Factors, gradient: Vector | None, result: Vector) -> None:
        """Do the same from the messages of the last step, and begin to send the next ones."""
        state = self._state
        factors = self._open(factors)
        self.wait()
        if self._has_news:
            self._read_due(step)
        else:  # zeros change nothing, and the same in the squares of all ranks
            for member in state.members:
                write(None, member.message)
            self._trailers[0][:] = self._sent_due = 0
        gradient_tracking.track(state, factors, gradient, result, sends=True)
        self._write_due()
        self._send_messages(self._bytes, in_background=True)
        self._has_news = True

    def overrule(self, mean: Array) -> None:
        """Let the exact mean stand for the last tracked gradient."""
        write(mean, self._state.smooth[: self._state.n])

    def clear(self, part: slice) -> None:
        """Forget the gradients of whole blocks. All ranks must do so before the same `exchange`."""
        write(None, self._state.offset[part])
        write(None, self._state.smooth[part])

    def add_to_mixing(self, places: NDArray[np.int64], values: NDArray[np.float64]) -> None:
        """Let the next `settle` add these values too."""
        if places.size:
            Sampler(places).add(values, self._state.update)

    def settle(self, params: Vector) -> None:
        """Mix the parameters after the optimizer's step, in place; local."""
        if self._inverse is not None:
            gradient_tracking.settle(self._state, params, self._inverse)
        self._inverse = None

    def wait(self) -> None:
        """Complete the open messages."""
        transfers, self._transfers = self._transfers, []
        for transfer in transfers:
            transfer.wait()

    def _open(self, factors: Factors) -> Factors:
        """Begin a step, and return the factors that suit the loop."""
        if self._is_restored:
            self._send_state()
        if self._inverse is not None:
            # The loop accumulates gradients, or has left out `settle`. The inverse assumes one
            # gradient for each update, and a pull that is never applied would pile up.
            factors = factors._replace(pull=0, momentum=1, inverse=0)
        self._inverse = factors.inverse
        return factors

    def _discard(self, factors: Factors) -> None:
        """Take the messages into the reference vectors and the squares alone."""
        state = self._state
        idle = factors._replace(gain=0, pull=0, momentum=1, leak=1, smoothing=1)
        unused = memory_of(state.at).zeros(state.at.size, state.at.dtype)
        gradient_tracking.track(
            state._replace(update=unused), idle, None, unused[: state.n], sends=False
        )
        self._has_news = False

    def _write_due(self) -> None:
        if self.due != self._sent_due:
            self._trailers[0][:] = self.due
            self._sent_due = self.due

    def _read_due(self, step: int) -> None:
        for trailer in self._trailers[1:]:
            if (due := int(trailer[0])) >= step:
                self.due = min(self.due or due, due)

    def _send_messages(self, counted: int, *, in_background: bool = False) -> None:
        messages = [one.message for one in self._state.members]
        self._transfers = [self._send(messages, counted, in_background=in_background)]
        if self._on_gpu:
            self._transfers.append(self._send(self._trailers, counted=0))

    def _send(
        self, buffers: list[Array], counted: int, *, in_background: bool = False
    ) -> NeighborTransfer:
        targets, sources, _, _ = self._neighbors
        incoming = dict(zip(sources, buffers[1:], strict=True))
        thread = polling_thread() if in_background else None
        return NeighborTransfer(
            self._comm.transport, buffers[0], targets, incoming, counted=counted, background=thread
        )

    def _send_state(self) -> None:
        """Send uncounted, so that a resumed run reports the bytes of an uninterrupted one."""
        members = self._state.members
        for name in "copy", "square":
            self._send([getattr(one, name) for one in members], counted=0).wait()
        self._send_messages(counted=0)
        self.wait()
        self._is_restored = False

    def state_dict(self) -> dict[str, Any]:
        """Return numbers and vectors of NumPy, which may be the live ones; local."""
        state, own = self._state, self._state.members[0]
        found: dict[str, Any] = {name: to_host(getattr(state, name)) for name in _SAVED}
        found |= {"copy": to_host(own.copy), "square": to_host(own.square), "due": self.due}
        found["bits"] = state.bits
        if self._inverse is not None:
            found |= {"at": to_host(state.at), "inverse": self._inverse}
        if self._has_news:  # the reference vector has its changes already
            message = to_host(own.message).copy()
            message[: self._bytes][halves(state.n, state.bits, state.at.dtype.itemsize)] = 0
            message[self._bytes :] = self._trailers[0].view(np.uint8)
            found["message"] = message
        return found

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore a state, or without one begin anew; local, but all ranks must do so."""
        self.wait()
        state, own = self._state, self._state.members[0]
        if saved.get("bits", state.bits) != state.bits:
            saved = {name: one for name, one in saved.items() if name not in ("square", "message")}
        for name in *_SAVED, "at":
            write(saved.get(name), getattr(state, name))
        for member in state.members:
            for name in "copy", "square", "message":
                write(saved.get(name) if member is own else None, getattr(member, name))
        self._trailers[0][:] = to_host(own.message[self._bytes :]).view(np.int64)
        self.due, self._sent_due = int(saved.get("due", 0)), -1
        self._inverse = saved.get("inverse")
        self._has_news, self._is_restored = "message" in saved, bool(saved)
