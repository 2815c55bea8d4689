"""Low-rank plus Top-k with threads for ranks."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk
from paropt_hpc.exchange.low_rank.schedule import Schedule
from paropt_hpc.kernels.backend import native_module

SHAPE = 96, 160
MODELS = {
    "odd": [(7,), (131, 67), (23, 29), (23, 29), (300,), (5, 270)],
    "wide": [(260, 1030)],
    "many": [(24, 32)] * 10,
    "vectors": [(300,), (5,)],
}


def layout_of(shapes, bits):
    return bit_budget.layout_of(bit_budget.consecutive(shapes), bits)


def on_host(array):
    return array if isinstance(array, np.ndarray) else array.numpy()


class Peer:
    def __init__(self, rank, board, barrier):
        self.rank, self.size, self.board, self.barrier = rank, len(board), board, barrier

    def swap(self, outgoing, incoming):
        self.board[self.rank] = outgoing
        self.barrier.wait()
        for sent, arriving in zip(self.board, incoming, strict=True):
            on_host(arriving)[:] = on_host(sent[self.rank])
        self.barrier.wait()


class Ranks:
    def __init__(
        self, size, shapes=(SHAPE,), bits=1, start=10, late=True, holds=False, device=None
    ):
        """With the operations of a `device`, rank 1 uses those."""
        layout, self.n = layout_of(shapes, bits), sum(map(math.prod, shapes))
        self.schedule, self.steps = Schedule([layout], bits, start), 0
        self.schedule.is_late = late  # also for small matrices
        shared = [None] * size, threading.Barrier(size, timeout=120 if device else 20)
        self.ops = [device if device and rank == 1 else Operations() for rank in range(size)]
        self.means = [
            LowRankChunk(Peer(rank, *shared), self.ops[rank], layout, holds=holds)
            for rank in range(size)
        ]

    def step(self, gradients, dtype=np.float32, retained=None):
        """Return the mean, which must be equal on all ranks; rank r has r + 1 OpenMP threads."""
        self.steps += 1
        found = np.array(gradients, dtype).reshape(len(self.means), -1)

        def average(rank):
            if native := native_module():
                native.set_openmp_threads(rank + 1)
            own, xp = found[rank], self.ops[rank].xp
            if xp is not np:
                own = xp.from_numpy(own.view("u1")).view(getattr(xp, own.dtype.name))
            step = self.schedule.step(self.steps)
            if retained is not None:
                step = step._replace(retained=self.ops[rank].placed(np.float32([retained])))
            return self.means[rank].average([own], step)

        with ThreadPoolExecutor(len(found)) as threads:
            self.sent = list(threads.map(average, range(len(found))))
        if self.ops[1].xp is not np:
            found[np.isnan(found)] = np.nan  # a GPU's has other bits
        assert len({one.tobytes() for one in found}) == 1
        return found[0].reshape(np.shape(gradients)[1:])


def assert_same_bits(found, expected):
    found, expected = (
        np.nan_to_num(np.float32(on_host(one)), nan=0.12345) for one in (found, expected)
    )
    np.testing.assert_array_equal(found.view(np.uint32), expected.view(np.uint32))


def training(shapes, size, dtype, late, device=None):
    """Return the means and states of steps with zeros, a clipped outlier, a fall, an overflow."""
    ranks = Ranks(size, shapes, start=2, late=late, holds=late, device=device)
    rng, found = np.random.default_rng(0), []
    for step, scale in enumerate([1, 1, 1, 0, 0, 1, 50, 1, 1e-3, 1, 1, 1]):
        gradients = scale * rng.standard_normal((size, ranks.n)) ** 3
        gradients[:, 100:290] = 0
        gradients[1, ::1000] *= {9: np.nan, 10: np.inf}.get(step, 1)
        found.append(ranks.step(gradients, dtype, {5: 1, 7: 0.125}.get(step)))
    return found + [one for mean in ranks.means for one in mean.state().values()]
