"""Exchanges, which average the gradients of all ranks, dense or compressed."""

from typing import TYPE_CHECKING

from paropt_hpc._lazy import exports

__all__ = [
    "Dense",
    "Exchange",
    "ExchangeConfig",
    "FewBits",
    "LossScale",
    "Sparse",
    "SparseResult",
    "SumMemory",
    "sparse_allreduce",
]

if TYPE_CHECKING:
    from paropt_hpc.exchange.dense import Dense
    from paropt_hpc.exchange.exchange import Exchange, ExchangeConfig
    from paropt_hpc.exchange.few_bits import FewBits
    from paropt_hpc.exchange.loss_scale import LossScale
    from paropt_hpc.exchange.sparse import Sparse, sparse_allreduce
    from paropt_hpc.exchange.sparse_schemes import SparseResult, SumMemory
else:
    __getattr__, __dir__ = exports(
        __name__, "dense", "exchange", "few_bits", "loss_scale", "sparse", "sparse_schemes"
    )
