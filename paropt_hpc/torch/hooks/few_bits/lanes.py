"""Lanes average the parts of a gradient in the background, one after the other.

The ranks of a node sum a part whole. Each then takes one share of it, and averages that in few bits
with its *peers*, the ranks at the same place in the other nodes. At last the node gathers the
shares. If nodes differ in size, the smallest sets the number of shares.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.few_bits import FewBitMean, Passes
from paropt_hpc.exchange.owners import Peers, ranges_of
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.torch._private import timeout_of
from paropt_hpc.torch.arrays import as_array, as_bytes
from paropt_hpc.torch.hooks.few_bits.passes import TorchPasses, spread
from paropt_hpc.torch.link import shared

_HOST_LANES = 2  # one part is encoded while another travels, and their latencies overlap
_POLL_SECONDS = 0.001


class Nodes:
    """Where the ranks of a communicator are; creation is collective.

    Attributes
    ----------
    firsts, places : tuple of int
        For each rank the first rank of its node, and its place there.
    count, shares : int
        The nodes, and the ranks of the smallest.
    """

    def __init__(self, comm: Communicator) -> None:
        own = comm.node_ranks[0], comm.node_ranks.index(comm.rank)
        self.firsts, self.places = map(tuple, comm.gather_vectors(own).astype(int).T.tolist())
        self.rank, self.size, self.place = comm.rank, comm.size, own[1]
        self.count = len(set(self.firsts))
        self.shares = min(map(self.firsts.count, set(self.firsts)))

    def alike(self, labels: Sequence[int]) -> list[int]:
        """Return the ranks that have the label of this one."""
        return [rank for rank, label in enumerate(labels) if label == labels[self.rank]]


class Lane(ABC):
    """Runs jobs in order, with communicators and buffers of its own."""

    peers: Peers
    passes: Passes

    def __init__(self, nodes: Nodes) -> None:
        self.nodes, self._local = nodes, len(nodes.alike(nodes.firsts))

    def mean_for(self, n: int, turn: int) -> FewBitMean | None:
        """Return a new state for this rank's share of a part; None if it has no share."""
        own = self._shares(n)[self.nodes.place]
        length = own.stop - own.start
        return FewBitMean(self.peers, self.passes, length, turn) if length else None

    def average(self, mean: FewBitMean | None, pieces: list[Tensor], bits: int) -> int:
        """Average a part in place, inside a job; return the bytes sent to other nodes."""
        weight = self.nodes.count / self.nodes.size  # the mean of the nodes is that of the ranks
        if self._local == 1:
            assert mean is not None
            if weight != 1:
                spread(torch.cat(pieces).mul_(weight), pieces)
            return mean.average([self.view(piece) for piece in pieces], bits)
        whole = pieces[0] if len(pieces) == 1 else torch.cat(pieces)
        self._sum_in_node(whole.mul_(weight))
        shares = [whole[one] for one in self._shares(len(whole))]
        sent = 0 if mean is None else mean.average([self.view(shares[self.nodes.place])], bits)
        self._gather_in_node(shares)
        if len(pieces) > 1:
            spread(whole, pieces)
        return sent

    def _shares(self, n: int) -> list[slice]:
        return ranges_of(n, self.nodes.shares, ROW) + [slice(0, 0)] * (
            self._local - self.nodes.shares
        )

    @abstractmethod
    def view(self, tensor: Tensor) -> Any:
        """Return a tensor as `passes` takes it; no copy."""

    @abstractmethod
    def start(self, job: Callable[[], None]) -> None:
        """Start a job after those before it, and after the work that has filled its gradients."""

    @abstractmethod
    def wait(self) -> None:
        """Let the host wait for all jobs."""

    def hurry(self, awaited: bool) -> None:  # noqa: B027  (a device does not poll)
        """Say whether the training has nothing left to do but wait for the jobs."""

    @abstractmethod
    def _sum_in_node(self, tensor: Tensor) -> None: ...

    @abstractmethod
    def _gather_in_node(self, shares: list[Tensor]) -> None: ...


class HostLane(Lane):
    """A thread that runs the fused kernels, and sends over MPI or gloo."""

    def __init__(self, everybody: Communicator, nodes: Nodes, number: int) -> None:
        super().__init__(nodes)
        purpose = f"gradients {number}"
        self._node = shared.split(everybody, nodes.firsts, nodes.places, purpose)
        peers = shared.split(everybody, nodes.places, nodes.firsts, purpose)
        self._node.timeout = peers.timeout = everybody.timeout
        self.peers = self._link = shared.link(peers, "compress_gradients", _POLL_SECONDS)
        self.passes = Passes()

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
        """Poll without sleeping while the training waits."""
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
        arrived = incoming[0].new_empty(sum(expected))
        dist.all_to_all_single(arrived, torch.cat(list(outgoing)), expected, sent, self.group)
        spread(arrived, incoming)


class DeviceLane(Lane):
    """A stream that runs plain PyTorch, and sends over the backend of the model's group."""

    def __init__(self, group: dist.ProcessGroup, nodes: Nodes, device: torch.device) -> None:
        super().__init__(nodes)
        if nodes.count < nodes.size:
            self._node = GroupPeers(_subgroup(group, nodes.firsts))
        self.peers = GroupPeers(_subgroup(group, nodes.places))
        self.passes, self._device = TorchPasses(device), device
        self._streams = streams_of(device)
        self._stream = self._streams and self._streams.Stream(device)

    def view(self, tensor: Tensor) -> Tensor:
        """Return the tensor."""
        return tensor

    def start(self, job: Callable[[], None]) -> None:
        """Queue the operations of a job on the stream."""
        with self._on_stream():
            job()

    def wait(self) -> None:
        """Wait for the device."""
        if self._streams:
            self._streams.synchronize(self._device)

    @contextlib.contextmanager
    def _on_stream(self) -> Iterator[None]:
        if not self._streams:
            yield
            return
        self._stream.wait_stream(self._streams.current_stream(self._device))
        with self._streams.stream(self._stream):
            yield

    def _sum_in_node(self, tensor: Tensor) -> None:
        dist.all_reduce(tensor, group=self._node.group)

    def _gather_in_node(self, shares: list[Tensor]) -> None:
        self._node.swap([shares[self._node.rank]] * len(shares), shares)


def streams_of(device: torch.device) -> Any:
    """Return the module with the streams of a device, such as ``torch.cuda``; None without any."""
    module = None if device.type == "cpu" else getattr(torch, device.type, None)
    return module if hasattr(module, "stream") and hasattr(module, "Stream") else None


def _subgroup(group: dist.ProcessGroup, labels: Sequence[int]) -> dist.ProcessGroup:
    """Return the ranks of a group that have the label of this one; collective over the group."""
    if len(set(labels)) == 1:
        return group
    ranks = dist.get_process_group_ranks(group)
    # Only where it must be: before 2.16, PyTorch names such a group by how many each member has.
    local = len(ranks) < dist.get_world_size()
    made = {
        label: dist.new_group(
            [rank for rank, other in zip(ranks, labels, strict=True) if other == label],
            timeout_of(group),
            dist.get_backend(group),
            use_local_synchronization=local,
        )
        for label in ([labels[group.rank()]] if local else sorted(set(labels)))
    }
    own: dist.ProcessGroup = made[labels[group.rank()]]
    return own


def is_host(device: torch.device) -> bool:
    """Return whether the fused kernels serve this device."""
    return device.type == "cpu"


def lanes_for(
    everybody: Communicator, group: dist.ProcessGroup, nodes: Nodes, device: torch.device
) -> list[Lane]:
    """Return the lanes of a model on a device; collective."""
    if not is_host(device):
        return [DeviceLane(group, nodes, device)]
    shared.forget_destroyed()
    return [HostLane(everybody, nodes, number) for number in range(_HOST_LANES)]
