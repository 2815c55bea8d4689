"""Gossip on the copies of the parameters that a rank's neighbors know.

Rank i publishes a copy c_i of its parameters, and later moves by ``sum of w_ij (c_j - c_i)``. With
doubly stochastic weights these moves cancel over all ranks, however old or coarse the copies are.
So neither overlap nor quantization changes the mean of the parameters.

With `bits`, a message is the quantized difference from the last copy, as in CHOCO-SGD (Koloskova
et al., ICML 2019). A rank keeps each neighbor's copy, as in DCD-PSGD (Tang et al., NeurIPS 2018):
their weighted sum alone would collect rounding errors, which then act in every step.
"""

import numpy as np

from paropt_hpc.comm import Communicator, PushTopology, Topology
from paropt_hpc.comm._neighbor_transfer import NeighborTransfer
from paropt_hpc.kernels import _gossip, few_bits
from paropt_hpc.kernels.arrays import Array, copy_to_device, to_host

# A rounding error returns in later differences, with (1 + a)^2 + a^3 / (2 - a) times its energy
# for an eigenvalue a of I - W. Up to these values the quantizer removes more than returns.
_MAX_EIGENVALUE = {2: 0.75, 3: 1.4, 4: 1.8, 8: 1.95}


class PublicCopies:
    """The copies of one rank and of its sources; `bits` of 0 sends them uncompressed.

    All ranks start from the same `params`. Parameters on a GPU pass through the host.

    Attributes
    ----------
    own : ndarray
        This rank's copy. It is the whole state: after `restore` the ranks send their copies anew.
    """

    def __init__(
        self, comm: Communicator, topology: Topology | PushTopology, bits: int, params: Array
    ) -> None:
        self._comm, self._bits = comm, bits
        self._steps = [topology.neighbors(comm.rank, step) for step in range(topology.period)]
        degree = max(len(step.sources) for step in self._steps)
        self.own = to_host(params).copy()
        self._copies = [self.own.copy() for _ in range(degree)]
        size = few_bits.nbytes(params.size, bits) if bits else 0
        self._message, *self._arrived = (np.empty(size, np.uint8) for _ in range(degree + 1))
        self._transfer: NeighborTransfer | None = None
        self._restored = self._lost = False
        self._damping = 1.0
        if bits:  # by Gershgorin's theorem
            kept = min(topology.neighbors(rank).own_weight for rank in range(comm.size))
            self._damping = min(1.0, _MAX_EIGENVALUE[bits] / (2 - 2 * kept))

    def mix(self, params: Array, step: int, overlap: bool) -> None:
        """Move towards the neighbors; with `overlap`, towards their copies of the step before."""
        host = to_host(params)
        if self._restored:
            if self._lost:
                self.own[:] = host
            # It belongs to no step: a resumed run reports the bytes of an uninterrupted one.
            self._send(self.own, self._copies, step - 1, counted=False).wait()
            self._restored = False
        if overlap:
            self._pull(host, step - 1)
        self._publish(host, step, overlap)
        if not overlap:
            self._pull(host, step)
        copy_to_device(host, params)

    def restore(self, own: Array | None) -> None:
        """Continue from a saved copy, or from the next parameters; all ranks must call it."""
        self._wait()
        self._restored, self._lost = True, own is None
        if own is not None:
            self.own[:] = to_host(own)

    def _publish(self, params: Array, step: int, background: bool) -> None:
        if self._bits:
            _gossip.publish(params, self.own, self._bits, self._message)
            self._transfer = self._send(self._message, self._arrived, step, background=background)
        else:
            self.own[:] = params
            self._transfer = self._send(self.own, self._copies, step, background=background)

    def _pull(self, params: Array, step: int) -> None:
        decodes = self._wait() and self._bits
        neighbors = [
            (self._copies[j], self._arrived[j] if decodes else None, self._damping * weight)
            for j, weight in enumerate(self._steps[step % len(self._steps)].weights)
        ]
        _gossip.pull(params, self.own, self._bits, neighbors)

    def _send(
        self, payload: Array, places: list[Array], step: int, **options: bool
    ) -> NeighborTransfer:
        targets, sources, _, _ = self._steps[step % len(self._steps)]
        incoming = dict(zip(sources, places, strict=False))
        return NeighborTransfer(self._comm._transport, payload, targets, incoming, **options)

    def _wait(self) -> bool:
        """Complete the open transfer; return whether there was one."""
        transfer, self._transfer = self._transfer, None
        if transfer is not None:
            transfer.wait()
        return transfer is not None
