"""Below 2 bits, what is pending shrinks as the loop has clipped the gradient."""

import contextlib
import functools

import pytest
import torch
import torch.distributed as dist
from regression import equal_on_all_ranks
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.exchange.low_rank import schedule
from paropt_hpc.torch import compress_gradients

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.usefixtures("nodes")]
SPIKE = [1] * 6 + [600, 600] + [1] * 3  # the sizes of the gradients of rank 0


@pytest.fixture(autouse=True)
def late_entries(monkeypatch):
    monkeypatch.setattr(schedule, "_MIN_DIRECTIONS", 0)


class Loop:
    """Its gradients are noise, which mostly arrives late; their mean has a norm of about 0.7."""

    def __init__(self, longest=1.5, *, fused=False, dtype=torch.float32, **options):
        self.model = DistributedDataParallel(nn.Linear(96, 96, False, dtype=dtype), **options)
        self.state = compress_gradients(self.model, 1, start_steps=2)
        self.weight, self.longest = self.model.module.weight, longest
        self.optimizer = torch.optim.SGD([self.weight], 0.0, fused=fused)
        self.draws, self.means = torch.Generator().manual_seed(dist.get_rank()), []
        self.scaler = torch.GradScaler("cpu", 1, growth_factor=4, growth_interval=2)

    def loss(self, size):
        noise = torch.randn(96, 96, generator=self.draws) / 96 * (1 if dist.get_rank() else size)
        noise *= (dist.get_world_size() / 2) ** 0.5  # the clipping norm is the same on more ranks
        return (self.model(torch.eye(96, dtype=self.weight.dtype)) * noise).sum()

    def clip(self):
        self.means.append(self.weight.grad.clone())
        if self.longest:
            nn.utils.clip_grad_norm_(self.weight, self.longest)

    def backward(self, size):
        self.loss(size).backward()
        self.clip()

    def plain(self, size):
        self.backward(size)
        self.optimizer.step()

    def closure(self, size):
        self.optimizer.step(lambda: self.backward(size))

    def named_closure(self, size):
        self.optimizer.step(closure=functools.partial(self.backward, size))

    def hooked(self, size):
        self.loss(size).backward()
        with self.optimizer.register_step_pre_hook(lambda *_: self.clip()):
            self.optimizer.step()

    def accumulated(self, size, context=contextlib.nullcontext):
        with context():
            self.loss(size).backward()
        self.plain(1)

    def no_sync(self, size):
        self.accumulated(size, self.model.no_sync)

    def scaled(self, size):
        self.scaler.scale(self.loss(size)).backward()
        if self.longest:
            self.scaler.unscale_(self.optimizer)
        self.clip()
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def run(self, sizes, step=plain):
        for size in sizes:
            self.optimizer.zero_grad()
            step(self, size)
        means = torch.stack(self.means).float()
        assert equal_on_all_ranks(means)
        return means


def assert_recovers(means):
    assert means[-1].norm() < 3 * means[5].norm()


@pytest.mark.medium
@pytest.mark.parametrize(
    "step",
    [Loop.plain, Loop.closure, Loop.named_closure, Loop.accumulated, Loop.no_sync, Loop.scaled],
)
@pytest.mark.parametrize("longest", [1.5, 0.01])
def test_a_clipped_spike_does_not_drown_the_next_steps(step, longest):
    assert_recovers(Loop(longest).run(SPIKE, step))


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"dtype": torch.bfloat16}, {"gradient_as_bucket_view": True}])
def test_other_gradients_and_nodes(passes, nodes, size, options):
    nodes(lambda rank: rank // (2 if size > 2 else 1))
    assert_recovers(Loop(**options).run(SPIKE))


@pytest.mark.medium
@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("step", [Loop.plain, Loop.scaled])
def test_a_loop_that_does_not_clip_loses_nothing_by_it(step, fused):
    seen, unseen = Loop(None, fused=fused), Loop(None)
    unseen.optimizer.step = lambda: None
    assert torch.equal(seen.run(SPIKE, step), unseen.run(SPIKE, step))


@pytest.mark.medium
@pytest.mark.parametrize("compiled", [False, True])
def test_clipping_in_a_hook_of_the_optimizer_equals_that_in_the_loop(compiled):
    loop = Loop()
    if compiled:
        loop.optimizer.step = torch.compile(loop.optimizer.step, backend="eager")
    assert torch.equal(loop.run(SPIKE, Loop.hooked), Loop().run(SPIKE))


@pytest.mark.medium
def test_a_closure_clips_beside_other_hooks():
    loop = Loop()
    loop.optimizer.register_step_pre_hook(lambda *_: None)
    assert torch.equal(loop.run(SPIKE, Loop.closure), Loop().run(SPIKE))


@pytest.mark.medium
def test_a_hook_may_remove_itself():
    loop = Loop()
    handle = loop.optimizer.register_step_pre_hook(lambda *_: handle.remove())
    assert torch.equal(loop.run(SPIKE), Loop().run(SPIKE))


def test_clipping_every_step_alike_changes_nothing():
    assert torch.equal(Loop(0.01).run([1] * 9), Loop(None).run([1] * 9))


def test_ranks_that_clip_differently_get_equal_means(rank):
    assert equal_on_all_ranks(Loop(None if rank else 1.5).run(SPIKE))


@pytest.mark.medium
def test_a_run_resumes_bitwise_amid_a_spike(passes):
    first, second = Loop(), Loop()
    first.run(SPIKE[:7])
    second.state.load_state_dict(first.state.state_dict())
    second.draws.set_state(first.draws.get_state())
    assert torch.equal(second.run(SPIKE[7:]), first.run(SPIKE[7:])[7:])
