"""The collectives of a communicator on arrays.

They behave like those of MPI with the same names, and check their arguments before anything is
sent. All of them use :mod:`paropt_hpc.comm.core.collective_base`;
:mod:`paropt_hpc.comm.allreduce.dense_reducer` implements the dense all-reduces.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import as_int, whole_numbers
from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.comm.allreduce.dense_reducer import DenseReducer
from paropt_hpc.comm.allreduce.rounded_entries import checked_rtol, rounding_for
from paropt_hpc.comm.core.buffers import DTYPES
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.mpi4py_names import op_name, with_usage_hint
from paropt_hpc.comm.core.native_entries import Entry
from paropt_hpc.comm.core.request import Request
from paropt_hpc.comm.gossip import neighbor_exchange
from paropt_hpc.comm.messages import Messages
from paropt_hpc.comm.network.cost_model import Choice, Shape
from paropt_hpc.comm.topology import PushTopology, Topology
from paropt_hpc.comm.transfers import data_movement
from paropt_hpc.kernels import device, mapped_memory

if TYPE_CHECKING:
    from mpi4py import MPI


@renamed_attributes(_dense="dense_reducer")
class Collectives(Messages):
    """The collectives of a :class:`~paropt_hpc.comm.Communicator` on arrays.

    All methods are collective: every rank calls them in the same order with matching arguments.

    An array may also be a tensor on the CPU, or any object with DLPack or the buffer protocol. For
    one in Fortran order, `allreduce`, `broadcast` and `neighbor_exchange` work on a copy, so that
    the order may differ between ranks; pass ``array.T`` on all ranks to save it. The other methods
    take the elements as they lie in memory, as mpi4py does, with the exception that
    :class:`~paropt_hpc.comm.Communicator` describes. It also lists the errors of all methods.
    """

    node_rank: int
    node_size: int
    node_ranks: tuple[int, ...]
    shape: Shape
    choice: Choice

    def __init__(self, transport: Transport, choice: Choice) -> None:
        super().__init__(transport)
        self.node_rank, self.node_size = transport.node_rank, transport.node_size
        self.node_ranks = transport.node_ranks
        self.shape = transport.shape
        self.choice = choice
        self.dense_reducer = DenseReducer(transport, choice)

    @with_usage_hint
    def allreduce(
        self,
        buffer: NDArray[Any],
        op: str | MPI.Op = "sum",
        algorithm: str = "auto",
        out: NDArray[Any] | None = None,
        rtol: float | None = None,
    ) -> NDArray[Any]:
        """Reduce a buffer over all ranks, in place or into `out`, and return the result.

        All ranks get bitwise identical results, in every run on the same ranks, with every
        algorithm but ``"mpi"`` and ``"nccl"``. float16 and bfloat16 are summed in float32 and
        rounded once; integers wrap around.

        Parameters
        ----------
        buffer : ndarray, any shape, contiguous, aligned, writable unless `out` is given
            Floats of 16 to 64 bits, complex numbers, signed or unsigned integers, or bool; the same
            size and dtype on all ranks. Overwritten with the result unless `out` is given. Or an
            array on a GPU, on all ranks: it is sent by NCCL if ``PAROPT_NCCL`` asks for that, else
            by a CUDA-aware MPI, else in segments through pinned memory of the host; see
            :mod:`paropt_hpc.comm.gpu.aware_mpi`. With ``PAROPT_NCCL=allreduce``, ``"auto"`` leaves
            sums and means of floats to NCCL's own all-reduce, with the guarantees of ``"nccl"``.
        op : {"sum", "mean", "min", "max", "prod", "and", "or", "xor"} or MPI.Op
            A mean needs floats. For the first four a NaN on any rank gives NaN. The last three are
            bitwise and need integers or bool. For bool, "sum" and "max" are "or", "prod" and "min"
            are "and". Arrays on a GPU support only the first four, for real floats, int32
            and int64.
        algorithm : str
            ``"auto"``: the fastest for this size as measured by ``paropt tune-comm``, else as
            predicted by a model of latency and bandwidth. Beyond 8 KiB it sends
            16-bit floats between nodes in 16 bits, and so rounds the sum of a node once more.
            ``"ring"``, ``"recursive_doubling"``, ``"halving_doubling"``: messages between all
            ranks. The ring sends 16-bit floats as they are, the others as float32.
            ``"shared"``: through shared memory, if all ranks are on one node.
            ``"hierarchical"``: through shared memory inside each node, messages between nodes.
            ``"mpi"``: the blocking all-reduce of the MPI library, which guarantees neither
            bitwise identical results on all ranks nor the result of min and max with a NaN. It
            cannot be cancelled: if a rank stops in the middle of it, the timeout ends the job.
            ``"nccl"``: NCCL's own, for arrays on GPUs, one GPU per rank; with the guarantees of
            ``"mpi"``.
        out : ndarray, optional
            Writable, of the size and dtype of `buffer`; the same memory or no overlap.
        rtol : float, optional
            Lets a sum or a mean be rounded between nodes, so that fewer bytes cross the network:
            about 17 bits per number at ``1e-4``. It is below 1, and the same on all ranks. None and
            0 mean exact. It excludes a named `algorithm`.

            A block is 128 consecutive real numbers in C order. No entry is off by more than `rtol`
            times the largest magnitude of the exact result in its block, beyond the rounding of
            any floating-point sum. That includes terms that cancel. An entry that is zero on all
            ranks stays zero. In a block where no rank has a negative entry, a positive sum stays
            positive. NaN and infinity appear where the exact sum has them. The first block and
            those with the last 16 numbers are exact, so a loss can be packed there.

            Do not round indices that are stored as floats, or an ill-conditioned matrix that will
            be factorized.

            The result is exact on a single node, for other operations, for other dtypes than
            float32, float64 and their complex types, for fewer real numbers than 4,096 times the
            number of nodes, and where rounding would not save a quarter of the bytes. Without the
            native module it is exact too, with one warning. Arrays on a GPU are rounded if they
            pass through the host, and are exact by NCCL or a CUDA-aware MPI.

        Returns
        -------
        ndarray
            `out` if given, else `buffer`.

        Raises
        ------
        ConfigError
            The algorithm needs the native module, or memory that the ranks share.
        CollectiveMismatch
            The ranks passed different sizes, dtypes or operations (found by ``"shared"`` and
            ``"hierarchical"`` inside a node, by all in checking mode).
        """
        if rtol is not None and (rtol := checked_rtol(rtol, algorithm)):
            fast = self._fast
            if not self.__enter(fast.allreduce, fast.rounded_allreduce, buffer, op, out, rtol):
                self._allreduce(buffer, op_name(op, buffer), "auto", out, rtol)
        elif not self._fast.allreduce(buffer, op, algorithm, out):
            self._allreduce(buffer, op_name(op, buffer), algorithm, out)
        return buffer if out is None else out

    def _allreduce(
        self, buffer: Any, name: str, algorithm: str, out: Any, rtol: float = 0.0
    ) -> None:
        if device.is_device(buffer):
            from paropt_hpc.comm.gpu import collectives

            on_host = partial(self.dense_reducer.run, op=name, algorithm=algorithm, rtol=rtol)
            collectives.allreduce(self.transport, buffer, name, algorithm, out, on_host)
        else:
            self.dense_reducer.run(buffer, name, algorithm, out, rtol)

    def __enter(
        self, exact: Entry, rounded: Entry, buffer: Any, op: Any, out: Any, rtol: float
    ) -> Any:
        """Call the native entry for a tolerance; None for unusual arguments."""
        if type(buffer) is not np.ndarray:
            return None
        if rounding := rounding_for(self.transport, buffer, op_name(op, buffer), rtol):
            return rounded(buffer, op, buffer if out is None else out, rounding)
        return exact(buffer, op, "auto", out)

    @with_usage_hint
    def iallreduce(
        self,
        buffer: NDArray[Any],
        op: str | MPI.Op = "sum",
        algorithm: str = "auto",
        out: NDArray[Any] | None = None,
        rtol: float | None = None,
    ) -> Request:
        """Begin an :meth:`allreduce`, and return without waiting for other ranks.

        Reductions run one after the other in the order of the calls, which must be the same on all
        ranks; blocking collectives overtake them. Do not read or write a buffer before its
        :meth:`Request.wait`. Until then a thread advances them, which needs some time of a core.

        Some reductions are finished when this method returns: those of arrays on a GPU, those by
        ``"mpi"``, all without the native module, and those by messages, as between nodes, if MPI
        does not provide ``MPI_THREAD_MULTIPLE``. Checking mode waits for the calls of all ranks.
        Errors of the running reduction are raised by ``wait``.

        Parameters
        ----------
        buffer, op, algorithm, out, rtol
            See :meth:`allreduce`.
        """
        if rtol is not None and (rtol := checked_rtol(rtol, algorithm)):
            entries = self._fast.iallreduce, self._fast.rounded_iallreduce
            request: Request | None = self.__enter(*entries, buffer, op, out, rtol)
        else:
            request = self._fast.iallreduce(buffer, op, algorithm, out)
        if request is not None:
            return request
        if device.is_device(buffer):
            self.allreduce(buffer, op, algorithm, out, rtol)
            return Request()
        return self.dense_reducer.start(buffer, op_name(op, buffer), algorithm, out, rtol or 0.0)

    @with_usage_hint
    def reduce_scatter(
        self, buffer: NDArray[Any], out: NDArray[Any], op: str | MPI.Op = "sum"
    ) -> None:
        """Reduce a buffer over all ranks and give each rank its part of the result.

        The result equals the matching part of what :meth:`allreduce` gives, in every bit.

        Parameters
        ----------
        buffer : ndarray, any shape, contiguous, aligned
            One part of ``out.size`` elements for each rank, in the order of the ranks. Of a dtype
            that :meth:`allreduce` takes, the same on all ranks. Not modified unless it overlaps
            `out`.
        out : ndarray, any shape, contiguous, aligned, writable
            Overwritten with this rank's part. May be this rank's part of `buffer`, but must not
            overlap it otherwise.
        op : str
            As in :meth:`allreduce`.
        """
        if not self._fast.reduce_scatter(buffer, out, op):
            self.dense_reducer.reduce_scatter(buffer, out, op_name(op, buffer))

    @whole_numbers
    def empty(self, n: int, dtype: Any = np.float32) -> NDArray[Any]:
        """Return a vector of zeros in shared memory, which is reduced inside a node without a copy.

        If the shared memory of a node is too small, the vector is in private memory, and rank 0
        warns once. The memory is freed with the last array that uses it.

        Parameters
        ----------
        n : int
            Length of the vector, the same on all ranks.
        dtype : dtype
            One that :meth:`allreduce` takes.
        """
        transport = self.transport
        transport.begin()
        kind = np.dtype(dtype)
        if kind not in DTYPES or n < 0:
            raise ValueError(f"n must be at least 0 and dtype reducible, got {n} and {kind}")
        lane = transport.lane if transport.group is not None and n > 0 else None
        with transport.collective("empty", f"{n} {kind}"):
            if lane is not None:
                transport.entries.barrier()
        return np.zeros(n, kind) if lane is None else lane.empty(n, kind)

    @with_usage_hint
    def allgather(self, buffer: NDArray[Any], out: NDArray[Any]) -> None:
        """Give every rank the buffers of all ranks.

        Parameters
        ----------
        buffer : ndarray, any shape and numeric dtype, contiguous, aligned
            The same size and dtype on all ranks.
        out : ndarray, any shape, contiguous, aligned, writable
            `size` times as many elements, of the same dtype. Overwritten with the buffers in the
            order of the ranks. `buffer` may be this rank's part of `out`, but must not overlap it
            otherwise.
        """
        if not self._fast.allgather(buffer, out, None):
            data_movement.allgather(self.transport, buffer, out)

    def gather_scalars(self, value: float) -> NDArray[np.float64]:
        """Gather one number from every rank on all ranks, as a new float64 array by rank."""
        return self.gather_vectors([value])[:, 0]

    def gather_vectors(self, values: Sequence[float]) -> NDArray[np.float64]:
        """Gather equally many numbers from every rank on all ranks, as float64 with a row each."""
        transport = self.transport
        start = transport.begin()
        mapped_memory.await_gpu(values)
        own = np.array(values, dtype=np.float64)
        with transport.collective("gather_scalars", f"of {len(values)}"):
            rows = transport.gather_rows(own)
        transport.finish("gather_scalars", start, *2 * (rows[0].nbytes * (self.size - 1),))
        return rows

    @with_usage_hint
    def gather(self, buffer: NDArray[Any], out: NDArray[Any] | None = None, root: int = 0) -> None:
        """Give one rank the buffers of all ranks.

        Parameters
        ----------
        buffer : ndarray
            As in :meth:`allgather`.
        out : ndarray, optional
            As in :meth:`allgather`. Required on `root`, ignored on the others.
        root : int
            A rank in [0, size).
        """
        if not self._fast.gather(buffer, out, root):
            data_movement.gather(self.transport, buffer, out, root)

    @with_usage_hint
    def scatter(self, buffer: NDArray[Any] | None, out: NDArray[Any], root: int = 0) -> None:
        """Give each rank its part of a buffer of one rank.

        Parameters
        ----------
        buffer : ndarray or None
            On `root`: one part of ``out.size`` elements for each rank, in the order of the ranks.
            Ignored on the others, which may pass None.
        out : ndarray, any shape and numeric dtype, contiguous, aligned, writable
            Overwritten with this rank's part. The same size and dtype on all ranks. On `root` it
            may be that part of `buffer`, but must not overlap it otherwise.
        root : int
            A rank in [0, size).
        """
        if not self._fast.scatter(buffer, out, root):
            data_movement.scatter(self.transport, buffer, out, root)

    @with_usage_hint
    def alltoall(
        self,
        buffer: NDArray[Any],
        out: NDArray[Any],
        send_counts: Sequence[int] | None = None,
        recv_counts: Sequence[int] | None = None,
    ) -> None:
        """Send a part of a buffer to each rank, and receive one from each.

        Parameters
        ----------
        buffer : ndarray, any shape and numeric dtype, contiguous, aligned
            The parts for all ranks, in the order of the ranks.
        out : ndarray, any shape, contiguous, aligned, writable
            Overwritten with the parts that this rank receives, in the order of their senders. Has
            the dtype of `buffer` and does not overlap it.
        send_counts, recv_counts : sequence of int, optional
            Number of elements that this rank sends to, and receives from, each rank. Default: the
            same number for all. Checking mode compares those of senders and receivers.
        """
        if not self._fast.alltoall(buffer, out, send_counts, recv_counts):
            data_movement.alltoall(self.transport, buffer, out, send_counts, recv_counts)

    def broadcast(self, buffer: NDArray[Any], root: int = 0) -> None:
        """Overwrite a buffer on every rank with that of `root`, in place.

        Parameters
        ----------
        buffer : ndarray, any shape and numeric dtype, contiguous, aligned
            The same size and dtype on all ranks; writable except on `root`.
        root : int
            A rank in [0, size).
        """
        if self._fast.broadcast(buffer, root):
            return
        if device.is_device(buffer):
            from paropt_hpc.comm.gpu import collectives

            on_host = partial(data_movement.broadcast, self.transport, root=root)
            collectives.broadcast(self.transport, buffer, root, on_host)
        else:
            data_movement.broadcast(self.transport, buffer, root)

    def barrier(self) -> None:
        """Wait until every rank has called this method."""
        if self._fast.barrier():
            return
        transport = self.transport
        start = transport.begin()
        with transport.collective("barrier"):
            transport.entries.barrier()
        transport.finish("barrier", start, 0, 0)

    def neighbor_exchange(
        self,
        buffer: NDArray[Any],
        topology: Topology | PushTopology,
        step: int = 0,
        out: NDArray[Any] | None = None,
    ) -> NDArray[Any]:
        """Average a buffer with those of the neighbors, with the weights of a topology.

        Collective: every rank passes the same size, dtype, topology and step. Rank i gets
        ``sum over j of mixing_matrix(topology, step)[i, j] * (buffer of rank j)``. The terms are
        added in a fixed order: its own first, then those of its neighbors by rank. Every product
        is rounded before it is added. Only the first call of a size allocates memory: at most
        8 MiB, or two elements per neighbor if that is more; on a GPU, about 64 MiB.

        Parameters
        ----------
        buffer : ndarray, any shape, float32, float64 or complex, contiguous, aligned
            Writable unless `out` is given. Or an array on a GPU, on all ranks.
        topology : Topology or PushTopology
            The neighbors of each rank and their weights, for as many ranks as there are here.
        step : int
            Number of the step, from 0; a time-varying topology repeats after its period.
        out : ndarray, size and dtype of buffer, optional
            Overwritten with the result; `buffer` is then not modified. Must be `buffer` itself or
            not overlap it. Default: in place.

        Returns
        -------
        ndarray
            `out` if given, else `buffer`.

        Notes
        -----
        As in D-PSGD: X. Lian et al., "Can decentralized algorithms outperform centralized
        algorithms?", NeurIPS 2017.
        """
        result = buffer if out is None else out
        self.transport.exchanges += 1
        if step >= 0 and neighbor_exchange.is_periodic(topology):
            known = self._neighborhoods.get((topology, step % topology.period))
            if known is not None and self._fast.neighbor_exchange(buffer, result, known):
                return result
        step = as_int(step)
        if device.is_device(buffer):
            from paropt_hpc.comm.gpu import collectives

            neighbor_exchange.checked_neighbors(self.transport, topology, step)
            on_host = partial(neighbor_exchange.mix, self.transport, topology=topology, step=step)
            collectives.neighbor_exchange(self.transport, buffer, out, topology, step, on_host)
            return result
        return neighbor_exchange.mix(self.transport, buffer, topology, step, out)
