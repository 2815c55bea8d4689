"""Gradient compression for DDP, as communication hooks.

.. code-block:: python

    model = DistributedDataParallel(model)
    model.register_comm_hook(TopKState(density=0.01, model=model), topk_hook)

Entries that are not sent stay in a residual, which is added to the next gradient.
"""

from paropt_hpc.torch.hooks.state import (
    CompressionState,
    QuantizeState,
    TopKState,
    quantize_hook,
    topk_hook,
)

__all__ = ["CompressionState", "QuantizeState", "TopKState", "quantize_hook", "topk_hook"]
