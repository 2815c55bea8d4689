"""Exchanges, which average the gradients of all ranks, dense or compressed.

Each method has a folder with a subclass of `reducer.Reducer`: `quantized`, `delta`, `topk` and
`low_rank`. They share `hierarchical`, `sparse_sum` and `reduce_scatter`.
"""

from typing import TYPE_CHECKING

from paropt_hpc._util.lazy_imports import exports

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
    from paropt_hpc.exchange.loss_scale import LossScale
    from paropt_hpc.exchange.quantized.few_bits_exchange import FewBits
    from paropt_hpc.exchange.sparse_sum.schemes import SparseResult, SumMemory
    from paropt_hpc.exchange.topk.sparse_exchange import Sparse, sparse_allreduce
else:
    __getattr__, __dir__ = exports(
        __name__,
        "dense",
        "exchange",
        "quantized.few_bits_exchange",
        "loss_scale",
        "topk.sparse_exchange",
        "sparse_sum.schemes",
    )
