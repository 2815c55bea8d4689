"""The steps of the public `Sparse` with the scheme "bounded"."""

from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.compress import Compressor, TopK
from paropt_hpc.compress._scaled import ScaledTopK
from paropt_hpc.compress.compressor import value_encoder
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange._mean import Shapes, State
from paropt_hpc.exchange.exchange import Span
from paropt_hpc.exchange.quantized_topk.mean import TopKReducer
from paropt_hpc.exchange.quantized_topk.settings import TopKSettings
from paropt_hpc.kernels._array_list import Vector
from paropt_hpc.kernels.arrays import Array


def is_bounded(compressor: Compressor, scheme: str) -> bool:
    """Return whether a sparse exchange takes this scheme; raise ConfigError if it cannot."""
    fits = _is_plain(compressor)
    if scheme == "bounded" and not (fits and value_encoder(compressor).type):
        raise ConfigError(
            "the scheme 'bounded' needs a TopK with bits or values, and without momentum; pass "
            "TopK(0.04, bits=2), or leave the scheme out"
        )
    return scheme == "bounded" or (scheme == "auto" and fits and bool(vars(compressor).get("bits")))


def _is_plain(compressor: Compressor) -> bool:
    # A subclass may have replaced the selection, which the native step would ignore.
    return type(compressor) in (TopK, ScaledTopK) and not vars(compressor)["momentum"]


def fits_nodes(compressor: Compressor, scheme: str) -> bool:
    """Return whether a sparse exchange with these arguments can be hierarchical."""
    return _is_plain(compressor) and scheme in ("auto", "bounded")


def check_by_nodes(compressor: Compressor, scheme: str) -> None:
    """Raise ConfigError if it cannot."""
    if type(compressor) not in (TopK, ScaledTopK):
        raise ConfigError(
            f"hierarchical needs a TopK, got {type(compressor).__name__}; to quantize the sum of "
            "each node, use FewBits"
        )
    if not fits_nodes(compressor, scheme):
        momentum = vars(compressor)["momentum"]
        other = f"momentum={momentum}" if momentum else f"scheme={scheme!r}"
        raise ConfigError(
            f"hierarchical takes the scheme 'bounded', which excludes {other}; leave one out"
        )


class CompressorAdapter(TopKReducer):
    """Shows its residual and its counters in a caller's `TopK`, which never compresses itself.

    Between two steps, a caller may change these there, and the density, overshoot and warm-up.
    """

    def __init__(self, comm: Communicator, top_k: TopK, hierarchical: bool) -> None:
        super().__init__(comm, TopKSettings.of(top_k), hierarchical)
        self._top_k = top_k
        self._given = top_k.density, top_k.overshoot, top_k.warmup_steps

    def start(self, shapes: Shapes, dtype: np.dtype[Any], xp: Any) -> None:
        """See `Reducer`; the vector must be long enough to be compressed."""
        super().start(shapes, dtype, xp)
        self._top_k.residual = self._sender.residual

    def average(self, source: Vector, target: Vector, span: Span) -> None:
        """See `TopKReducer`."""
        top_k = self._top_k
        sender = self._sender
        given = top_k.density, top_k.overshoot, top_k.warmup_steps
        if given != self._given:
            self._given = given
            sender.settings = TopKSettings.of(top_k)
        sender.residual = top_k.residual
        sender.steps = top_k.steps
        super().average(source, target, span)
        top_k.steps = sender.steps
        top_k.nonfinite = sender.nonfinite

    @property
    def residual(self) -> Array | None:
        """See `TopKReducer`."""
        self._sender.residual = self._top_k.residual
        return super().residual

    def state_dict(self) -> State:
        """See `Reducer`."""
        self._sender.residual = self._top_k.residual
        self._sender.load_counters(self._top_k.counters())
        return super().state_dict()

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`."""
        self._sender.residual = self._top_k.residual
        super().load_state_dict(state)
        self._top_k.load_counters(state["compressor"])
