"""The collectives of ``paropt bench``, each beside what a user of mpi4py would write."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import topology
from paropt_hpc.exchange import SumMemory, sparse_allreduce
from paropt_hpc.experiments.bench.cases import DENSITY, Placement
from paropt_hpc.experiments.bench.timing import Call, in_a_row
from paropt_hpc.kernels import device, message

_MAX_CALLS, _BATCH_ENTRIES = 50, 1 << 15  # short messages are timed in loops, as OSU does


class Sweeps(Placement):
    """Times the collectives on vectors of float32."""

    def subjects(self) -> list[Callable[[int], None]]:
        """Return the measurements, each a collective function of the length of the vector."""
        if self._comm.size == 1:
            return []
        return [self._allreduce] if self._gpu else [self._allreduce, self._gossip, self._sparse]

    @property
    def _ring_share(self) -> float:
        return 2 * (self._comm.size - 1) / self._comm.size

    def _allreduce(self, n: int) -> None:
        from mpi4py import MPI

        own, theirs = self._vectors(n)
        ours = {
            name: self._call(self._comm.allreduce, own, "sum", name) for name in ("ring", "auto")
        }
        library: Call = partial(MPI.COMM_WORLD.Allreduce, MPI.IN_PLACE, theirs)
        self._compare("all-reduce", (own, theirs), ours, {"MPI": library}, self._ring_share)

    def _gossip(self, n: int) -> None:
        from mpi4py import MPI

        (own, theirs), rank, size = self._vectors(n), self._comm.rank, self._comm.size
        hops = [
            ((rank + hop) % size, (rank - hop) % size, np.zeros_like(theirs))
            for hop in sorted({1, size - 1})
        ]
        weight, sendrecv = np.float32(1 / (1 + len(hops))), MPI.COMM_WORLD.Sendrecv

        def by_hand() -> None:
            for target, source, received in hops:
                sendrecv(theirs, target, 0, received, source)
            for _, _, received in hops:
                np.add(theirs, received, theirs)
            np.multiply(theirs, weight, theirs)

        ours = {
            "neighbor_exchange": self._call(self._comm.neighbor_exchange, own, topology.ring(size))
        }
        self._compare("gossip", (own, theirs), ours, {"Sendrecv and NumPy": by_hand}, len(hops))

    def _sparse(self, n: int) -> None:
        from mpi4py import MPI

        (own, theirs), k, memory = self._vectors(n), max(1, int(n * DENSITY)), SumMemory()
        indices = np.sort(self._rng.choice(n, k, replace=False)).astype(np.uint32)
        values, room = theirs[:k].copy(), np.zeros(message.max_bytes(n, k, np.float32), np.uint8)
        gathered = np.tile(indices, self._comm.size), np.tile(values, self._comm.size)

        def encoded() -> None:
            sparse_allreduce(
                self._comm, message.encode(indices, values, n, room), own, memory=memory
            )

        def by_hand() -> None:
            MPI.COMM_WORLD.Allgather(indices, gathered[0])
            MPI.COMM_WORLD.Allgather(values, gathered[1])
            theirs[:] = 0
            np.add.at(theirs, *gathered)

        ours: dict[str, Call] = {"sparse_allreduce": encoded}
        self._compare(
            "sparse sum", (own, theirs), ours, {"Allgather and NumPy": by_hand}, self._ring_share
        )

    def _vectors(self, n: int) -> tuple[Any, NDArray[np.float32]]:
        """Return our vector and the baseline's, with the same values."""
        values = self._rng.random(n, dtype=np.float32)
        return self._placed(values), values

    def _compare(
        self,
        work: str,
        vectors: tuple[Any, NDArray[np.float32]],
        ours: dict[str, Call],
        baseline: dict[str, Call],
        bus_share: float,
    ) -> None:
        """Check and time calls that work in place, and send `bus_share` times a vector's bytes."""
        own, theirs = vectors
        fresh, case = theirs.copy(), self._name(work, theirs.size)

        def rewrite() -> None:
            theirs[:] = fresh
            device.put(fresh, own) if self._gpu else np.copyto(own, fresh)

        for call in ours.values():
            for step in (rewrite, call, *baseline.values()):
                step()
            theirs -= self._on_host(own)  # the order of the terms differs, and so the rounding
            self._expect(case, np.abs(theirs, out=theirs).max() <= 1e-5 * self._comm.size)
        calls = max(1, min(_MAX_CALLS, _BATCH_ENTRIES // fresh.size))
        ours, baseline = (
            {name: in_a_row(call, calls) for name, call in side.items()}
            for side in (ours, baseline)
        )
        for row in self._timer.case(
            case, ours, baseline, moved=fresh.nbytes, before=rewrite
        ).values():
            row.bus_bandwidth = bus_share * row.bytes / row.median_s
