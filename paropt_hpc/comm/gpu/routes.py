"""The interface by which ranks send memory of their GPUs, and its two implementations on MPI."""

import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu_context import find_driver, lend
from paropt_hpc.comm.transfers.point_to_point import Message, post
from paropt_hpc.errors import CollectiveMismatch, on_every_rank
from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.gpu.driver import is_shareable

Addressed = Sequence[tuple[int, Any]]  # ranks, and contiguous arrays on one GPU
_Bytes = NDArray[np.uint8]  # pinned, or an `_Address`
_Staged = list[tuple[DeviceArray, _Bytes]]  # bytes on a GPU, and their buffers

ALIGNMENT = 16  # of the widest loads of our kernels and of NCCL's
_CALL_BYTES = 200  # of a call's description in an error
_NO_BYTES = np.empty(0, np.uint8)


class Route(ABC):
    """Sends and receives of device memory for one communicator, whose callers count the bytes.

    A call of several batches is written as follows. With NCCL, the host then enqueues all of it
    and waits once. With MPI, which knows no streams, each batch has ended when `begin` returns. ::

        route.agree("the mean of 1000 float32")
        with route.step("allreduce", vector):
            route.begin("allreduce", sends, receives)
            ...  # kernels, and further batches
    """

    is_staged = False  # whether the data crosses the host
    is_agreed = False  # whether `begin` now returns without a message between the hosts
    reduces = False  # whether dense sums are left to NCCL's own all-reduce
    pinned_bytes = 0

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._scratch: dict[str, DeviceArray] = {}

    def post(self, tag: int, sends: Addressed, receives: Addressed) -> Message:
        """Begin to send and to receive, after the work on the streams of the arrays; local.

        Both sides know the sizes, and skip empty arrays. NCCL has no tags, so any two ranks must
        post their batches in the same order. After the result's `wait`, any stream may use the
        arrays; in a `step`, only their own.
        """
        sends, receives = (
            [(rank, data) for rank, array in way if (data := bytes_of(array)).size]
            for way in (sends, receives)
        )
        if not (sends or receives):
            return Message(self.transport)
        with device.on((near := (sends or receives)[0][1]).number):
            kernels.refuse_capture(near)
            return self._post(tag, sends, receives)

    @abstractmethod
    def _post(self, tag: int, sends: Addressed, receives: Addressed) -> Message:
        """Post vectors of bytes, at least one, whose GPU is the current one."""

    def exchange(self, operation: str, sends: Addressed, receives: Addressed) -> None:
        """Post a batch and wait for it, inside a collective that counts its own time."""
        with self.transport.guard, device.transfer():
            self.post(Tag.SWAP, sends, receives).complete(operation)

    @device.transfer()
    def agree(self, call: str) -> None:
        """Raise on all ranks unless they have arrived in the same call, by a checksum of it."""
        own, gather = zlib.crc32(call.encode()).to_bytes(4, "little"), self.transport.gather_rows
        if gather(np.frombuffer(own, np.uint8)).tobytes() != own * self.transport.size:
            raise on_every_rank(mismatch(dict(enumerate(gather(described(call))))))

    @contextmanager
    def step(
        self, operation: str, near: Any, *, is_agreed: bool = True, counts: bool = True
    ) -> Iterator[None]:
        """Open a `device.step`, whose batches have ended after the outermost of these blocks.

        If it `is_agreed`, all ranks know that their sizes match. With `counts`, the time of its
        waits for batches is added to the traffic.
        """
        with self.transport.guard if is_agreed else nullcontext(), device.step(near):
            yield

    def in_node(self, *, may_connect: bool = True) -> AbstractContextManager[None]:
        """Return a block whose batches stay in the node; collective over its ranks.

        With `may_connect`, the batches are long enough to be worth connections of their own.
        """
        return nullcontext()

    def begin(self, operation: str, sends: Addressed, receives: Addressed) -> None:
        """Send and receive vectors of bytes, in order on their streams."""
        self.exchange(operation, sends, receives)

    def allgather(
        self,
        operation: str,
        own: DeviceArray,
        lengths: Sequence[int],
        on_host: NDArray[np.uint8] | None,
    ) -> list[DeviceArray]:
        """Return the bytes of all ranks, which the next call overwrites; collective.

        One rank of each other node gets a message and passes it on, so a link carries it once.
        `on_host` is a copy of `own`, made after its work.
        """
        transport, rank = self.transport, self.transport.rank
        node = transport.node_ranks
        relayed: dict[int, list[int]] = {relay: [] for relay in node}
        for ranks in transport.nodes:
            for local, sender in enumerate(ranks):
                relayed[node[local % len(node)]].append(sender)
        order = [sender for senders in relayed.values() for sender in senders]
        *starts, total = _offsets([lengths[sender] for sender in order])
        (memory,) = self.scratch("gathered", [total], own)
        at = dict(zip(order, starts, strict=True))
        messages = {one: memory[at[one] : at[one] + lengths[one]] for one in order}
        kernels.copy(own, messages[rank])
        local = node.index(rank)
        relays = [ranks[local % len(ranks)] for ranks in transport.nodes if rank not in ranks]
        arriving = [(sender, messages[sender]) for sender in relayed[rank] if sender != rank]
        self.begin(operation, [(relay, messages[rank]) for relay in relays], arriving)
        blocks = {
            one: memory[at[of[0]] : at[of[-1]] + lengths[of[-1]]] for one, of in relayed.items()
        }
        block = blocks.pop(rank)
        with self.in_node(may_connect=False):
            self.begin(operation, [(other, block) for other in blocks], [*blocks.items()])
        return [messages[sender] for sender in range(transport.size)]

    def reserve(self, name: str, size: int, number: int) -> DeviceArray:
        """Return at least so many bytes on a GPU.

        The next call with this name returns the same memory, since cudaFree stalls the GPU.
        """
        kept = self._scratch.get(name)
        if kept is None or kept.size < size or kept.number != number:
            kept = self._scratch[name] = DeviceArray(size + size // 8, np.uint8, number)
        return kept

    def scratch(self, name: str, sizes: Sequence[int], near: Any) -> list[DeviceArray]:
        """`reserve` aligned buffers of these bytes, on the GPU and the stream of `near`."""
        view, (*starts, total) = device.view(near), _offsets(sizes)
        memory = device.vector(self.reserve(name, total, device.number_of(view)), view.stream)
        return [memory[at : at + size] for at, size in zip(starts, sizes, strict=True)]

    def close(self, *, collective: bool = False) -> None:  # noqa: B027  (MPI's have none)
        """End the connections; `collective` if all ranks do so now."""


class _OnMpi(Route):
    """Copies the arrays that MPI cannot take through blocks of our own, and keeps these."""

    def __init__(self, transport: Transport) -> None:
        super().__init__(transport)
        self._free: dict[int, list[_Bytes]] = {}  # for each GPU, the blocks that no batch uses
        self._streams: dict[int, device.Stream] = {}

    @abstractmethod
    def _is_direct(self, data: DeviceArray) -> bool:
        """Return whether MPI gets the address of an array."""

    def _allocate(self, size: int, number: int) -> _Bytes:
        """Return a new block for the arrays of a GPU, which is the current one."""
        block = device.pinned(size, np.uint8)
        self.pinned_bytes += block.size
        return block

    def _post(self, tag: int, sends: Addressed, receives: Addressed) -> Message:
        distinct = {_extent(data): data for _, data in sends}
        leaving = [data for data in distinct.values() if not self._is_direct(data)]
        arriving = [data for _, data in receives if not self._is_direct(data)]
        block, staged = self._buffers(leaving + arriving)
        downloads = staged[: len(leaving)]
        uploads = staged[len(leaving) :]
        _download(downloads, [data for _, data in (*sends, *receives)])
        messages = post(
            self.transport, tag, _for_mpi(sends, downloads), _for_mpi(receives, uploads)
        )
        if not staged:
            return messages
        return _StagedBatch(messages, partial(self._upload, block, staged[0][0].number, uploads))

    def _buffers(self, arrays: list[DeviceArray]) -> tuple[_Bytes, _Staged]:
        """Return a block, and its part for each array."""
        if not arrays:
            return _NO_BYTES, []
        *starts, total = _offsets([data.size for data in arrays])
        block = self._take(total, arrays[0].number)
        staged = [(data, block[at:][: data.size]) for at, data in zip(starts, arrays, strict=True)]
        return block, staged

    def _upload(self, block: _Bytes, number: int, arrived: _Staged) -> None:
        """Copy to the arrays beside the caller's kernels, and release the block."""
        if arrived:
            stream = self._streams[number] = self._streams.get(number) or device.Stream(number)
            for data, buffer in arrived:
                stream.copy(data.pointer, buffer.ctypes.data, data.size)
            stream.wait()
        self._free[number].append(block)

    def _take(self, size: int, number: int) -> _Bytes:
        """Return the smallest free block that is large enough; else replace the largest."""
        free = self._free.setdefault(number, [])
        free.sort(key=len)
        for place in range(len(free)):
            if free[place].size >= size:
                return free.pop(place)
        if free:
            self.pinned_bytes -= 0 if isinstance(free[-1], _Address) else free[-1].size
            del free[-1]  # first, so that the two never add up
        return self._allocate(size + size // 8, number)


class AwareMpi(_OnMpi):
    """Passes device addresses to a CUDA-aware MPI.

    Inside a node, MPI shares them by cudaIpcGetMemHandle, and some libraries abort if that fails.
    It does for the pools of PyTorch's ``expandable_segments`` and of cudaMallocAsync. Such memory
    goes through a block from cudaMalloc, or through pinned memory if the GPU has no room for one.
    """

    def __init__(self, transport: Transport) -> None:
        super().__init__(transport)
        find_driver(transport.module)

    def _is_direct(self, data: DeviceArray) -> bool:
        return is_shareable(data.pointer)

    def _allocate(self, size: int, number: int) -> _Bytes:
        try:
            return _Address.of(device.UnpooledArray(size, np.uint8, number))
        except RuntimeError as error:
            if "out of memory" not in str(error):
                raise
        return super()._allocate(size, number)

    def _post(self, tag: int, sends: Addressed, receives: Addressed) -> Message:
        number = (sends or receives)[0][1].number
        select = partial(lend, self.transport.module, number)
        select()
        return _DirectBatch(super()._post(tag, sends, receives), select)

    @contextmanager
    def shared(self, vector: DeviceArray) -> Iterator[NDArray[Any]]:
        """Yield a vector of the current GPU for a blocking call of MPI, which may change it."""
        data = bytes_of(vector)
        lend(self.transport.module, data.number)
        block, staged = self._buffers([] if self._is_direct(data) else [data])
        _download(staged, [data])
        yield (staged[0][1] if staged else _Address.of(data)).view(vector.dtype)
        if staged:
            self._upload(block, data.number, staged)


class _Address(np.ndarray[Any, np.dtype[np.uint8]]):
    """Device memory in the form that the endpoint passes on to MPI; the host must not read it."""

    @classmethod
    def of(cls, data: DeviceArray) -> "_Address":
        owner: Any = data[:]
        owner.__array_interface__ = data.__cuda_array_interface__
        return np.asarray(owner).view(cls)

    def __repr__(self) -> str:
        return f"<{self.nbytes} bytes on a GPU>"

    __str__ = __repr__


class _DirectBatch(Message):
    """Polls in the context of its own GPU, even if a later batch was on another."""

    def __init__(self, messages: Message, select: Callable[[], None]) -> None:
        super().__init__(messages.transport, *messages.parts)
        self._messages = messages
        self._select = select

    def advance(self, idle: Callable[[], bool]) -> None:
        self._select()
        self._messages.advance(idle)

    @device.transfer()
    def complete(self, operation: str, *, background: bool = False) -> None:
        self._select()
        self._messages.complete(operation, background=background)


class Pinned(_OnMpi):
    """Copies through pinned memory of the host, with one wait for each direction."""

    is_staged = True

    def _is_direct(self, data: DeviceArray) -> bool:
        return False

    @device.transfer()
    def allgather(
        self,
        operation: str,
        own: DeviceArray,
        lengths: Sequence[int],
        on_host: NDArray[np.uint8] | None,
    ) -> list[DeviceArray]:
        """Gather by the collective of the host, in which a link carries each message once."""
        transport, others = self.transport, self.scratch("gathered", lengths, own)
        del others[transport.rank]
        with device.selected(device.view(own)):
            block, ((_, sent), *arriving) = self._buffers([own, *others])
        if on_host is None:
            on_host = device.as_host(own, sent)  # so earlier kernels have read the buffers
        arrived = list(transport.entries.allgather_bytes(on_host, np.array(lengths)))
        del arrived[transport.rank]
        for (_, buffer), message in zip(arriving, arrived, strict=True):
            buffer[:] = message
        self._upload(block, own.number, arriving)
        return [*others[: transport.rank], own, *others[transport.rank :]]


class _StagedBatch(Message):
    """Messages in a block of ours, whose first `wait` copies what has arrived to the arrays."""

    def __init__(self, messages: Message, upload: Callable[[], None]) -> None:
        super().__init__(messages.transport, *messages.parts)
        self._upload: Callable[[], None] | None = upload

    @device.transfer()
    def complete(self, operation: str, *, background: bool = False) -> None:
        super().complete(operation, background=background)
        upload, self._upload = self._upload, None
        if upload is not None:
            upload()


def _download(staged: _Staged, arrays: list[DeviceArray]) -> None:
    """Copy some of the arrays to their buffers, and wait for all: MPI knows no streams."""
    for data, buffer in staged:
        kernels.copy(data, buffer)
    device.synchronize(*arrays)


def _for_mpi(arrays: Addressed, staged: _Staged) -> list[tuple[int, _Bytes]]:
    """Return each rank with the buffer of its array, or else with the array's address."""
    buffers = {_extent(data): buffer for data, buffer in staged}
    return [
        (rank, buffers[_extent(data)] if _extent(data) in buffers else _Address.of(data))
        for rank, data in arrays
    ]


def described(call: str) -> NDArray[np.uint8]:
    """Return the description of a call as a message of a fixed length."""
    return np.frombuffer(call.encode()[:_CALL_BYTES].ljust(_CALL_BYTES), np.uint8)


def mismatch(rows: dict[int, NDArray[np.uint8]]) -> CollectiveMismatch:
    """Return the error for ranks that have `described` different calls."""
    calls = {rank: row.tobytes().decode(errors="replace").rstrip() for rank, row in rows.items()}
    first = min(calls)
    rank = next((rank for rank, other in calls.items() if other != calls[first]), first)
    return CollectiveMismatch(
        f"rank {first} is in {calls[first]}, but rank {rank} in {calls[rank]}; all ranks must "
        "make their calls in the same order, and pass buffers of one size"
    )


def bytes_of(array: Any) -> DeviceArray:
    """View a contiguous array on a GPU as a vector of bytes."""
    if type(array) is DeviceArray and array.dtype == np.uint8:  # as the messages of a step are
        return array
    return device.vector(array).view(np.uint8)


def aligned(size: int) -> int:
    """Round up to a multiple of `ALIGNMENT`."""
    return size + -size % ALIGNMENT


def _extent(data: DeviceArray) -> tuple[int, int]:
    return data.pointer, data.size


def _offsets(sizes: Sequence[int]) -> list[int]:
    """Return where aligned buffers of these sizes start, and their end."""
    return list(accumulate(map(aligned, sizes), initial=0))
