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
# With overlap, SGD is stable for a rate below (2 - a) / L, where L is the largest curvature. This
# bound on a admits the usual rate of 1 / L.
_MAX_LATE_EIGENVALUE = 0.9
# With overlap, a rank's last update is not mixed yet, so that the ranks differ more. Stronger
# weights make up for it: this factor suits updates with momentum, and costs little without.
_LATE_GAIN = 2


def stable_factors(
    topology: Topology | PushTopology, bits: int, overlap: bool
) -> tuple[float, float]:
    """Return the factor on the weights, and the share of its distance that a copy moves per step.

    A share s scales an oscillation from step to step by s / (2 - s), and leaves the slow mixing
    as strong as it is, like the second-order diffusion of Muthukrishnan, Ghosh and Schultz (1998).
    Its delay is safe only for real eigenvalues; otherwise the weights shrink.
    """
    rows = [
        topology.neighbors(i, step) for step in range(topology.period) for i in range(topology.size)
    ]
    largest = 2 - 2 * min(row.own_weight for row in rows)  # by Gershgorin's theorem
    damped = min(largest, _MAX_EIGENVALUE.get(bits, 2))
    if not overlap or bits == 2:
        return damped / largest, 1.0
    weights = {
        (i, j): w
        for i, row in enumerate(rows)
        for j, w in zip(row.sources, row.weights, strict=True)
    }
    if topology.period == 1 and all(
        abs(weights.get((j, i), 0) - w) < 1e-6 for (i, j), w in weights.items()
    ):
        share = 2 * _MAX_LATE_EIGENVALUE / (_LATE_GAIN * largest + _MAX_LATE_EIGENVALUE)
        return _LATE_GAIN, min(1.0, share)
    return min(1.0, _MAX_LATE_EIGENVALUE / largest), 1.0


class PublicCopies:
    """The copies of one rank and of its sources; `bits` of 0 sends them uncompressed.

    All ranks start from the same `params`. Parameters on a GPU pass through the host.

    Attributes
    ----------
    own : ndarray
        This rank's copy. It is the whole state: after `restore` the ranks send their copies anew.
    """

    def __init__(
        self,
        comm: Communicator,
        topology: Topology | PushTopology,
        bits: int,
        overlap: bool,
        params: Array,
    ) -> None:
        self._comm, self._bits, self._overlap = comm, bits, overlap
        self._steps = [topology.neighbors(comm.rank, step) for step in range(topology.period)]
        degree = max(len(step.sources) for step in self._steps)
        self.own = to_host(params).copy()
        self._copies = [self.own.copy() for _ in range(degree)]
        size = few_bits.nbytes(params.size, bits) if bits else 0
        self._message, *self._arrived = (np.empty(size, np.uint8) for _ in range(degree + 1))
        self._transfer: NeighborTransfer | None = None
        self._restored = self._lost = False
        self._gain, self._share = stable_factors(topology, bits, overlap)

    def mix(self, params: Array, step: int) -> None:
        """Move towards the neighbors; with `overlap`, towards their copies of the step before."""
        host = to_host(params)
        if self._restored:
            if self._lost:
                self.own[:] = host
            # It belongs to no step: a resumed run reports the bytes of an uninterrupted one.
            self._send(self.own, self._copies, step - 1, counted=False).wait()
            self._restored = False
        if self._overlap:
            self._pull(host, step - 1)
        self._publish(host, step)
        if not self._overlap:
            self._pull(host, step)
        copy_to_device(host, params)

    def restore(self, own: Array | None) -> None:
        """Continue from a saved copy, or from the next parameters; all ranks must call it."""
        self._wait()
        self._restored, self._lost = True, own is None
        if own is not None:
            self.own[:] = to_host(own)

    def _publish(self, params: Array, step: int) -> None:
        if self._bits:
            _gossip.publish(params, self.own, self._share, self._bits, self._message)
            self._transfer = self._send(
                self._message, self._arrived, step, background=self._overlap
            )
        else:
            _gossip.pull(self.own, self.own, 0, [(params, None, self._share)])
            self._transfer = self._send(self.own, self._copies, step, background=self._overlap)

    def _pull(self, params: Array, step: int) -> None:
        decodes = self._wait() and self._bits
        neighbors = [
            (self._copies[j], self._arrived[j] if decodes else None, self._gain * weight)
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
