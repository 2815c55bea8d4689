"""`compress_gradients`: DDP's loss with gradients in a few bits.

`ddp` or `hsdp` hands each of a gradient's `chunks` to the `averager`. Its compressor, `quantizer`
or `top_k`, makes a `Job` of the chunk for one of the `lanes`. The lane sums the chunk inside the
node, and averages it between the nodes by the compressor's part of `paropt_hpc.exchange`.
"""

from torch import nn

from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.top_k.schedule import WARM_UP_STEPS
from paropt_hpc.torch import _private_ddp
from paropt_hpc.torch.compression import ddp, hsdp
from paropt_hpc.torch.compression.state import GradientCompression, check_bits, check_start
from paropt_hpc.torch.hooks.plan import wrapper_in

__all__ = ["GradientCompression", "compress_gradients"]

_OTHER_WRAPPERS = {
    "FSDP1": (
        "expected DistributedDataParallel or fully_shard, got FullyShardedDataParallel (FSDP1); "
        "use torch.distributed.fsdp.fully_shard in its place, on a mesh of the shape (nodes, ranks "
        "of a node)"
    ),
    "replicate": (
        "expected DistributedDataParallel or fully_shard, got a model after replicate(), which "
        "hides its buckets; use model = DistributedDataParallel(model) in place of that call"
    ),
}


def compress_gradients(
    model: nn.Module, bits: float | str = "auto", *, start_steps: int = WARM_UP_STEPS
) -> GradientCompression:
    """Send gradients between nodes in a few bits; collective over the ranks of the model.

    All ranks get the same mean gradient in the same step, so the optimizer and the loop stay as
    they are; only L-BFGS needs 8 bits. Inside a node gradients are summed uncompressed, and on a
    single node nothing changes.

    Parameters
    ----------
    model : torch.nn.Module
        A ``DistributedDataParallel``, also inside ``torch.compile``; or a model after
        ``fully_shard`` on a mesh of two dimensions, whose replicas then exchange few bits.
    bits : {"auto", 0.25, 0.5, 1, 2, 3, 4, 8, 32}
        Bits for each entry of a gradient. Fewer bits make a step shorter on a slow link, and may
        need more steps; 32 sends them uncompressed. ``"auto"`` sends 4 bits in the first steps
        and times the computation and the link. Of the settings that keep zeros and cost at most
        5 % more steps, it then keeps the one that it expects to reach a given loss soonest.
        Below 2 bits, a low-rank component of each matrix travels at once and the rest by Top-k,
        some steps late. The number is then the size of the whole message; FSDP2 cannot use it.
    start_steps : int
        Below 2 bits, the length of the compression warm-up, whose steps send more entries. Without
        it a run may need far more steps.

    Returns
    -------
    GradientCompression
        The state of this rank. Save it with the model, to resume to the bit.

    Examples
    --------
    .. code-block:: python

        model = DistributedDataParallel(model)
        state = compress_gradients(model)
    """
    bits, start_steps = check_bits(bits), check_start(start_steps)
    if not isinstance(model, nn.Module):
        raise ConfigError(
            f"expected a model, got {type(model).__name__}; for a trainer, import "
            "compress_gradients from its module in paropt_hpc.torch.integrations"
        )
    if (wrapper := wrapper_in(model)) is not None:
        return ddp.attach(wrapper, bits, start_steps)
    if sharded := hsdp.sharded_modules(model):
        return hsdp.attach(model, sharded, bits)
    if other := _private_ddp.other_wrapper(model):
        raise ConfigError(_OTHER_WRAPPERS[other])
    raise ConfigError(
        f"expected a model that averages gradients, got a plain {type(model).__name__}; wrap it "
        "first: model = DistributedDataParallel(model)"
    )
