"""The collectives of torch.distributed, in cases that PyTorch's own tests leave out."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from fake_clock import link_clock
from torch.distributed import ReduceOp
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch.private_ddp_api import uncounted

pytestmark = pytest.mark.ranks(2, 4)

INTEGERS = [torch.uint8, torch.int8, torch.int32, torch.int64]
FLOATS = [torch.float16, torch.bfloat16, torch.float32, torch.float64]


@pytest.fixture(scope="module")
def gloo():
    return dist.new_group(backend="gloo")


@pytest.mark.parametrize("dtype", [*INTEGERS, *FLOATS], ids=str)
@pytest.mark.parametrize(
    "op", [ReduceOp.SUM, ReduceOp.MIN, ReduceOp.MAX, ReduceOp.PRODUCT], ids=str
)
def test_reductions_equal_those_of_gloo(gloo, rank, dtype, op):
    ours = (torch.arange(24).remainder(3) + rank).to(dtype).view(4, 6).T[1:]
    theirs = ours.clone(memory_format=torch.contiguous_format)
    dist.all_reduce(ours, op)
    dist.all_reduce(theirs, op, group=gloo)
    assert torch.equal(ours, theirs)


@pytest.mark.parametrize("op", [ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR], ids=str)
@pytest.mark.parametrize("dtype", INTEGERS, ids=str)
def test_bitwise_reductions_equal_those_of_gloo(gloo, rank, dtype, op):
    ours = (torch.arange(9) * 5 + 3 * rank).to(dtype)
    theirs = ours.clone()
    dist.all_reduce(ours, op)
    dist.all_reduce(theirs, op, group=gloo)
    assert torch.equal(ours, theirs)


def test_booleans_and_complex_numbers(rank, size):
    flags = torch.tensor([rank == 0, False, True])
    dist.all_reduce(flags, ReduceOp.MAX)
    assert flags.tolist() == [True, False, True]
    numbers = torch.tensor([1 + 2j, rank * 1j])
    dist.all_reduce(numbers)
    assert numbers.tolist() == [size * (1 + 2j), size * (size - 1) / 2 * 1j]


def test_mean(size):
    tensor = torch.full((5,), float(dist.get_rank()))
    dist.all_reduce(tensor, ReduceOp.AVG)
    assert torch.equal(tensor, torch.full((5,), (size - 1) / 2))


@pytest.mark.parametrize("dtype", [torch.int8, torch.int32, torch.int64], ids=str)
@pytest.mark.parametrize("sign", [1, -1])
def test_the_mean_of_integers_is_truncated(rank, size, dtype, sign):
    """Their sum need not fit into the dtype."""
    own = torch.tensor(sign * (100 + 3 * rank), dtype=dtype)
    part = torch.empty(1, dtype=dtype)
    dist.reduce_scatter_tensor(part, own.repeat(size), ReduceOp.AVG)
    dist.all_reduce(own, ReduceOp.AVG)
    assert own.item() == part.item() == sign * (100 + 3 * (size - 1) // 2)


@pytest.mark.parametrize("async_op", [False, True])
def test_tensors_of_inference_mode(rank, size, async_op):
    """Lightning evaluates in this mode, which the thread of a group does not inherit."""
    with torch.inference_mode():
        own, parts = torch.tensor([2 * rank]), [torch.tensor([0]) for _ in range(size)]
        dist.all_reduce(own, ReduceOp.AVG, async_op=async_op)
        dist.all_gather(parts, own, async_op=async_op)
        dist.barrier()
    assert torch.cat(parts).tolist() == [size - 1] * size


@pytest.mark.parametrize(
    "dtype", [torch.bool, torch.complex64, torch.float8_e4m3fn, torch.int16], ids=str
)
def test_data_of_any_dtype_is_moved(rank, size, dtype):
    def of(number):
        return (torch.arange(6) + number).remainder(3).to(dtype)

    def equal(found, expected):
        return torch.equal(found.view(torch.uint8), expected.view(torch.uint8))

    copy = of(rank)
    dist.broadcast(copy, size - 1)
    assert equal(copy, of(size - 1))
    parts = [torch.empty(6, dtype=dtype) for _ in range(size)]
    dist.all_gather(parts, of(rank))
    assert all(equal(part, of(number)) for number, part in enumerate(parts))
    swapped = torch.empty(size, dtype=dtype)
    dist.all_to_all_single(swapped, torch.full((size,), rank % 2).to(dtype))
    assert equal(swapped, (torch.arange(size) % 2).to(dtype))


def test_an_emulated_link_slows_the_backend(size, monkeypatch):
    monkeypatch.setenv("PAROPT_LINK", "80Mbit")
    clock = link_clock(monkeypatch)
    group, tensor = dist.new_group(), torch.ones(100_000)
    begun = clock.now
    dist.all_reduce(tensor, group=group)
    assert clock.now - begun > 0.08 * (size - 1) / size


def test_empty_tensors(size):
    nothing = torch.empty(0)
    dist.all_reduce(nothing)
    dist.broadcast(nothing, 0)
    dist.all_gather([torch.empty(0) for _ in range(size)], nothing)
    dist.all_gather_into_tensor(torch.empty(0), nothing)
    dist.reduce_scatter_tensor(torch.empty(0), nothing)


@pytest.mark.skipif(not hasattr(dist, "gather_single"), reason="expected: new in PyTorch 2.14")
def test_gather_into_one_tensor(rank, size):
    rows = torch.zeros(2, size, dtype=torch.int64).T if rank == size - 1 else None
    dist.gather_single(torch.tensor([rank, -rank]), rows, size - 1)
    assert rows is None or rows.tolist() == [[number, -number] for number in range(size)]


def test_lengths_that_differ(rank, size):
    parts = [torch.empty(number + 1) for number in range(size)]
    dist.all_gather(parts, torch.full((rank + 1,), float(rank)))
    assert [part.tolist() for part in parts] == [[float(n)] * (n + 1) for n in range(size)]


def test_asynchronous_collectives_run_in_order(rank, size):
    """Each result depends on the ones before it."""
    tensor = torch.ones(1000, dtype=torch.float64)
    works = []
    for _ in range(20):
        works.append(dist.all_reduce(tensor, ReduceOp.AVG, async_op=True))
        works.append(dist.all_reduce(tensor, async_op=True))
    dist.all_reduce(tensor, ReduceOp.MAX)  # waits for its turn
    assert torch.equal(tensor, torch.full_like(tensor, float(size) ** 20))
    for work in works:
        assert work.wait()
        assert work.is_completed()


def test_an_asynchronous_collective_does_not_block(rank, size):
    """Rank 0 starts it before it sends the message that the others wait for."""
    tensor, message = torch.ones(3), torch.zeros(1)
    if rank == 0:
        work = dist.all_reduce(tensor, async_op=True)
        for other in range(1, size):
            dist.send(torch.ones(1), other)
        work.wait()
    else:
        dist.recv(message, 0)
        dist.all_reduce(tensor)
        assert message == 1
    assert torch.equal(tensor, torch.full((3,), float(size)))


def test_a_long_message_moves_during_a_collective(rank, size):
    if size == 1:
        return
    long = torch.full((3_000_000,), float(rank))
    if rank == 0:
        work = dist.isend(long, 1)
        dist.barrier()
        work.wait()
    elif rank == 1:
        dist.recv(long, 0)
        assert long.max() == 0
        dist.barrier()
    else:
        dist.barrier()


def test_callbacks(size):
    tensor = torch.ones(4)
    double = dist.all_reduce(tensor, async_op=True).get_future().then(lambda f: f.value()[0] * 2)
    assert torch.equal(double.wait(), torch.full((4,), 2.0 * size))


def test_groups_created_by_their_members_only(rank, size):
    for ranks in ([0], [0, 1], [size - 1], list(range(size))):
        if rank in ranks:
            with uncounted(ranks):  # or the groups of Gloo in later tests would not meet
                group = dist.new_group(sorted(set(ranks)), use_local_synchronization=True)
            tensor = torch.ones(3)
            dist.all_reduce(tensor, group=group)
            assert tensor[0] == len(set(ranks))


def test_meshes(rank, size):
    mesh = init_device_mesh("cpu", (1, size), mesh_dim_names=("a", "b"))
    tensor = torch.tensor([rank])
    dist.all_reduce(tensor, group=mesh.get_group("b"))
    assert tensor == size * (size - 1) // 2
    dist.all_reduce(tensor, group=mesh.get_group("a"))
    assert tensor == size * (size - 1) // 2


def test_objects(rank, size):
    found = [None] * size
    dist.all_gather_object(found, {"rank": rank, "text": "x" * rank})
    assert [one["rank"] for one in found] == list(range(size))
    given = [[10 + number for number in range(size)] if rank == 0 else [None] * size][0]
    out = [None]
    dist.scatter_object_list(out, given)
    assert out == [10 + rank]
    gathered = [None] * size if rank == 0 else None
    dist.gather_object(rank, gathered)
    assert gathered == (list(range(size)) if rank == 0 else None)


def test_functional_collectives(rank, size):
    world = dist.group.WORLD
    assert (functional.all_reduce(torch.ones(3), "sum", world) + 0)[0] == size
    assert functional.all_gather_tensor(torch.full((2,), rank), 0, world).tolist() == [
        number for number in range(size) for _ in range(2)
    ]
    parts = functional.reduce_scatter_tensor(torch.arange(2 * size), "sum", 0, world)
    assert (parts + 0).tolist() == [2 * rank * size, (2 * rank + 1) * size]
    swapped = functional.all_to_all_single(torch.full((size,), rank), None, None, world)
    assert (swapped + 0).tolist() == list(range(size))


@pytest.mark.medium
def test_a_compiled_model_with_buffers():
    """DDP sends them in the forward pass, from code that the compiler sees."""
    model = DistributedDataParallel(torch.nn.BatchNorm1d(3))
    assert torch.compile(model, backend="eager")(torch.randn(8, 3)).shape == (8, 3)


@pytest.mark.medium
def test_compiled(size):
    def step(x):
        return functional.all_reduce(x * 2, "sum", dist.group.WORLD) + 1

    assert torch.compile(step, backend="eager", fullgraph=True)(torch.ones(3))[0] == 2 * size + 1
