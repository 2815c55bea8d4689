"""`compress_gradients`: DDP's loss with gradients in a few bits.

`ddp` or `hsdp` hands each of a gradient's `chunks` to the `chunk_reducer`. Its compressor,
`quantizer` or `low_rank`, makes a `Job` of the chunk for a lane of `streams`. The lane sums the
chunk inside the node, and averages it between the nodes by `paropt_hpc.exchange`.

Beside that path, `auto_bits` times the first steps for ``"auto"``, and `checks` reports other
traffic. `state` saves and loads. The gradients of Muon's matrices pass through `whitening`. On a
GPU, `gpu` chooses between `plain_torch` and the CUDA kernels.
"""

from torch import nn

from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.torch import private_ddp_api
from paropt_hpc.torch.compression import ddp, hsdp
from paropt_hpc.torch.compression.state import GradientCompression, check_bits, check_start
from paropt_hpc.torch.hooks.parameter_groups import wrapper_in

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
    """Compress gradients between nodes; collective over the ranks of the model.

    All ranks get the same mean gradient in the same step, so the optimizer and the loop stay as
    they are; only L-BFGS needs 8 bits. Inside a node gradients are summed uncompressed, and on a
    single node nothing changes.

    Parameters
    ----------
    model : torch.nn.Module
        A ``DistributedDataParallel``, also inside ``torch.compile``; or a model after
        ``fully_shard`` on a two-dimensional mesh (HSDP).
    bits : {"auto", 0.25, 0.5, 1, 2, 3, 4, 8, 32}
        Bits per parameter. Fewer bits shorten a step on a slow link, but may add steps. 32 means no
        compression, and 2 to 8 select quantization. Smaller values select low-rank plus Top-k,
        count the entire message, and do not support HSDP. ``"auto"`` times the first steps at 4
        bits. It then keeps the setting with the shortest predicted time to loss, among those that
        preserve zeros and add at most 5% more steps. If it keeps 32 bits only because the gradients
        are sparse, it begins to compress within 200 steps after they have become dense.
    start_steps : int
        Below 2 bits, the length of the compression warm-up, whose steps send more entries. Without
        it a run may need far more steps.

    Returns
    -------
    GradientCompression
        The state of this rank. Save it with the model for a bitwise identical resume.

    Notes
    -----
    The default buckets shrink to 1/32 of the model, because the last one cannot overlap the
    backward pass. A copy or pickle of the model is plain DDP, as with any hook. On a subgroup,
    ``"auto"`` stays at 4 bits, so that copies of a parameter in other groups are quantized alike.

    Muon's gradients are not whitened with HSDP, if it updates master weights, if it starts later
    than the other optimizers, or if the ranks' GPUs round matrix products differently. Use 8 bits
    then; ``"auto"`` does so where it can tell. The GPUs are tested in this call, so set TF32 first.

    On a GPU, the kernels come from ``_cuda`` if that fits, and otherwise PyTorch's NVRTC compiles
    them. If one fails its check against the host on any rank, all fall back to PyTorch operations,
    which cause many times the memory traffic. So do other accelerators, and
    ``PAROPT_CUDA_KERNELS=0``. The state's ``seconds_waited`` means little on a GPU.

    Below 2 bits:

    - The warm-up sends every entry, at 2.3 to 2.7 bits. Only at one bit does a model with a width
      of about 200 or more start at twice the final density instead. The warm-up restarts on another
      number of ranks or nodes, without the state, and if ``state.bits`` changes.
    - The delayed entries of a discarded backward pass leak into later steps, masked entries receive
      noise, and weights that are tied across process groups drift apart.
    - A row of an embedding receives delayed entries and some noise for 32 steps after each use.
    - If the loop clips a spike, the delayed entries are scaled down by the same factor, or by the
      smallest of several optimizers. That needs a ``torch.optim.Optimizer`` on the model's own
      parameters, and spikes in fewer than 40% of the steps. Otherwise spikes disturb later steps.
    - In a short run with little gradient noise, much of the signal arrives late.
    - With ``find_unused_parameters``, entries that arrive for an unused parameter are held until
      its next use. That costs 4 bytes for each of its entries, or of the model's on a GPU. A matrix
      counts as unused if its gradient is zero on all ranks, so accumulate inside ``no_sync()``.
    - A layer that is first used after the warm-up gets none, and learns more slowly at first.
    - If the gradient's magnitude changes by more than a factor of four, the residual is scaled down
      after an isolated spike, and discarded after a drop.
    - A model of mostly small tensors sends more than `bits`; the first step prints how many.
    - On a GPU, orthonormalization uses float64, which is slow on consumer models, and a wrong
      checksum appears as a device-side assertion. The fallback to PyTorch issues about 800
      operations per chunk and shape, which can fill CUDA's launch queue. It refuses GPUs whose
      matrix products round differently from each other.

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
    if sharded := private_ddp_api.fsdp_parameter_groups(model):
        return hsdp.attach(model, sharded, bits)
    if other := private_ddp_api.other_wrapper(model):
        raise ConfigError(_OTHER_WRAPPERS[other])
    raise ConfigError(
        f"expected a model that averages gradients, got a plain {type(model).__name__}; wrap it "
        "first: model = DistributedDataParallel(model)"
    )
