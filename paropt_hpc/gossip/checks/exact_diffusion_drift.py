"""Warnings of the two faults from which exact diffusion does not recover by itself.

It leaves out the edges to a NaN, so that the other ranks never see it. And it keeps the rounding
errors of the velocities for ever: their mean, which should be 0, moves all ranks in every step.
"""

import logging

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.gossip.mixer import Mixer, MixerWrapper, Params, WithMomentum
from paropt_hpc.gossip.padding import PaddedMixer
from paropt_hpc.gossip.quantized import NAN_STEPS, NeighborReferences, spreading_nan
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import is_list
from paropt_hpc.kernels.arrays import Array, to_host
from paropt_hpc.kernels.memory import memory_of

# A drift counts if it exceeds these shares of the largest parameter and of the largest velocity.
# The first is beyond the rounding of ordinary steps, the second about the error that it causes.
_OF_PARAMS, _OF_VELOCITY = 5e-6, 5e-4
_PER_STEP = 2e-9  # added to the first: at the optimum, float32 may round alike in every step
_NAN = (
    "paropt: rank %d has NaN in %d parameters, which exact gossip neither spreads nor repairs; "
    "lower the learning rate, or check that rank's data (with hierarchical, its node's)"
)
_DRIFT = (
    "paropt: exact gossip has kept rounding errors, as an outlier leaves them: the parameters "
    "drift by up to %.1g in every step, and so miss the optimum; train on from this result with a "
    "new Averager or Gossip, without the old state. To prevent it, clip outliers or use float64"
)


class ExactDiffusionCheck(MixerWrapper):
    """Watches a mixer of `params`, or of this rank's `share`; its creation is collective."""

    def __init__(
        self, inner: Mixer, comm: Communicator, params: Array, share: slice | None
    ) -> None:
        self.inner, self._comm, self._share = inner, comm, share
        inner = inner.inner if isinstance(inner, PaddedMixer) else inner
        assert isinstance(inner, WithMomentum)
        self._velocity: Array = inner.velocity
        self._counts = device.empty(2, np.int64, self._velocity) if inner.on_gpu else None
        # Whose messages carry the counts.
        self._seeks_nan = not isinstance(inner, NeighborReferences)
        self._seeks_drift, self._step = True, 0
        # NaNs that all ranks have from the start are a mask. The first scale serves if the
        # parameters converge to 0.
        own = [float(np.isnan(host := to_host(params)).sum()), _largest(host)]
        self._masked, self._first_scale = comm.gather_vectors(own).min(axis=0)

    def mix(self, params: Params, step: int) -> None:
        """Mix, and now and then look for NaNs, which needs no message."""
        if not step % NAN_STEPS and self._seeks_nan and (nans := self._nans(params)) > self._masked:
            self._seeks_nan = False
            logging.getLogger(__name__).warning(_NAN, self._comm.rank, nans)
        self.inner.mix(params, step)
        self._step = step

    def check_mean(self, params: Array, mean: Array) -> None:
        """Warn if the mean spreads a NaN, or drifts; collective."""
        self.inner.check_mean(params, mean)
        if (reason := spreading_nan(self._comm, params, mean)) and self._comm.rank == 0:
            logging.getLogger(__name__).warning(
                "paropt: the mean gives NaN to all ranks, since %s", reason
            )
        if self._seeks_drift and (drift := self._drift(to_host(mean))):
            self._seeks_drift = False
            if self._comm.rank == 0:
                logging.getLogger(__name__).warning(_DRIFT, drift)

    def _nans(self, params: Params) -> int:
        if self._counts is None:
            arrays = params.views() if is_list(params) else [to_host(params)]
            return sum(int(np.count_nonzero(np.isnan(one))) for one in arrays)
        # With a share of 0 this kernel only counts, and the parameters stay on the GPU.
        count = memory_of(params).kernels().gossip_publish
        count(params, self._velocity, 0.0, 0, self._counts.view("u1")[:0], None, 0.0, self._counts)
        return int(device.as_host(self._counts)[1])

    def _drift(self, mean: Array) -> float:
        """Return the largest entry of the mean velocity, or 0 if it is harmless; collective."""
        comm, whole = self._comm, np.zeros_like(mean)
        own = self.inner.state_dict()["mixing_velocity"]  # without gaps
        with np.errstate(over="ignore"):
            whole[self._share or slice(None)] = own * (len(comm.node_ranks) if self._share else 1)
        drift = _largest(comm.allreduce(whole, "mean"))
        speed = comm.gather_scalars(_largest(own)).max()
        scale = max(self._first_scale, _largest(mean))
        ordinary = (_OF_PARAMS + _PER_STEP * self._step) * scale
        return drift if drift > max(ordinary, _OF_VELOCITY * speed) else 0.0


def _largest(vector: Array) -> float:
    return float(abs(vector).max(initial=0, where=np.isfinite(vector)))
