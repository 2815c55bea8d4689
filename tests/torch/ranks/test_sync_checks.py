"""PeriodicSync watches its outcome: ranks that part, bad checkpoints, and whether it helps."""

import collections
import math
import types
import weakref

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from regression import Run, equal_on_all_ranks, error, network, of_all_ranks, vector
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import ConfigError, DataError, DivergenceError
from paropt_hpc.exchange import Dense
from paropt_hpc.torch import Checkpointer, largest_changes
from paropt_hpc.torch.periodic_sync import step_hooks
from paropt_hpc.torch.periodic_sync.checks import watchdog
from paropt_hpc.torch.periodic_sync.step_hooks import StepHooks

pytestmark = pytest.mark.mpi(min_size=2)

SCHEMES = pytest.mark.parametrize("options", [{}, {"exchange": largest_changes}])


def small():
    return network(width=64)


def said_once(caplog, *words):
    """Return whether rank 0, and no other, has logged exactly one message with these words."""
    found = [text for text in caplog.messages if all(word in text for word in words)]
    return len(found) == (dist.get_rank() == 0)


# ---- the ranks stay together ----------------------------------------------------------------


class Masters(torch.optim.SGD):
    """Keeps float32 weights; unless it `follows` the model, it writes them over all changes."""

    def __init__(self, params, follows):
        super().__init__(params, 0.02)
        self.follows = follows

    def step(self, closure):
        closure()
        for param in self.param_groups[0]["params"]:
            master = self.state[param].setdefault("master", param.detach().float().clone())
            if self.follows:
                master += param.detach().float() - master.to(param.dtype).float()
            param.data.copy_(master.sub_(param.grad, alpha=0.02))


ROUNDS = [{}, {"exchange": Dense, "local_steps": 2}]


@pytest.mark.medium
@pytest.mark.parametrize("options", [*ROUNDS, {"exchange": Dense, "local_steps": 1}])
def test_an_optimizer_that_undoes_what_arrives_is_refused(options):
    model = small().bfloat16()
    with pytest.raises(ConfigError, match=r"undoes.*master weights.*compress_gradients"):
        Run(model, Masters(model.parameters(), False), **options).train(40)


@pytest.mark.medium
def test_master_weights_outside_the_optimizer_are_refused_too():
    run = Run(model := small(), exchange=Dense, local_steps=2)
    masters = [param.detach().clone() for param in model.parameters()]

    def train():
        for step in range(60):
            gradients = torch.autograd.grad(error(model, 100 * step + dist.get_rank()), params)
            for param, master, gradient in zip(params, masters, gradients, strict=True):
                param.data.copy_(master.sub_(gradient, alpha=0.02))
            run.sync.step()

    params = list(model.parameters())
    with pytest.raises(ConfigError, match="master weights"):
        train()


@pytest.mark.medium
@pytest.mark.parametrize("options", ROUNDS)
def test_master_weights_that_follow_the_model_are_welcome(caplog, options):
    model = small().bfloat16()
    Run(model, Masters(model.parameters(), True), **options).train(40)
    assert not caplog.messages


@pytest.mark.medium
@pytest.mark.parametrize("phase", [0, 1])
def test_steps_between_pauses_are_not_taken_for_master_weights(rank, phase):
    run = Run(model := small(), exchange=Dense, local_steps=2)
    for step in range(60):
        for param in model.parameters() if step % 2 == phase else ():
            param.data += 1e-3 * (2 * rank + 1 - dist.get_world_size())  # opposed gradients
        run.sync.step()
    assert equal_on_all_ranks(run.result())


class Copying(torch.optim.SGD):
    """Lets its base class update a copy of the weights, which it first reads if it `follows`."""

    def __init__(self, params, rate, momentum, follows):
        super().__init__(params, rate, momentum)
        self.follows, self.copies = follows, {}

    def step(self, closure):
        closure()
        params = self.param_groups[0]["params"]
        if not self.follows:
            for param, copy in self.copies.items():
                param.data.copy_(copy)
        super().step()
        self.copies = {param: param.detach().clone() for param in params}


@pytest.mark.medium
@pytest.mark.parametrize("local_steps", [1, 2])
@pytest.mark.parametrize(("rate", "momentum"), [(0.005, 0.95), (0.1, 0)])
def test_a_copy_is_refused_only_if_it_is_written_over_the_weights(local_steps, rate, momentum):
    def result(kind, *more):
        optimizer = kind((model := small()).parameters(), rate, momentum, *more)
        return Run(model, optimizer, exchange=Dense, local_steps=local_steps).train(40).result()

    expected = result(torch.optim.SGD)
    assert (result(Copying, True) - expected).norm() < 0.01 * expected.norm()
    with pytest.raises(ConfigError, match="master weights"):
        result(Copying, False)


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"local_steps": 1}, {"exchange": Dense, "local_steps": 1}])
@pytest.mark.parametrize(("rate", "momentum"), [(0.005, 0.95), (0.1, 0)])
def test_momentum_and_oscillations_are_not_taken_for_master_weights(options, rate, momentum):
    model = small()
    optimizer = torch.optim.SGD(model.parameters(), rate, momentum)
    assert equal_on_all_ranks(Run(model, optimizer, **options).train(40).result())


@pytest.mark.medium
@pytest.mark.parametrize("pulls", [False, True])
def test_ranks_that_drift_apart_are_told(caplog, rank, pulls):
    run, own = Run(small(), local_steps=1, density=1), vector(network(rank, width=64))
    for step in range(80):
        run.optimize(step)
        if pulls and step % 4 == 0:
            nn.utils.vector_to_parameters(own.clone(), run.model.parameters())
        run.sync.step()
    assert said_once(caplog, "drift apart") if pulls else not caplog.messages


def test_common_parameters_that_differ_are_noticed_and_repaired(caplog, rank):
    run = Run(small()).train(3)
    run.sync._rounds.outer.vectors["common"] += 1e-3 * rank
    assert equal_on_all_ranks(run.train(3, 6).result())
    assert said_once(caplog, "different common parameters")


def test_training_by_hand_without_an_exchange_is_noticed():
    run = Run(small())

    def train():
        for step in range(16):
            run.model.zero_grad()
            error(run.model, step).backward()
            for param in run.model.parameters():
                param.data -= 0.01 * param.grad

    with pytest.warns(RuntimeWarning, match=r"16 steps without an exchange.*sync\.step"):
        train()


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_long_accumulation_is_no_fault():
    run = Run(small())
    for step in range(140):
        error(run.model, step).backward()
        if step % 70 == 69:
            run.optimizers[0].step()
            run.sync.step()
    assert equal_on_all_ranks(run.result())


def test_a_run_that_ends_with_unequal_ranks_says_so(caplog, monkeypatch, folder):
    def warns_at_exit():
        caplog.clear()
        watchdog._warn_of_unequal_ranks()
        return bool(caplog.messages) and said_once(caplog, "sync.synchronize()")

    monkeypatch.setattr(watchdog, "_unequal", {})
    monkeypatch.delattr("sys.last_value", raising=False)
    run = Run(small())
    for end in run.result, lambda: Run(run.model):
        run.train(2).sync.save(folder)
        assert warns_at_exit() == (dist.get_rank() == 0)
        end()
        assert not warns_at_exit()


def test_the_guards_leave_a_model_fit_for_conversion_and_export(monkeypatch):
    monkeypatch.setattr(StepHooks, "_looks_in_forward_passes", staticmethod(lambda _: True))
    run = Run(small()).train(2)
    copies = {name: one.clone() for name, one in run.model.named_parameters()}
    torch.func.functional_call(run.model, copies, torch.ones(8))
    assert run.model._forward_pre_hooks
    run.result()
    assert not run.model._forward_pre_hooks  # TorchScript could not export them
    assert not any(map(weakref.getweakrefs, run.model.parameters()))  # PyTorch could not swap them


def test_an_optimizer_with_its_own_model_for_evaluation_is_named(caplog):
    model = small()
    optimizer = torch.optim.SGD(model.parameters())
    optimizer.eval = lambda: None
    Run(model, optimizer)
    assert said_once(caplog, "optimizer SGD", "eval()", "compress_gradients")


def test_a_rank_that_synchronizes_alone_is_told(caplog, rank):
    Run(small()).train(40 if rank else 1).result()
    assert said_once(caplog, "waits in synchronize()")


# ---- checkpoints ----------------------------------------------------------------------------


def spoil(run, what):
    if what == "optimizer":
        run.optimizers[0].state[run.model[2].bias]["exp_avg"][1] = math.inf
    elif what == "buffer":
        run.model.mean[0] = math.inf
    else:
        run.model[2].bias.data[1] = float(what)


@pytest.mark.medium
@pytest.mark.parametrize("way", ["save", "dcp", "checkpointer"])
@pytest.mark.parametrize("what", ["nan", "-inf", "optimizer", "buffer"])
def test_no_way_of_saving_replaces_a_checkpoint_with_a_diverged_state(rank, folder, way, what):
    def build():
        model = small()
        model.register_buffer("mean", torch.zeros(2))
        return Run(model)

    run = build().train(3)
    save = {
        "save": lambda: run.sync.save(folder),
        "dcp": lambda: dcp.save({"sync": run.sync}, checkpoint_id=folder),
        "checkpointer": Checkpointer(folder, run.sync).save,
    }[way]
    save()
    run.train(3, 5)
    if rank == 1:
        spoil(run, what)
    name = "mean" if what == "buffer" else r"2\.bias"
    with pytest.raises(DivergenceError, match=rf"{name}.* on rank 1; nothing is saved"):
        save()
    if way == "dcp":
        dcp.load({"sync": run.sync}, checkpoint_id=folder)
    else:
        run.sync.load(folder)
    assert torch.equal(run.train(3, 6).result(), build().train(6).result())


def test_a_checkpointer_of_ddp_keeps_its_last_finite_checkpoint(rank, folder):
    model = DistributedDataParallel(small())
    checkpointer = Checkpointer(folder, model=model)
    checkpointer.save()
    model.module[0].weight.data[0, 0] = math.inf if rank == 1 else 0
    with pytest.raises(DivergenceError, match=r"0\.weight on rank 1"):
        checkpointer.save()
    checkpointer.load()
    assert torch.equal(vector(model), vector(small()))


def test_a_checkpointer_of_ddp_takes_a_consolidated_zero(folder):
    model = DistributedDataParallel(small())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)
    error(model, 0).backward()
    optimizer.step(), optimizer.consolidate_state_dict()
    checkpointer = Checkpointer(folder, model=model, optimizer=optimizer)
    checkpointer.step(), checkpointer.save()
    assert checkpointer.load() == 1


def test_a_state_dict_is_refused_once_a_message_has_told_of_a_nan(rank, caplog):
    run = Run(small()).train(3)
    for param in run.model.parameters() if rank == 1 else ():
        param.grad.fill_(math.nan)
    run.optimizers[0].step(), run.sync.step()
    with pytest.raises(DivergenceError, match=r"(rank|replica) 1"):
        run.sync.state_dict()
    assert run.sync.state_dict()  # to load into
    assert "do not save this state" in caplog.text


@SCHEMES
def test_a_divergence_names_rank_and_parameter(rank, options):
    run = Run(small(), **options).train(3)
    if rank == 1:
        run.model[2].weight.data[5, 5] = math.nan
    run.optimize = lambda _: None  # a backward pass would spread the NaN to all parameters
    with pytest.raises(DivergenceError, match=r"finite: 2\.weight on rank 1;"):
        run.train(8)


@pytest.mark.medium
@SCHEMES
@pytest.mark.parametrize("later", [False, True])
def test_a_constant_minus_infinity_trains_and_resumes(folder, options, later):
    def build(masked):
        model = small().append(nn.Linear(2, 3)).append(nn.Softmax(1)).append(nn.Linear(3, 2))
        model[5].bias.data[1] = -math.inf if masked and not later else -1e30
        run = Run(model, **options)
        if masked and later:
            model[5].bias.data[1] = -math.inf
        return run

    run, resumed = build(True).train(6), build(False)
    run.sync.save(folder)
    resumed.sync.load(folder)
    result, expected = (
        run.train(6, 12).result(flush=True),
        build(False).train(12).result(flush=True),
    )
    assert torch.equal(resumed.train(6, 12).result(flush=True), result)
    assert result.isneginf().sum() == 1
    torch.testing.assert_close(
        result[result.isfinite()], expected[result.isfinite()], atol=0.02, rtol=0
    )


def test_minus_infinity_outlasts_edits_that_differ_between_the_ranks(rank, size):
    model = small()
    model[4].bias.data[:] = torch.tensor([0, -math.inf])
    run = Run(model)
    model[4].bias.data[0] = rank + 1
    run.result()
    assert model[4].bias.tolist() == [(size + 1) / 2, -math.inf]


class Quantised(nn.Linear):
    """Like a layer of bitsandbytes it writes a key that is no attribute, and cannot load it."""

    def __init__(self, seed):
        super().__init__(8, 8, bias=False)
        torch.manual_seed(seed)
        self.weight = nn.Parameter(torch.randint(9, (8, 8), dtype=torch.uint8), False)
        self.scales = types.SimpleNamespace(absmax=torch.rand(8) / 9)

    def forward(self, x):
        return x.float() @ (self.weight * self.scales.absmax)

    def _save_to_state_dict(self, state, prefix, keep_vars):
        super()._save_to_state_dict(state, prefix, keep_vars)
        state[f"{prefix}weight.absmax"] = self.scales.absmax


@pytest.mark.medium
@pytest.mark.parametrize("save_frozen", [False, True])
def test_a_quantised_base_resumes(folder, save_frozen):
    def build(seed):
        return Run(nn.Sequential(Quantised(seed), *small()), save_frozen=save_frozen)

    run, resumed = build(0).train(5), build(int(save_frozen))
    run.sync.save(folder)
    resumed.sync.load(folder)
    assert torch.equal(resumed.train(5, 9).result(), run.train(5, 9).result())
    if not save_frozen:
        with pytest.raises(DataError, match="load the same base model"):
            build(1).sync.load(folder)


class Averaged(torch.optim.Optimizer):
    """A wrapper whose state has keys of its own, and parameters among them."""

    def __init__(self, model):
        self.inner = torch.optim.AdamW(model.parameters(), 0.002)
        super().__init__(self.inner.param_groups, {})
        self.means = collections.defaultdict(float)

    def step(self, closure):
        closure()
        for param in self.param_groups[0]["params"]:
            self.means[param] = param.grad = 0.5 * (self.means[param] + param.grad)
        self.inner.step()

    def state_dict(self):
        return {"means": self.means, "inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        self.means = collections.defaultdict(float, state["means"])
        self.inner.load_state_dict(state["inner"])


@pytest.mark.medium
@pytest.mark.parametrize("by_pytorch", [False, True])
def test_an_optimizer_with_a_state_of_its_own_form_resumes(folder, by_pytorch):
    run, resumed = (Run(model, Averaged(model)) for model in (small(), small()))
    run.train(5)
    if by_pytorch:
        dcp.save({"sync": run.sync}, checkpoint_id=folder)
        dcp.load({"sync": resumed.sync}, checkpoint_id=folder)
    else:
        run.sync.save(folder)
        resumed.sync.load(folder)
    assert torch.equal(resumed.train(5, 9).result(), run.train(5, 9).result())


def test_zero_inside_a_node_resumes_on_the_same_and_on_other_ranks(rank, size, folder):
    def build(group):
        model = DistributedDataParallel(small(), process_group=group)
        return Run(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, group))

    run, resumed = build(None).train(4), build(None)
    run.sync.save(folder)
    resumed.sync.load(folder)
    assert torch.equal(resumed.train(4, 7).result(), run.train(4, 7).result())
    alone = build([dist.new_group([one]) for one in range(size)][rank])
    alone.sync.load(folder)
    assert [int(one["step"]) for one in alone.optimizers[0].optim.state.values()] == [4] * 6


def test_an_optimizer_that_could_not_be_resumed_is_refused_in_its_first_step(folder, caplog):
    def build():
        run = Run(small())
        run.optimizers[0].register_step_post_hook(
            lambda own, *_: own.state[run.model[0].bias].update(extra=types.SimpleNamespace())
        )
        return run

    build().train(2)
    assert said_once(caplog, "could not be resumed", "SimpleNamespace")
    run = build()
    run.sync.load(folder, missing_ok=True)
    with pytest.raises(ConfigError, match="could not be resumed"):
        run.train(1)


# ---- whether it helps -----------------------------------------------------------------------


def test_the_first_line_and_the_report_tell_bytes_and_distance(rank, size, capsys):
    run = Run(nn.Sequential(nn.Linear(8, 900, bias=False), nn.Linear(900, 2, bias=False)))
    line = capsys.readouterr().err
    report, models = run.train(40).sync.report(), of_all_ranks(vector(run.model))
    assert line.count("\n") == (rank == 0)
    assert rank or f"each sends {report.bytes_sent / 40:.3g} B (DDP: " in line
    assert (report.steps, report.bytes_sent) == (40, run.sync.bytes_sent)
    assert report.ddp_bytes == 40 * (2 * (size - 1) * models[0].nbytes // size)
    distance = (models[0] - models[1]).norm() / models[0].norm()
    assert 0.5 * distance < report.distance < 2 * distance
    assert f"{report.distance:.2%}" in str(report)


@pytest.fixture
def nodes(monkeypatch, rank, size):
    comm = dist.group.WORLD.comm
    monkeypatch.setattr(comm, "shape", comm.shape._replace(nodes=size))
    monkeypatch.setattr(comm, "node_ranks", (rank,))


@pytest.mark.medium
@pytest.mark.parametrize("backend", ["paropt", "gloo"])
def test_collectives_between_nodes_in_every_step_are_named_once(nodes, caplog, rank, size, backend):
    def rarely():
        dist.barrier(everybody)

    def in_the_node():
        dist.all_reduce(torch.ones(1), group=own)

    def log_the_loss():
        dist.all_reduce(torch.ones(250), group=everybody)
        dist.all_gather_into_tensor(torch.empty(size * 10), torch.ones(10), everybody)

    everybody = dist.new_group(backend=backend)
    own = [dist.new_group([one]) for one in range(size)][rank]
    run, before = Run(small()), dict(vars(dist.ProcessGroup))
    for step in range(12):
        run.train(step, step + 1)
        log_the_loss(), in_the_node(), step % 3 or rarely()
    assert said_once(
        caplog, "log_the_loss", "makes 2 collective", f"{1000 + 40 * size:,} bytes", "node_group()"
    )
    assert said_once(caplog, "collective")
    assert before == dict(vars(dist.ProcessGroup))


def test_zero_over_all_nodes_is_named_with_its_remedy(nodes, caplog):
    model = small()
    Run(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)).train(6)
    assert said_once(caplog, "ZeroRedundancyOptimizer process_group=node_group()")


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    [{}, {"exchange": largest_changes}, {"local_steps": 8}, {"outer_momentum": 0.5}],
)
@pytest.mark.parametrize(("lr", "steps"), [(0.003, 24), (0.003, 36), (0.01, 16)])
def test_synchronize_does_not_overshoot(options, lr, steps):
    run = Run(network(width=80), lr=lr, **options).train(steps)
    before = of_all_ranks(error(run.model, -1, 1000).detach()).max()
    run.result()
    assert error(run.model, -1, 1000) < 1.1 * before


@pytest.mark.medium
def test_synchronize_guards_the_steps_of_a_cuda_graph_too(monkeypatch):
    plain = Run(network(width=80), lr=0.01).train(16).result()
    monkeypatch.setattr(step_hooks, "is_capturing", lambda _: True)  # as if no hook ran
    assert torch.equal(Run(network(width=80), lr=0.01).train(16).result(), plain)
