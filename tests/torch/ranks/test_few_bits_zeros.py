"""``bits="auto"`` charges whole gradients what the backend would really send, also later on."""

import io

import pytest
import torch
import torch.distributed as dist
from regression import equal_on_all_ranks, vector
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import Muon, compress_gradients
from paropt_hpc.torch.compression import auto_bits

pytestmark = pytest.mark.mpi(min_size=2)

ROWS = 8000


@pytest.fixture
def group(monkeypatch):
    """Return a function that makes a group of all ranks, each a node on a very slow link."""
    monkeypatch.setenv("PAROPT_LINK", "100Gbit")
    monkeypatch.setattr(auto_bits, "time_link", lambda *_: (0, 1e3))
    made = []
    yield lambda backend="paropt": made.append(dist.new_group(backend=backend)) or made[-1]
    dist.barrier()
    dist.destroy_process_group(made[0])


def table():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(ROWS, 32), nn.Linear(32, 1))


def replicas(group, size):
    groups, ranks = [group, dist.new_subgroups(1)[0]], torch.arange(size)[:, None]
    return DeviceMesh.from_group(groups, "cpu", ranks, mesh_dim_names=("replicate", "shard"))


def chosen_bits(model, batch_of_step=lambda step: 64):
    state, generator = compress_gradients(model), torch.Generator().manual_seed(dist.get_rank())
    for step in range(8):
        model.zero_grad()
        rows = torch.randint(ROWS, (batch_of_step(step),), generator=generator)
        model(rows).square().mean().backward()
    return state.bits


def test_an_embedding_stays_exact(group, said):
    assert chosen_bits(DistributedDataParallel(table(), process_group=group())) == 32
    assert len(said("skipping zeros leaves about")) == 1


@pytest.mark.medium
def test_gradients_that_fill_up_after_the_first_steps_are_compressed(group):
    model = DistributedDataParallel(table(), process_group=group())
    assert chosen_bits(model, lambda step: 64 if step < 4 else ROWS) == 4


@pytest.mark.medium
@pytest.mark.parametrize(("backend", "skips"), [("gloo", "1"), ("paropt", "0")])
def test_where_nothing_is_skipped_the_zeros_do_not_count(group, nodes, monkeypatch, backend, skips):
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", skips)
    assert chosen_bits(DistributedDataParallel(table(), process_group=group(backend))) == 4


@pytest.mark.medium
@pytest.mark.parametrize(("batch", "bits"), [(64, 32), (ROWS, 4)])
def test_the_replicas_of_fsdp2_know_of_zeros(group, size, batch, bits):
    mesh = replicas(group(), size)
    assert chosen_bits(fully_shard(table(), mesh=mesh), lambda step: batch) == bits


class Thawing(nn.Module):
    """Without its body, it has gradients only for a small head."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(32, 256), nn.Tanh(), nn.Linear(256, 128))
        self.head = nn.Linear(128, 1)

    def forward(self, x, is_dense):
        with torch.set_grad_enabled(is_dense):
            features = self.body(x)
        return self.head(features)


class Run:
    """Trains a `Thawing` model, whose body has gradients in the steps that `is_dense` selects."""

    def __init__(self, group, is_dense, bits="auto", model=None):
        self.model = model or DistributedDataParallel(
            Thawing(), process_group=group, find_unused_parameters=True
        )
        self.state = compress_gradients(self.model, bits)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.is_dense = is_dense
        self.steps = 0

    def loss(self):
        generator = torch.Generator().manual_seed(100 * self.steps + dist.get_rank())
        self.model.zero_grad()
        loss = self.model(torch.randn(4, 32, generator=generator), self.is_dense(self.steps))
        (loss := loss.square().mean()).backward()
        return loss

    def until(self, steps):
        """Return the bits of each step."""
        bits = []
        while self.steps < steps:
            self.optimizer.step(self.loss)
            self.steps += 1
            bits.append(self.state.bits)
        return bits

    def load(self, other, change=lambda record: record):
        torch.save(other.state.state_dict(), file := io.BytesIO())
        stored = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        self.state.load_state_dict({key: (change(one),) for key, (one,) in stored.items()})
        self.model.load_state_dict(other.model.state_dict())
        self.steps = other.steps
        return self


def after_step_8(step):
    return step > 8


@pytest.fixture
def short_pauses(monkeypatch):
    """The looks are in the steps 9, 11 and 14, and the switch is in step 15."""
    monkeypatch.setattr(auto_bits, "_PAUSES", (3, 2, 3))


@pytest.mark.parametrize("thaw", [12, pytest.param(71, marks=pytest.mark.medium)])
def test_all_ranks_switch_once_within_200_steps_of_a_thaw(group, said, thaw):
    run = Run(group(), lambda step: step >= thaw)
    assert run.until(thaw)[7:] == [32] * (thaw - 7)
    assert len(said("while they are sparse")) == len(said()) == 1
    assert not said("pin it")
    bits = run.until(thaw + 200)
    assert bits == sorted(bits, reverse=True)
    assert {*bits} == {32, 4}
    assert equal_on_all_ranks(torch.tensor(bits))
    assert equal_on_all_ranks(vector(run.model))
    assert len(said("become dense; now sending 4 bits")) == len(said("pin it with bits=4")) == 1


@pytest.mark.medium
def test_a_periodic_dense_step_stays_exact_also_if_the_trial_meets_it(group):
    assert {*Run(group(), lambda step: step % 5 == 0).until(200)[7:]} == {32}


def test_no_period_meets_all_looks():
    cases = [(period, phase) for period in range(2, 33) for phase in range(period)]
    for period, phase in cases:
        watch = auto_bits.ZeroMonitor()
        for step in range(400):
            assert not (watch.begin_step() and watch.end_look(is_dense=step % period == phase))


@pytest.mark.medium
@pytest.mark.usefixtures("short_pauses")
def test_on_a_fast_link_the_choice_is_final(group, said, monkeypatch):
    monkeypatch.setattr(auto_bits, "time_link", lambda *_: (0, 1e13))
    assert Run(group(), after_step_8).until(20)[-1] == 32
    assert len(said("pin it with bits=32")) == 1


@pytest.mark.medium
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize("resumes", [False, True])
def test_the_switch_knows_a_later_optimizer(group, resumes):
    run = Run(made := group(), after_step_8)
    run.until(10)
    run.optimizer = torch.optim.LBFGS(run.model.parameters(), 0.01, max_iter=1)
    assert run.until(15)[-1] == 32
    if resumes:  # the switch comes before any optimizer of the new run has stepped
        (run := Run(made, after_step_8).load(run)).loss()
    else:
        run.loss()
    assert run.state.bits == 8


@pytest.mark.medium
@pytest.mark.usefixtures("short_pauses")
def test_muon_that_begins_with_the_thaw_gets_whitening(group, said):
    run = Run(group(), after_step_8)
    run.until(9)
    run.optimizer = Muon([run.model.module.body[2].weight])
    assert run.until(18)[-1] == 4
    assert run.state.averager.quantizer.whiteners(4).keys() == {"body.2.weight"}
    assert len(said("now sending 4 bits, for about 5% more steps")) == 1


@pytest.mark.medium
@pytest.mark.usefixtures("short_pauses")
def test_the_switch_knows_a_group_that_is_added_at_the_thaw(group):
    run = Run(group(), after_step_8)
    run.optimizer = type("LikeBfgs", (torch.optim.SGD,), {})([nn.Parameter(torch.ones(1))])
    run.until(9)
    run.optimizer.add_param_group({"params": run.model.parameters()})
    assert run.until(16)[-1] == 8


@pytest.mark.usefixtures("short_pauses")
def test_a_resume_in_any_step_keeps_looking_and_the_bits(group):
    whole, run = Run(made := group(), after_step_8), Run(made, after_step_8)
    assert whole.until(17)[-3:] == [32, 4, 4]
    run.until(8)
    for step in range(9, 18):
        (run := Run(made, after_step_8).load(run)).until(step)
    assert run.state.bytes_sent == whole.state.bytes_sent
    torch.testing.assert_close(vector(run.model), vector(whole.model), rtol=0, atol=0)


@pytest.mark.medium
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize(("is_dense", "bits"), [(after_step_8, 4), (lambda step: False, 32)])
def test_added_ranks_keep_looking_too(group, rank, is_dense, bits):
    (saved := Run(made := group(), is_dense)).until(10)  # amid a look
    run = Run(made, is_dense).load(saved)
    if rank:
        run.state.load_state_dict({})
    found = run.until(20)
    assert (found[0], found[-1]) == (32, bits)
    assert equal_on_all_ranks(torch.tensor(found))


def as_version_3(record):
    return {key: one for key, one in record.items() if key != "zero watch"} | {"version": 3}


@pytest.mark.medium
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize("way", ["0.15.0", "argument", "set before saving", "set after loading"])
def test_an_old_or_pinned_choice_stays(group, way):
    (saved := Run(made := group(), after_step_8)).until(9)
    if way == "set before saving":
        saved.state.bits = 32
    run = Run(made, after_step_8, 32 if way == "argument" else "auto")
    run.load(saved, as_version_3 if way == "0.15.0" else dict)
    if way == "set after loading":
        run.state.bits = 32
    assert {*run.until(20)} == {32}
    assert saved.until(20)[-1] == (32 if way == "set before saving" else 4)


@pytest.mark.medium
@pytest.mark.usefixtures("short_pauses")
def test_fsdp2_compresses_a_table_that_fills_up(group, size):
    model = fully_shard(table(), mesh=replicas(group(), size))
    state, bits = compress_gradients(model), []
    for step in range(16):
        model(torch.arange(ROWS if after_step_8(step) else 64)).square().mean().backward()
        bits.append(state.bits)
    assert bits[7:] == [32] * 8 + [4]


@pytest.mark.medium
@pytest.mark.usefixtures("short_pauses")
def test_fsdp2_times_a_body_that_thaws_behind_a_small_head(group, said, size):
    mesh, model = replicas(group(), size), Thawing()
    for module in model.body, model:
        fully_shard(module, mesh=mesh)
    bits = Run(None, after_step_8, model=model).until(25)
    assert bits[7:] == [32] * 8 + [4] * 10
    assert len(said("pin it with bits=4")) == 1
