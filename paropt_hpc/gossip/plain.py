"""Plain gossip: a vector becomes the weighted sum of itself and those of the neighbors."""

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip.neighbor_exchange import mix_shard
from paropt_hpc.comm.gpu import gpu_collectives
from paropt_hpc.gossip.mixer import Graph, Mixer
from paropt_hpc.gossip.native_step import as_vector
from paropt_hpc.kernels import device
from paropt_hpc.kernels._array_list import is_list
from paropt_hpc.kernels.arrays import Array


class PlainMixer(Mixer):
    """Calls `Communicator.neighbor_exchange`; unless `on_gpu`, with a vector on the host."""

    def __init__(self, comm: Communicator, topology: Graph, on_gpu: bool = False) -> None:
        self._comm, self._topology, self._on_gpu = comm, topology, on_gpu

    def follow(self, topology: Graph) -> None:
        """Use this topology from now on."""
        self._topology = topology

    def mix(self, params: Array, step: int) -> None:
        """Replace the vector by the weighted sum."""
        if is_list(params) or (not self._on_gpu and device.is_device(params)):
            with as_vector(params) as host:
                return self.mix(host, step)
        self._comm.transport.exchanges -= 1  # this one counts as a step
        self._comm.neighbor_exchange(params, self._topology, step)
        return None


class ShardMixer(PlainMixer):
    """The same for a shard of a node's vector: only the ranks with that shard take part."""

    def mix(self, params: Array, step: int) -> None:
        """Replace the shard by the weighted sum."""
        mix = gpu_collectives.mix_shard if self._on_gpu else mix_shard
        mix(self._comm.transport, params, self._topology, step)
