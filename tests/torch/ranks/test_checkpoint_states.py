"""PyTorch's `Checkpointer` with the table of states, damaged files and other runs."""

import signal
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import checkpoint_states as table
import pytest
import torch
import torch.distributed.checkpoint as dcp
from checkpoint_states import RULES, STEPS, TABLE, expected, first_ranks, sizes
from fake_clock import FakeClock
from mpi4py import MPI

import paropt_hpc
from paropt_hpc import Averager
from paropt_hpc.checkpointing import triggers
from paropt_hpc.errors import ConfigError, DataError, DivergenceError
from paropt_hpc.runs import checksums, fixed_nodes
from paropt_hpc.torch import Checkpointer, PeriodicSync
from paropt_hpc.torch.connection import Connection

WORLD = MPI.COMM_WORLD

pytestmark = pytest.mark.mpi(min_size=2)

any_ranks = pytest.mark.parametrize("change", ["same", "fewer", "more"])


class Holder:
    def __init__(self, state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def closed(*arguments, **others):
    """Return a Checkpointer that can save and load, and holds nothing."""
    with closing(Checkpointer(*arguments, **others)) as made:
        return made


@pytest.fixture
def on_ranks(folder, monkeypatch):
    """Return a function that makes a Checkpointer for some of the ranks."""

    def make(comm, **others):
        ranks = Connection(comm, SimpleNamespace(run=lambda call: call()))
        monkeypatch.setattr("paropt_hpc.torch.checkpointer.connect", lambda: ranks)
        return closed(folder, **others)

    return make


@any_ranks
@pytest.mark.parametrize("options", [None, {}, {"method": "gossip"}], ids=str)
@pytest.mark.ranks(2, 3)
def test_the_table(on_ranks, change, options, caplog, rank):
    def objects(comm, steps):
        sampler = torch.Generator().manual_seed(10 * steps + rank)
        states = {"table": table.state_of(rank, comm.size, steps), "sampler": sampler.get_state()}
        averagers = {} if options is None else {"average": Averager(comm, **options)}
        return {name: Holder(state) for name, state in states.items()} | averagers

    rules = {f"state['table'][{name!r}]": rule for name, rule in RULES.items()}
    before, after = sizes(change, WORLD.size)
    with first_ranks(WORLD, before) as comm:
        if comm:
            on_ranks(comm, **objects(comm, STEPS)).save()
    with first_ranks(WORLD, after) as comm:
        if comm:
            on_ranks(comm, **(found := objects(comm, 0))).load(rules)
    if comm:
        wanted = {name: expected(name, rank, before, after) for name in TABLE}
        assert table.differences(found["table"].state, wanted) == []
        seed = torch.Generator().set_state(found["sampler"].state).initial_seed()
        assert seed == rank + 10 * STEPS * (rank < before)
    assert not caplog.messages


@any_ranks
@pytest.mark.parametrize("kind", [table.Nesting, table.Extending])
def test_a_subclass_of_averager_resumes(on_ranks, kind, change):
    table.check_subclass(
        WORLD,
        kind,
        change,
        lambda average: on_ranks(average.comm, average=average).save(),
        lambda average: on_ranks(average.comm, average=average).load(),
    )


def resumed(on_ranks, change, objects, rules=None):
    """Save `objects(comm, STEPS)`, and return `objects(comm, 0)` after a load and a save."""
    before, after = sizes(change, WORLD.size)
    found = None
    for size, steps in (before, STEPS), (after, 0):
        with first_ranks(WORLD, size) as comm:
            found = comm and objects(comm, steps)
            if comm:
                checkpointer = on_ranks(comm, **found)
                checkpointer.load(rules)
                assert checkpointer.saved_ranks == (None if steps else before)
                checkpointer.save()
    return found, before


@pytest.mark.parametrize("change", ["fewer", "more"])
@pytest.mark.ranks(2, gate=(3,))
def test_a_rule_takes_a_whole_object(on_ranks, folder, change, rank):
    def states(rank, size, steps):
        files = [f"part-{number}" for number in range(rank, 7, size)]
        queue = [torch.full((2,), 1.0 * rank)] * steps
        return {
            "reader": {"files": files, "offset": 100 * rank + steps},
            "queue": {"items": queue},
            "seen": {f"sample {rank * steps}"},
        }

    def objects(comm, steps):
        holders = {name: Holder(one) for name, one in states(rank, comm.size, steps).items()}
        return holders | {"average": Averager(comm)}

    found, before = resumed(on_ranks, change, objects, dict.fromkeys(states(0, 1, 0), "first"))
    for name, state in states(0, before, STEPS).items():
        assert not found or repr(found[name].state) == repr(state)
    with first_ranks(WORLD, before) as comm:
        if comm:
            kept = on_ranks(comm, reader=(reader := Holder(None)))
            kept._folder = Path(folder, "kept-step-00000000")
            kept.load()
            assert reader.state == states(rank, before, STEPS)["reader"]


@pytest.mark.parametrize("change", ["fewer", "more"])
@pytest.mark.parametrize("differed", [False, True])
@pytest.mark.parametrize("differs", [False, True])
@pytest.mark.ranks(2, gate=(3,))
def test_the_global_generator_continues(on_ranks, folder, change, differed, differs, rank, caplog):
    def objects(_, steps):
        torch.manual_seed(100 + rank * differed if steps else rank * differs)
        return {"model": Holder(0)}

    found, before = resumed(on_ranks, change, objects)
    after = sizes(change, WORLD.size)[1]
    is_reset = differed and before > 1 and not differs and after > 1
    if differs or after == 1:
        seed = 100 + rank * differed if rank < before else rank
    else:
        seed = 0 if is_reset else 100
    assert not found or torch.initial_seed() == seed
    assert ("global generator" in caplog.text) == (is_reset and rank == 0)
    assert Path(folder, "kept-step-00000000").exists() == is_reset


def test_one_rank_makes_all_save_and_stop(folder, monkeypatch, capsys, rank):
    def saved():
        return closed(folder, own=(found := Holder(None))).load(), found.state

    clock = FakeClock(monkeypatch, triggers, now=1000.0)
    monkeypatch.setattr("paropt_hpc.torch.checkpointer.exit_stopped", lambda _: sys.exit("stopped"))
    with closing(Checkpointer(folder, own=(own := Holder(None)))) as checkpointer:
        for step in range(1, 9):
            own.state = 10 * step + rank
            clock.sleep(100 if rank == 1 else 1)
            checkpointer.step()
        assert saved() == (6, 60 + rank)
        if rank == 1:
            signal.raise_signal(signal.SIGUSR1)
        with pytest.raises(SystemExit, match="stopped"):
            checkpointer.step()
    assert saved() == (9, 80 + rank)
    lines = [
        f"resumed from {folder} at step 6",
        f"stopped at step 9; saved in {folder}",
        f"resumed from {folder} at step 9",
    ]
    assert capsys.readouterr().err.splitlines() == ([] if rank else lines)


def test_a_nan_in_any_model_of_any_rank_is_not_saved(folder, rank):
    closed(folder, a=linear(1), b=linear(2), c=linear(3)).save()
    models = {"a": linear(4), "b": linear(5), "c": linear(6)}
    checkpointer = closed(folder, **models)
    if rank == 1:
        torch.nn.init.constant_(models["b"].weight, torch.nan)
    with pytest.raises(DivergenceError):
        checkpointer.save()
    checkpointer.load()
    assert [one.weight.mean().item() for one in models.values()] == [1, 2, 3]


def own_model(rank, *, differs):
    """Return a model with its optimizer, in which only the weights `differ` on request."""
    model = torch.nn.Sequential(linear(1 + rank * differs), torch.nn.BatchNorm1d(40))
    model[1].running_mean.fill_(rank)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    optimizer.state[model[0].weight]["momentum_buffer"] = torch.full((40, 40), 1.0 * rank)
    return {"model": model, "optimizer": optimizer}


@pytest.mark.parametrize("has_averager", [False, True])
@pytest.mark.parametrize("differs", [False, True])
def test_only_weights_that_nothing_averages_need_a_rule(on_ranks, rank, differs, has_averager):
    def checkpointer(comm, objects):
        return on_ranks(comm, **objects, **{"average": Averager(comm)} if has_averager else {})

    with first_ranks(WORLD, WORLD.size) as comm:
        checkpointer(comm, own_model(rank, differs=differs)).save()
    mean, found = (WORLD.size - 1) / 2, own_model(7, differs=True)
    with first_ranks(WORLD, 1) as comm:
        if comm and differs and not has_averager:
            with pytest.raises(ConfigError, match=r"own state\['model'\]\['0.weight'\], which"):
                checkpointer(comm, found).load()
        elif comm:
            checkpointer(comm, found).load()
            linear, norm = found["model"]
            assert linear.weight.eq(1 + mean * differs).all()
            for one in (
                norm.running_mean,
                found["optimizer"].state[linear.weight]["momentum_buffer"],
            ):
                assert one.eq(mean * has_averager).all()


def test_the_class_for_mpi4py_knows_the_module_of_its_averager(folder, rank):
    for size in WORLD.size, 1:
        objects = own_model(rank + 7 * (size == 1), differs=False)
        state = {name: one.state_dict() for name, one in objects.items()} | {"hits": torch.ones(40)}
        with first_ranks(WORLD, size) as comm:
            if comm:
                with closing(paropt_hpc.Checkpointer(folder, average := Averager(comm))) as own:
                    found = own.restore(state, {"hits": "sum"})
                    objects["model"](torch.ones(2, 40)).sum().backward()
                    average.gradients(objects["model"])
                    objects["model"][1].running_mean.fill_(rank)
                    own.step(state)
                    own.save()
    if rank == 0:
        assert found["model"]["1.running_mean"].eq((WORLD.size - 1) / 2).all()
        assert found["optimizer"]["state"][0]["momentum_buffer"].eq((WORLD.size - 1) / 2).all()
        assert found["hits"].eq(WORLD.size).all()


@pytest.mark.parametrize("way", ["objects", "sync"])
@pytest.mark.parametrize("rules", [None, {"own": "sum"}], ids=str)
def test_a_job_keeps_its_nodes_unless_all_has_a_rule(folder, monkeypatch, rank, way, rules):
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "3")
    monkeypatch.setenv(fixed_nodes.VARIABLE, str(path := Path(folder, "nodes")))
    objects = own_model(rank, differs=False)
    objects = {"sync": PeriodicSync(**objects)} if way == "sync" else objects
    with closing(Checkpointer(folder, own=Holder(torch.full((2,), rank)), **objects)) as own:
        own.load(rules)
        own.save()
    assert fixed_nodes.read(path) == (None if rules else 3)


def test_a_stop_saves_at_once_and_leaves_the_nodes_to_the_next_start(folder, monkeypatch, rank):
    def opened(state):
        return closing(Checkpointer(folder, own=state, **own_model(rank, differs=False)))

    def stop():
        with opened(Holder(torch.full((2,), rank))) as own:
            own.load()
            own.step()  # from now on it catches signals
            signal.raise_signal(signal.SIGTERM)
            for _ in range(1000):
                own.step()

    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "3")
    monkeypatch.setenv(fixed_nodes.VARIABLE, str(path := Path(folder, "nodes")))
    with pytest.raises(SystemExit):
        stop()
    assert fixed_nodes.read(path) is None
    with opened(holder := Holder(torch.full((2,), -1))) as own:
        own.load()
        own.save()
    assert holder.state.eq(rank).all()
    assert fixed_nodes.read(path) == 3


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("best", [2, 3])
def test_a_parameter_in_two_places_keeps_the_values_of_each(folder, order, best):
    with closing(paropt_hpc.Checkpointer(folder)) as checkpointer:
        weight = linear(3).weight
        checkpointer.restore([weight, weight, weight])
        checkpointer.save([weight, weight, linear(best).weight.detach()][::order])
        weight = linear(0).weight
        found = checkpointer.restore([weight, weight, weight])[::order]
    assert [one is weight for one in found] == [True, True, False]
    assert [one.mean().item() for one in found] == [3, 3, best]


class Lazy(Holder):
    def state_dict(self):
        return list(self.state)  # which fails before the first use


@pytest.mark.parametrize("has_averager", [False, True])
def test_added_ranks_get_the_random_buffers_of_a_model(on_ranks, rank, has_averager):
    for size, sampler in (1, Lazy([torch.get_rng_state()])), (WORLD.size, Lazy(None)):
        (model := linear(1)).register_buffer("permutation", torch.arange(5).roll(rank))
        with first_ranks(WORLD, size) as comm:
            if comm:
                others = {"average": Averager(comm)} if has_averager else {}
                checkpointer = on_ranks(comm, model=model, sampler=sampler, **others)
                checkpointer.load()
                checkpointer.save()
    assert (model.permutation.tolist(), len(sampler.state)) == ([0, 1, 2, 3, 4], 1)


def linear(value):
    model = torch.nn.Linear(40, 40, bias=False)
    torch.nn.init.constant_(model.weight, value)
    return model


def saver_and_loader(way, model, folder):
    if way == "Checkpointer":
        checkpointer = closed(folder, model=model)
        return checkpointer.save, checkpointer.load
    sync = PeriodicSync(model, torch.optim.SGD(model.parameters()))
    if way == "PeriodicSync":
        return lambda: sync.save(folder), lambda: sync.load(folder)
    return lambda: dcp.save({"sync": sync}, checkpoint_id=folder), lambda: sync.load(folder)


@pytest.mark.parametrize("way", ["Checkpointer", "PeriodicSync", "distributed checkpoint"])
@pytest.mark.filterwarnings("ignore:checkpoint .* is damaged")
def test_nothing_damaged_is_loaded(folder, way, rank):
    saver_and_loader(way, linear(3), folder)[0]()
    if rank == 0:
        files = [*Path(folder).glob("*/*.pt"), *Path(folder).glob("*.distcp")]
        weights = linear(3).weight[0].numpy(force=True).tobytes()
        file = max(one for one in files if weights in one.read_bytes())
        file.write_bytes(file.read_bytes().replace(weights, bytes(len(weights)), 1))
    WORLD.Barrier()
    with pytest.raises(DataError, match=r"Bad CRC|checksum of rank"):
        saver_and_loader(way, model := linear(5), folder)[1]()
    assert model.weight.eq(5).all()


@pytest.mark.parametrize("has_checksums", [True, False])
@pytest.mark.parametrize("way", ["Checkpointer", "PeriodicSync"])
def test_a_whole_file_is_verified_once_and_loads(folder, way, has_checksums, monkeypatch, request):
    request.addfinalizer(lambda: torch.serialization.set_crc32_options(True))
    torch.serialization.set_crc32_options(has_checksums)
    saver_and_loader(way, linear(3), folder)[0]()
    verified, verify = [], checksums.facts_of
    monkeypatch.setattr(checksums, "facts_of", lambda one: verified.append(one) or verify(one))
    saver_and_loader(way, model := linear(5), folder)[1]()
    assert WORLD.allreduce(verified) == sorted(Path(folder).glob("*/*.pt"))
    assert model.weight.eq(3).all()


def test_the_checkpoint_of_another_run_is_named_and_kept(folder, monkeypatch, caplog, rank):
    for rate in 1, 1, 2, 2:
        monkeypatch.setattr(sys, "argv", ["train.py", f"--rate={rate}"])
        checkpointer = closed(folder, rates=(rates := Holder([])))
        checkpointer.load()
        rates.state.append(rate)
        checkpointer.save()
        checkpointer.save()
        checkpointer.close()
    assert caplog.text.count("another run") == caplog.text.count("`train.py` with") == (rank == 0)
    assert "--rate" not in caplog.text + max(Path(folder).glob("*/*.json")).read_text()
    assert rates.state == [1, 1, 2, 2]
    closed(Path(folder, "other-run"), rates=rates).load()
    assert rates.state == [1, 1]


def test_a_reader_gets_no_warning_of_another_run(folder, monkeypatch, caplog):
    closed(folder, model=linear(1)).save()
    monkeypatch.setattr(sys, "argv", ["evaluate.py"])
    closed(folder, model=(model := linear(0))).load()
    assert model.weight.eq(1).all()
    assert not caplog.records


def test_each_class_warns_of_the_other(folder, caplog, rank):
    closed(folder, own=(own := Holder(1))).save()
    with closing(paropt_hpc.Checkpointer(folder)) as other:
        assert other.restore(2) == 2
        other.save()
    closed(folder, own=own).load()
    assert own.state == 1
    for name in "paropt_hpc.torch.Checkpointer", "paropt_hpc.Checkpointer":
        assert caplog.text.count(f"has a checkpoint of {name}") == (rank == 0)


def test_the_class_for_mpi4py_resumes_parameters_and_adam(folder):
    def train(name, steps):
        model = linear(1)
        optimizer = torch.optim.Adam(params := list(model.parameters()))
        with closing(paropt_hpc.Checkpointer(Path(folder, name))) as checkpointer:
            found, state = checkpointer.restore((params, optimizer.state_dict()))
            assert found[0] is model.weight
            optimizer.load_state_dict(state)
            for _ in range(steps):
                model.weight.grad = model.weight.detach() ** 9
                optimizer.step()
            checkpointer.save((params, optimizer.state_dict()))
        return model.weight

    train("stopped", 2)
    assert torch.equal(train("stopped", 2), train("whole", 4))


def test_a_saved_tensor_returns_as_one_unless_pytorch_is_missing(folder, monkeypatch):
    with closing(paropt_hpc.Checkpointer(folder)) as checkpointer:
        checkpointer.save([torch.ones(2, dtype=torch.bfloat16)] * 3)
        found = checkpointer.restore([None, 0, torch.zeros(2).numpy()])
        assert [str(one.dtype) for one in found] == ["torch.bfloat16", "torch.bfloat16", "bfloat16"]
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "torch", None)
            assert str(checkpointer.restore(None)[0].dtype) == "bfloat16"
