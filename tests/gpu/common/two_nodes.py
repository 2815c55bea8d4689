"""One of four ranks on two nodes, started as by two torchruns; see ../test_two_nodes.py."""

import copy
import faulthandler
import functools
import signal
import sys
import traceback
from pathlib import Path

sys.path.append(str(Path(__file__).parent))

import torch
from networks import BFLOAT16, DEVICE, ON_GPU, Tokens, batch_of, flat, held_out_loss, made
from replicas import (
    assert_equal_on_all_ranks,
    assert_means,
    check_training,
    gathered,
    process_group,
)
from sharing import RANK, pose_as_a_host
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from paropt_hpc.torch import PeriodicSync, compress_gradients, node_group


def sharded(mesh, reduce_dtype=torch.float32):
    """Return a sharded network, and a whole one that computes as it does."""
    net, dtype = made(Tokens), BFLOAT16 or torch.float32
    alone = copy.deepcopy(net).to(dtype)
    for module in *net.blocks, net:
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(dtype, reduce_dtype))
    return net, alone


def shards_of(tensors):
    return [one.detach().to_local().clone() for one in tensors]


def whole(shards):
    """Return the flat vector of this node's shards."""
    first, second = gathered([one.cpu() for one in shards])[RANK // 2 * 2 :][:2]
    return flat(map(torch.cat, zip(first, second, strict=True))).to(DEVICE)


@functools.cache
def mesh_of_nodes():
    return init_device_mesh(DEVICE, (2, 2), mesh_dim_names=("replicate", "shard"))


def hsdp(reduce_dtype, micro, steps=4):
    (net, alone), kept = sharded(mesh_of_nodes(), reduce_dtype), []
    state, optimizer = compress_gradients(net, bits=4), torch.optim.AdamW(net.parameters(), 1e-3)
    for step in range(steps):
        for index in range(micro):
            net.set_requires_all_reduce(index == micro - 1)
            (net(*batch_of(alone, step, RANK, index)) / micro).backward()
        kept.append((shards_of(net.parameters()), shards_of(one.grad for one in net.parameters())))
        optimizer.step()
        optimizer.zero_grad()
    seen = {step: [*map(whole, pair)] for step, pair in enumerate(kept)}
    assert_means(alone, seen, 4, micro=micro)
    bits = 8 * state.bytes_sent / steps / (len(seen[0][0]) / 2)
    assert 0 < bits < 5.2, bits


def periodic_sync():
    """The control trains alone, on the batches of all ranks."""
    (net, _), control = sharded(DeviceMesh.from_group(node_group(), DEVICE)), made(Tokens)
    optimizers = [torch.optim.AdamW(one.parameters(), 3e-3) for one in (net, control)]
    sync = PeriodicSync(net, optimizers[0], local_steps=2, density=0.5)
    first = held_out_loss(control)
    for step in range(8):
        net(*batch_of(control, step, RANK)).backward()
        (sum(control(*batch_of(control, step, rank)) for rank in range(4)) / 4).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        sync.step()
    sync.synchronize()
    assert_equal_on_all_ranks([whole(shards_of(net.parameters()))])
    progress = (first - held_out_loss(net)) / (first - held_out_loss(control))
    assert 0.5 < progress < 1.5, progress


CASES = {
    "hsdp": lambda: hsdp(torch.float32, 1),
    "hsdp_accumulating_in_bfloat16": lambda: hsdp(torch.bfloat16, 2),
    "ddp_at_four_bits": lambda: check_training(made(Tokens), 4, steps=3),
    "ddp_at_one_bit": lambda: check_training(made(Tokens), 1, steps=6),
    "periodic_sync_of_shards": periodic_sync,
}

if __name__ == "__main__":
    faulthandler.register(signal.SIGTERM, chain=True)  # says where a late rank was
    pose_as_a_host()
    if ON_GPU:
        torch.cuda.set_device(0)  # or the mesh would choose by the local rank
        torch.cuda.init()
    with process_group("nccl"):
        for name in sys.argv[1:]:
            try:
                CASES[name]()
            except Exception:  # all ranks compare the same values, so they go on together
                traceback.print_exc()
            else:
                print(f"{name} has passed", flush=True)
