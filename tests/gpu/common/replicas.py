"""Trains with DDP without waiting for the GPU. Then each rank computes the exact means alone."""

import contextlib
import copy
import gc
from datetime import timedelta

import torch
import torch.distributed as dist
from networks import BFLOAT16, ON_GPU, adamw, batch_of, digest, flat, mixed, wait
from sharing import RANK
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import compress_gradients

STEP_ERRORS = {32: 0.005, 8: 0.03, 4: 0.3, 2: 0.9}  # relative, by the bits
SUM_ERROR = 0.7  # at one bit entries arrive late, so only the sum of all steps is near


@contextlib.contextmanager
def process_group(backend):
    options = {"device_id": torch.device("cuda", 0)} if ON_GPU and "nccl" in backend else {}
    if not ON_GPU:
        backend = {"nccl": "gloo", "cpu:paropt,cuda:nccl": "paropt"}.get(backend, backend)
    dist.init_process_group(backend, timeout=timedelta(seconds=60), **options)
    try:
        yield
    finally:
        wait()
        gc.collect()  # NCCL cannot end while a graph holds its operations
        dist.destroy_process_group()


def gathered(value):
    dist.all_gather_object(values := [None] * dist.get_world_size(), value)
    return values


def assert_equal_on_all_ranks(tensors):
    assert len({*gathered(digest(tensors))}) == 1, "the ranks differ"


def replicated(net, **options):
    return DistributedDataParallel(net, device_ids=[0] if ON_GPU else None, **options)


def weights_and_gradient(net):
    gradients = [
        torch.zeros_like(one) if one.grad is None else one.grad for one in net.parameters()
    ]
    return flat(net.parameters()), flat(gradients)


def exact_mean(alone, weights, step, micro, dtype, scale):
    parameters = [*alone.parameters()]
    with torch.no_grad():
        for one, part in zip(
            parameters, weights.split([*map(torch.numel, parameters)]), strict=True
        ):
            one.copy_(part.view(one.shape))
    total, size = 0, dist.get_world_size()
    for index in range(size * micro):
        with mixed(dtype):
            loss = scale * alone(*batch_of(alone, step, *divmod(index, micro)))
        total += flat(torch.autograd.grad(loss, parameters, materialize_grads=True))
    return total / (scale * size * micro)


def assert_means(alone, seen, bits, *, micro=1, dtype=None, scale=1):
    """Check the gradients of `seen`, which has the weights and the gradient of some steps."""
    found = torch.stack([gradient for _, gradient in seen.values()])
    assert_equal_on_all_ranks([found])
    exact = [exact_mean(alone, seen[step][0], step, micro, dtype, scale) for step in seen]
    error = found - (exact := torch.stack(exact))
    if bits in STEP_ERRORS:
        assert (error.norm(dim=1) / exact.norm(dim=1)).max().item() < STEP_ERRORS[bits]
    else:
        assert (error.sum(0).norm() / exact.sum(0).norm()).item() < SUM_ERROR


def check_training(net, bits, *, steps=None, micro=1, dtype=BFLOAT16, wrap=None, **options):
    """Train with `compress_gradients`, and check the means and the traffic."""
    steps, seen = steps or (12 if bits in (1, "auto") else 5), {}
    data = [[batch_of(net, step, RANK, index) for index in range(micro)] for step in range(steps)]
    alone, model, optimizer = copy.deepcopy(net), replicated(net, **options), adamw(net)
    state = compress_gradients(model, bits=bits, start_steps=3)
    forward = wrap(model) if wrap else model
    for step, batches in enumerate(data):
        for batch in batches:
            with contextlib.nullcontext() if batch is batches[-1] else model.no_sync():
                with mixed(dtype):
                    loss = forward(*batch) / micro
                loss.backward()
        seen[step] = weights_and_gradient(net)
        optimizer.step()
        optimizer.zero_grad(set_to_none=not options.get("gradient_as_bucket_view"))
    assert_means(alone, seen, 4 if bits == "auto" else bits, micro=micro, dtype=dtype)
    if bits != "auto":  # which chooses by a timing
        assert 0 < 8 * state.bytes_sent / steps / len(seen[0][0]) < max(1.3 * bits, 3)
