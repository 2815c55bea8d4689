"""Lanes average the chunks of a gradient in the background, one after the other.

`paropt_hpc.exchange.hierarchical.layout` describes how the ranks of a node share a chunk.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from paropt_hpc._util.tensors import as_array, as_bytes
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.hierarchical import layout
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk
from paropt_hpc.exchange.quantized.quantizer import QuantizedChunk
from paropt_hpc.exchange.reduce_scatter import Peers
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.gpu.driver import MAX_PIECES
from paropt_hpc.torch.comm_thread import shared
from paropt_hpc.torch.compression.chunks import MAX_ENTRIES
from paropt_hpc.torch.compression.plain_torch import spread
from paropt_hpc.torch.private_api import base_of, timeout_of
from paropt_hpc.torch.private_ddp_api import uncounted, without_splitting
from paropt_hpc.torch.streams import streams_of as streams_of

_HOST_LANES = 2  # one chunk is encoded while another travels, and their latencies overlap
_POLL_SECONDS = 0.001
_ZEROS, _DISCARDED = 0, 1  # the rows of a padding: one is only read, the other only written


class Job(NamedTuple):
    """The gradients of a chunk on their way to the mean."""

    lane: "Lane"
    gradients: list[Tensor]
    mean: QuantizedChunk | LowRankChunk | None  # None if this rank sends nothing of the chunk
    setting: Any  # of this step, for `mean`
    sender: int | None = None  # see `Nodes.shards_of`
    afterwards: Callable[[], None] | None = None  # for the lane, once all chunks have their mean


class Nodes(layout.Nodes):
    """Where the ranks of a communicator are, over MPI or gloo; creation is collective."""

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm.gather_scalars(comm.node_ranks[0]).astype(int).tolist(), comm.rank)


class Lane(ABC):
    """Runs jobs in order, with communicators and buffers of its own."""

    peers: Peers

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self._paddings: dict[torch.dtype, Tensor] = {}

    def average(self, job: Job) -> int:
        """Average a chunk in place; return the bytes sent to other nodes."""
        pieces = job.gradients
        is_alone = self.nodes.count == self.nodes.size
        if isinstance(job.mean, QuantizedChunk) and is_alone and len(pieces) <= job.mean.max_pieces:
            return job.mean.average(pieces, job.setting)
        if (padding := self._paddings.get(pieces[0].dtype)) is None:
            padding = self._paddings[pieces[0].dtype] = pieces[0].new_zeros(2, ROW)
        padded = _padded(pieces, padding[_ZEROS])
        if isinstance(job.mean, LowRankChunk) and is_alone and len(padded) <= MAX_PIECES:
            return job.mean.average(padded, job.setting)
        vector = pieces[0] if len(pieces) == 1 else torch.cat(padded)
        sent = self._average_vector(job, vector)
        if len(pieces) > 1:
            spread(vector, _padded(pieces, padding[_DISCARDED]))
        return sent

    def _average_vector(self, job: Job, vector: Tensor) -> int:
        return self.nodes.average(
            vector,
            self.nodes.shards_of(len(vector), job.sender),
            lambda whole, _: self._sum_in_node(whole),
            lambda own: 0 if job.mean is None else job.mean.average([self.view(own)], job.setting),
            lambda whole, shares: self._gather_in_node([whole[one] for one in shares]),
            may_overflow=vector.dtype == torch.float16,
        )

    @abstractmethod
    def view(self, tensor: Tensor) -> Any:
        """Return a tensor as the codecs take it; no copy."""

    @abstractmethod
    def start(self, job: Callable[[], None]) -> None:
        """Start a job after those before it, and after the work that has filled its gradients."""

    @abstractmethod
    def wait(self) -> None:
        """Let the host wait for all jobs."""

    def on_stream(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which to allocate what jobs use: memory belongs to one stream."""
        return contextlib.nullcontext()

    def hurry(self, awaited: bool) -> None:  # noqa: B027  (a device does not poll)
        """Say whether the training has nothing left to do but wait for the jobs."""

    @abstractmethod
    def _sum_in_node(self, tensor: Tensor) -> None: ...

    @abstractmethod
    def _gather_in_node(self, shares: list[Tensor]) -> None: ...


def _padded(pieces: list[Any], padding: Any) -> list[Any]:
    """Return the pieces, and between them what fills their last rows."""
    found = []
    for piece in pieces[:-1]:
        missing = -len(piece) % ROW
        found += [piece, padding[:missing]] if missing else [piece]
    return [*found, pieces[-1]]


class HostLane(Lane):
    """A thread that runs the fused kernels, and sends over MPI or gloo."""

    def __init__(self, all_ranks: Communicator, nodes: Nodes, number: int) -> None:
        super().__init__(nodes)
        purpose = f"gradients {number}"
        self._node = shared.split(all_ranks, nodes.leaders, nodes.local_ranks, purpose)
        peers = shared.split(all_ranks, nodes.local_ranks, nodes.leaders, purpose)
        self._node.timeout = peers.timeout = all_ranks.timeout
        self.peers = self._link = shared.link(peers, "compress_gradients", _POLL_SECONDS)

    def average(self, job: Job) -> int:
        """Average a chunk in place; if each rank is a node, without joining its pieces."""
        if job.mean is None or self.nodes.count < self.nodes.size:
            return super().average(job)
        arrays = list(map(as_array, job.gradients))
        if len(arrays) > 1:
            arrays = _padded(arrays, np.zeros(ROW, arrays[0].dtype))
        return job.mean.average(arrays, job.setting)

    def view(self, tensor: Tensor) -> Any:
        """Return a tensor as an array."""
        return as_array(tensor)

    def start(self, job: Callable[[], None]) -> None:
        """Start a job on the thread."""
        self._link.start_at_once(job)

    def wait(self) -> None:
        """Wait for all jobs."""
        self._link.wait()

    def hurry(self, awaited: bool) -> None:
        """Poll more often while the training waits."""
        self._link.hurry(self, awaited)

    def _sum_in_node(self, tensor: Tensor) -> None:
        self._node.allreduce(as_array(tensor))

    def _gather_in_node(self, shares: list[Tensor]) -> None:
        incoming = [as_bytes(share) for share in shares]
        self._node.swap([incoming[self._node.rank]] * len(shares), incoming)


class GroupPeers:
    """A process group that swaps tensors on their device."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.group, self.rank, self.size = group, group.rank(), group.size()

    def swap(self, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> None:
        """Send a tensor to each rank, and fill one from each; NCCL lets only the stream wait."""
        sent, expected = ([len(one) for one in each] for each in (outgoing, incoming))
        source, target = _as_one(outgoing), _as_one(incoming)
        source = torch.cat(list(outgoing)) if source is None else source
        arrived = incoming[0].new_empty(sum(expected)) if target is None else target
        dist.all_to_all_single(arrived, source, expected, sent, self.group)
        if target is None:
            spread(arrived, incoming)


def _as_one(vectors: Sequence[Tensor]) -> Tensor | None:
    """Return consecutive views of one tensor as a single view; None for other vectors."""
    filled = [one for one in vectors if len(one)]
    if not filled or (base := base_of(filled[0])) is None:
        return None
    for one, following in pairwise(filled):
        end = int(one.storage_offset()) + len(one)
        if base_of(following) is not base or following.storage_offset() != end:
            return None
    return filled[0].as_strided((sum(map(len, filled)),), (1,))


class DeviceLane(Lane):
    """A stream that runs the passes, and sends over the backend of the model's group."""

    def __init__(self, group: dist.ProcessGroup, nodes: Nodes, device: torch.device) -> None:
        super().__init__(nodes)
        if nodes.count < nodes.size:
            self._node = connected(_subgroup(group, nodes.leaders), device)
            _connect_algorithms(self._node.group, device)
        self.peers = connected(_subgroup(group, nodes.local_ranks), device)
        self._device, self._streams = device, streams_of(device)
        # With a high priority its short kernels need not wait for those of the backward pass.
        self._stream = self._streams and self._streams.Stream(device, priority=-1)

    def view(self, tensor: Tensor) -> Tensor:
        """Return the tensor."""
        return tensor

    def start(self, job: Callable[[], None]) -> None:
        """Queue the operations of a job on the stream."""
        with self.on_stream():
            job()

    def wait(self) -> None:
        """Wait for the stream; the whole device may wait for a message that needs this rank."""
        if self._streams:
            self._stream.synchronize()

    @contextlib.contextmanager
    def on_stream(self) -> Iterator[None]:
        """Make the lane's stream the current one, behind the work that is queued so far."""
        if not self._streams:
            yield
            return
        self._stream.wait_stream(self._streams.current_stream(self._device))
        with self._streams.stream(self._stream):
            yield

    def _sum_in_node(self, tensor: Tensor) -> None:
        dist.all_reduce(tensor, group=self._node.group)

    def _gather_in_node(self, shares: list[Tensor]) -> None:
        senders = [rank for rank, share in enumerate(shares) if len(share)]
        if len(senders) == 1:
            dist.broadcast(shares[senders[0]], group=self._node.group, group_src=senders[0])
        else:
            self._node.swap([shares[self._node.rank]] * len(shares), shares)


def connected(group: dist.ProcessGroup, device: torch.device) -> GroupPeers:
    """Swap a few bytes: NCCL connects at its first use, and then needs memory of its own.

    Amid a backward pass PyTorch's allocator may hold all of that.
    """
    peers, buffers = GroupPeers(group), torch.zeros(2, group.size(), 4, device=device)
    peers.swap(*(list(one) for one in buffers))
    dist.all_reduce(buffers, group=group)  # it has connections of its own
    return peers


def _connect_algorithms(node: dist.ProcessGroup, device: torch.device) -> None:
    """Run a node's collectives at all sizes of chunks, by which NCCL chooses its algorithm."""
    buffer = torch.zeros(MAX_ENTRIES, dtype=torch.float32, device=device)
    for shift in range(0, 16, 2):
        dist.all_reduce(buffer[: MAX_ENTRIES >> shift], group=node)
    dist.broadcast(buffer, group=node, group_src=0)


def _subgroup(group: dist.ProcessGroup, labels: Sequence[int]) -> dist.ProcessGroup:
    """Return the ranks of a group that have the label of this one; collective over the group."""
    if len(set(labels)) == 1:
        return group
    ranks = dist.get_process_group_ranks(group)
    # Only where it must be: before 2.16, PyTorch names such a group by how many each member has.
    local = len(ranks) < dist.get_world_size()
    made = {
        label: new_group(
            [rank for rank, other in zip(ranks, labels, strict=True) if other == label],
            like=group,
            local=local,
        )
        for label in ([labels[group.rank()]] if local else sorted(set(labels)))
    }
    return made[labels[group.rank()]]


def new_group(ranks: list[int], like: dist.ProcessGroup, *, local: bool) -> dist.ProcessGroup:
    """Return a group with the backend of another; with `local`, only its members call this."""
    timeout, backend = timeout_of(like), dist.get_backend(like)
    with without_splitting(), uncounted(ranks) if local else contextlib.nullcontext():
        group = dist.new_group(ranks, timeout, backend, use_local_synchronization=local)
    return cast(dist.ProcessGroup, group)


def is_host(device: torch.device) -> bool:
    """Return whether the lanes of this device are threads of the host."""
    return device.type == "cpu"


def host_lanes(all_ranks: Communicator, nodes: Nodes) -> list[Lane]:
    """Return the lanes of a model on the host; collective."""
    shared.forget_destroyed()
    return [HostLane(all_ranks, nodes, number) for number in range(_HOST_LANES)]
