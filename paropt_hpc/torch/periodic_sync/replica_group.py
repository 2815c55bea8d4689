"""Who exchanges with whom.

A *replica group* is the ranks that train as one, by DDP or FSDP2; by default each rank is its own.
*Peers* are the ranks that exchange changes: the first of each group, or those with the same shard.
"""

import functools
from collections.abc import Mapping
from typing import cast

import numpy as np
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.torch.comm_thread import shared
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.periodic_sync import tensor_consistency
from paropt_hpc.torch.periodic_sync.model_tensors import Replica
from paropt_hpc.torch.periodic_sync.parameter_edits import Sample

FOLLOWER = -1
"""The role of a rank that copies the first of its group; that of any other is its shard."""


def node_group() -> dist.ProcessGroup:
    """Return the process group of all ranks on the node of this rank.

    Collective over all ranks. Each ``torchrun`` counts as a node; with an emulated link, each rank.
    """
    comm = connect().comm
    nodes = comm.allgather_bytes(np.array(comm.node_ranks).view(np.uint8))
    members = sorted({tuple(node.view(int).tolist()) for node in nodes})
    return cast(dist.ProcessGroup, dist.new_subgroups_by_enumeration([*map(list, members)])[0])


class ReplicaGroup:
    """The place of this rank among all ranks; creation and methods are collective.

    Its group has the `number` among `count` groups, and the communicator `comm`. The `peers` have
    the same place in all groups, and `link` leads to them unless this rank exchanges nothing.
    """

    def __init__(self, all_ranks: Communicator, replica: Replica) -> None:
        group = replica.group
        members = [dist.get_rank()] if group is None else dist.get_process_group_ranks(group)
        own = members[0], members.index(dist.get_rank()), len(members)
        firsts, places, sizes = zip(
            *all_ranks.gather_vectors(own).astype(int).tolist(), strict=True
        )
        _check_groups(all_ranks, replica, firsts, sizes)
        self.number, self.count = sorted(set(firsts)).index(members[0]), len(set(firsts))
        self.roles = [place if replica.sharded or place == 0 else FOLLOWER for place in places]
        self.role = self.roles[all_ranks.rank]
        shared.forget_destroyed()
        self.comm = shared.split(all_ranks, firsts, places)
        self.peers = shared.split(all_ranks, places, firsts)
        self.link = shared.link(self.peers) if self.role != FOLLOWER and self.count > 1 else None
        self.comm.timeout = self.peers.timeout = all_ranks.timeout
        self._replica, self._sample = replica, Sample(replica.params)
        self._follows = self.comm.size > 1 and self.count > 1 and not replica.sharded

    def check_equal(self) -> None:
        """Raise ConfigError if the ranks of a group under DDP have trained apart."""
        if self.comm.size == 1 or self._replica.sharded:
            return
        if len(set(self.comm.gather_scalars(tensor_consistency.checksum(self._sample.take())))) > 1:
            raise ConfigError(
                "the ranks of one DistributedDataParallel have different parameters; run the last "
                "backward pass of a step outside no_sync(), and load weights on all of them"
            )

    def follow(self, written: set[int]) -> None:
        """Copy the trained tensors that the first rank has `written`, through DDP's group."""
        if self._follows:
            params = self._replica.params
            mask = np.array([number in written for number in range(len(params))], np.uint8)
            self.comm.broadcast(mask)
            send = functools.partial(dist.broadcast, group=self._replica.group, group_src=0)
            changed = [params[number] for number in np.flatnonzero(mask)]
            tensor_consistency.broadcast(
                changed, send, params[0].device, is_root=self.comm.rank == 0
            )

    def equalize(self, named: Mapping[str, Tensor]) -> None:
        """Copy the tensors that are not sharded from the first rank of the group."""
        whole = {name: tensor for name, tensor in named.items() if not isinstance(tensor, DTensor)}
        tensor_consistency.equalize(self.comm, whole, self._replica.caches())


def _check_groups(
    all_ranks: Communicator, replica: Replica, firsts: tuple[int, ...], sizes: tuple[int, ...]
) -> None:
    text = ""
    if len(set(firsts)) == 1 < all_ranks.shape.nodes:
        text = (
            "fully_shard over all ranks sends whole gradients between nodes; pass it "
            "mesh=DeviceMesh.from_group(node_group(), device_type)"
            if replica.sharded
            else "DistributedDataParallel over all ranks sends whole gradients between nodes; "
            "pass the model without it, or with process_group=node_group()"
        )
    elif replica.sharded and len(set(sizes)) > 1:
        text = f"all nodes must shard the model over as many ranks, got {sorted(set(sizes))}"
    if text:
        raise on_every_rank(ConfigError(text))
