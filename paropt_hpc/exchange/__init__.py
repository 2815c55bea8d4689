"""Exchanges, which average the gradients of all ranks, dense or compressed."""

from paropt_hpc.exchange.dense import Dense
from paropt_hpc.exchange.exchange import Exchange, ExchangeConfig
from paropt_hpc.exchange.few_bits import FewBits
from paropt_hpc.exchange.loss_scale import LossScale
from paropt_hpc.exchange.sparse import Sparse, sparse_allreduce
from paropt_hpc.exchange.sparse_schemes import SparseResult, SumMemory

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
