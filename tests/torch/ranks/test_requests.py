"""Asynchronous collectives as native requests, beside those that need the group's thread."""

import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from mpi4py import MPI

from paropt_hpc.torch.backend import work

SIZE = MPI.COMM_WORLD.size
CALLS = {
    "all_reduce": lambda x, y, **how: dist.all_reduce(y, **how),
    "broadcast": lambda x, y, **how: dist.broadcast(y, SIZE - 1, **how),
    "all_gather": lambda x, y, **how: dist.all_gather_into_tensor(y, x[:1], **how),
    "reduce_scatter": lambda x, y, **how: dist.reduce_scatter_tensor(y[:1], x, **how),
    "all_to_all": lambda x, y, **how: dist.all_to_all_single(y, x, **how),
    "with splits": lambda x, y, **how: dist.all_to_all_single(y, x, *[[1] * SIZE] * 2, **how),
    "barrier": lambda x, y, **how: dist.barrier(**how),
}


@pytest.fixture
def group():
    yield (made := dist.new_group())
    dist.destroy_process_group(made)


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("others", ["asynchronous", "blocking", "strided"])
def test_a_request_meets_any_form_of_the_call(group, rank, name, others):
    x, y, expected = (torch.arange(SIZE * 3.0).view(SIZE, 3) + 100 * rank for _ in range(3))
    CALLS[name](x, expected, group=group)
    if rank > 0 and others == "strided":
        y = y.T.contiguous().T
    if started := CALLS[name](x, y, group=group, async_op=rank == 0 or others != "blocking"):
        started.wait()
    assert torch.equal(y, expected)
    assert rank > 0 or group.sequence._thread is None


def test_no_start_waits_for_a_late_rank(group, rank, monkeypatch):
    x, parts = torch.ones(3), list(torch.zeros(SIZE, 3))
    if rank > 0:
        MPI.COMM_WORLD.Barrier()
    with monkeypatch.context() as patch:
        patch.delattr(work.Started, "ends_within")
        first = dist.all_reduce(x, group=group, async_op=True)
        last = dist.all_gather(parts, x, group=group, async_op=True)
    if rank == 0:
        with pytest.raises(dist.DistBackendError, match="timeout of"):
            first.wait(timedelta(milliseconds=10))
        MPI.COMM_WORLD.Barrier()
    last.wait()
    assert first.is_success()
    assert torch.stack(parts).eq(SIZE).all()


def test_collectives_in_callbacks_keep_their_order(group, rank, monkeypatch):
    """Whether a future is already complete differs between the ranks, as in PowerSGD's hook."""

    def again(future):
        return dist.all_reduce(future.value()[0], group=group, async_op=True).get_future().wait()

    monkeypatch.setattr(work, "_YIELD", 0.001)
    tensors, futures = [torch.ones(n) for n in range(1, 20)], []
    for turn, tensor in enumerate(tensors):
        time.sleep(0.003 * (turn % 5 == rank))
        futures.append(dist.all_reduce(tensor, group=group, async_op=True).get_future().then(again))
    torch.futures.wait_all(futures)
    assert torch.cat(tensors).eq(SIZE**2).all()


@pytest.mark.parametrize("shape", [(5,), (5, 2), (5, 0)])
@pytest.mark.parametrize("filled", [range(0), range(1), range(1, SIZE)])
def test_sparse_tensors_without_entries(rank, shape, filled):
    own = (torch.ones(shape) * (rank in filled)).to_sparse(1)
    dist.all_reduce(own)
    assert torch.equal(own.to_dense(), torch.ones(shape) * len(filled))


def test_the_callbacks_of_two_open_requests_run_in_order(group, rank, monkeypatch):
    monkeypatch.setattr(work, "_YIELD", 0.001)
    values = torch.tensor([[1.0], [100.0]])
    time.sleep(0.1 * (rank == 1))
    started = [dist.all_reduce(torch.ones(3), group=group, async_op=True) for _ in values]
    time.sleep(0.02 * (rank == 1))
    futures = [
        one.get_future().then(lambda _, value=value: dist.all_reduce(value, group=group))
        for one, value in zip(started, values, strict=True)
    ]
    torch.futures.wait_all(futures)
    assert values.flatten().tolist() == [SIZE, 100 * SIZE]


@pytest.mark.parametrize("step", [1, 2], ids=["native", "packed by the thread"])
def test_a_polled_sum_flushes_as_its_start_did(group, step):
    dist.all_reduce(torch.ones(4)[::step], group=group, async_op=True).wait()
    tiny = torch.full((8,), 1e-40)[::step]
    torch.set_flush_denormal(True)
    try:
        started = dist.all_reduce(tiny, group=group, async_op=True)
    finally:
        torch.set_flush_denormal(False)
    while not started.is_completed():
        pass
    assert not tiny.any()
