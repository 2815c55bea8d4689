"""Checkpoints of PeriodicSync: other ranks, other settings, faults, and those of 9670a7c."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from regression import Run, equal_on_all_ranks, network, vector
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import DataError, VersionError
from paropt_hpc.exchange import Dense
from paropt_hpc.torch import largest_changes

FIXTURES = Path(__file__).parents[2] / "fixture" / "periodic_sync"
RELEASE = runpy.run_path(str(FIXTURES / "make.py"))
WAYS = [{}, {"exchange": largest_changes}, {"exchange": Dense}]


def drained(run):
    run.result(flush=True)
    return run.result(flush=True)


def assert_near(found, expected):
    torch.testing.assert_close(found, expected, atol=2e-6, rtol=0)


@pytest.mark.medium
@pytest.mark.parametrize("options", WAYS)
@pytest.mark.parametrize("by_pytorch", [False, True])
def test_fewer_and_more_ranks_lose_nothing(rank, size, folder, options, by_pytorch):
    def save(run, group=None):
        if by_pytorch:
            dcp.save(
                {"app": {"sync": run.sync.state_dict()}}, checkpoint_id=folder, process_group=group
            )
        else:
            run.sync.save(folder)
        return drained(run)

    group = dist.new_group(range(size - 1))
    expected = save(Run(**options).train(10))
    if rank < size - 1:
        fewer = Run(network(1), group=group, **options)
        assert fewer.sync.load(folder) == 10
        assert_near(vector(fewer.model), expected)
        expected = save(fewer.train(10, 15), group)
    dist.broadcast(expected, 0)
    more = Run(network(2), **options).train(1)
    assert more.sync.load(folder) == 15
    assert_near(vector(more.model), expected)
    assert all(state["step"] == 15 for state in more.optimizers[0].state.values())
    assert equal_on_all_ranks(more.train(15, 21).result())


def test_single_ranks_resume_as_teams(size, folder):
    run = Run().train(6)
    run.sync.save(folder)
    pair, _ = dist.new_subgroups_by_enumeration(
        [[*range(size)][at : at + 2] for at in range(0, size, 2)]
    )
    teams = Run(DistributedDataParallel(network(1), process_group=pair))
    teams.sync.load(folder)
    assert_near(vector(teams.model), drained(run))
    assert equal_on_all_ranks(teams.train(5).result())


def test_the_state_of_one_rank_is_refused_on_fewer(rank, size, folder):
    group = dist.new_group(range(size - 1))
    dcp.save({"sync": Run().train(5).sync}, checkpoint_id=folder)
    if rank < size - 1:
        with pytest.raises(
            DataError, match=f"saved by {size} ranks and does not fit these {size - 1}"
        ):
            dcp.load({"sync": Run(group=group).sync}, checkpoint_id=folder, process_group=group)


@pytest.mark.medium
@pytest.mark.parametrize("before", WAYS)
@pytest.mark.parametrize("after", [*WAYS, {"local_steps": 3}, {"density": 0.2, "values": "sign"}])
def test_other_settings_lose_nothing(before, after):
    run, resumed = Run(outer_lr=1, **before).train(6), Run(network(1), outer_lr=1, **after)
    resumed.sync.load_state_dict(run.sync.state_dict())
    resumed.sync.step()
    assert_near(drained(resumed), drained(run))


@pytest.mark.medium
@pytest.mark.parametrize("options", WAYS)
def test_a_state_outlasts_later_steps_and_loads_twice(options):
    run = Run(**options).train(5)
    state = run.sync.state_dict()
    expected = vector(run.train(5, 11).model)
    for _ in range(2):
        run.sync.load_state_dict(state)
        assert torch.equal(vector(run.train(5, 11).model), expected)


def test_a_state_that_was_overwritten_but_not_loaded_is_noticed(rank):
    run = Run()
    run.sync.state_dict()[f"rank{rank}"]["outer"]["common"].zero_()
    with pytest.raises(DataError, match="overwritten but not loaded"):
        run.train(1)


@pytest.mark.medium
def test_a_frozen_base_that_is_left_out_takes_no_space_and_must_be_the_same(folder):
    def tuned(seed, **options):
        model = network(seed, width=1000)
        model[2].requires_grad_(False)
        return Run(model, **options)

    run, resumed = tuned(0, save_frozen=False).train(5), tuned(0)
    run.model[2].bias.add_(1)
    run.sync.save(folder)
    assert (
        max(path.stat().st_size for path in Path(folder).rglob("*.pt"))
        < run.model[2].weight.nbytes / 10
    )
    resumed.sync.load(folder)
    assert torch.equal(resumed.result(), run.result())
    with pytest.raises(DataError, match=r"2\.weight .* load the same base model"):
        tuned(1).sync.load(folder)
    tuned(1, save_frozen=True).sync.save(folder)
    resumed.sync.load(folder)
    assert torch.equal(resumed.result(), vector(network(1, width=1000)))


@pytest.mark.parametrize("way", ["state_dict", "distributed checkpoint", "without the base"])
def test_a_state_has_a_large_frozen_base_unless_that_is_declined(folder, way):
    def tuned(seed, **options):
        model = network(seed, width=100)
        model[2].requires_grad_(False)
        return Run(model, **options)

    is_left_out = way == "without the base"
    run = tuned(0, **{"save_frozen": False} if is_left_out else {}).train(2)
    resumed = tuned(0 if is_left_out else 1)
    if way == "state_dict":
        resumed.sync.load_state_dict(run.sync.state_dict())
    else:  # without the base, it has the keys of earlier releases
        dcp.save({"sync": run.sync}, checkpoint_id=folder)
        dcp.load({"sync": resumed.sync}, checkpoint_id=folder)
    assert torch.equal(vector(resumed.model), vector(run.model))
    if is_left_out:
        with pytest.raises(DataError, match="load the same base model"):
            tuned(1).sync.load_state_dict(run.sync.state_dict())


def test_schedule_and_dropout_resume_without_a_shared_folder(tmp_path, rank):
    def build():
        run = Run(network().append(torch.nn.Dropout()))
        return run, torch.optim.lr_scheduler.LambdaLR(run.optimizers[0], lambda at: np.cos(at / 9))

    folder = tmp_path / str(rank)
    run, schedule = build()
    assert run.sync.load(folder, missing_ok=True) == 0
    run.train(3), schedule.step()
    run.sync.save(folder, schedule=schedule)
    expected = run.train(3, 6).result()
    run, schedule = build()
    assert torch.equal(run.train(run.sync.load(folder, schedule=schedule), 6).result(), expected)
    assert schedule.last_epoch == 1


def test_an_object_that_fails_to_load_on_one_rank_raises_on_all(rank, folder):
    class Counter:
        def state_dict(self):
            return {"count": 1}

        def load_state_dict(self, state):
            if rank == 1:
                raise ValueError("no such count")

    Run().train(2).sync.save(folder, counter=Counter())
    with pytest.raises(Exception, match="no such count"):
        Run().sync.load(folder, counter=Counter())


def test_a_failed_save_leaves_the_checkpoint_before(rank, folder, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    notes = Path(folder, "notes.txt")
    notes.touch()
    run = Run().train(2)
    run.sync.save(folder)
    run.train(2, 3).sync.save(folder)
    assert notes.exists()
    assert len(list(Path(folder).iterdir())) == 5  # also version, two checkpoints and lock
    if rank == 1:
        monkeypatch.setattr(torch, "save", full)
    with pytest.raises(DataError, match="No space left"):
        run.train(3, 5).sync.save(folder)
    assert Run().sync.load(folder) == 3


@pytest.mark.filterwarnings("ignore:checkpoint .* is damaged")
def test_a_refused_checkpoint_changes_nothing(rank, folder):
    def refused(text, kind=DataError):
        dist.barrier()
        with pytest.raises(kind, match=text):
            run.sync.load(folder)

    run, manifest = Run().train(3), Path(folder, "periodic-sync.json")
    refused("has no checkpoint")
    Run(network(width=90)).sync.save(folder)
    refused("another model")
    Run().sync.save(folder)
    if rank == 0:
        (path,) = Path(folder).glob("torch-step-*.1/rank-00001.pt")
        path.write_bytes(path.read_bytes()[:5000])
    refused("all checkpoints .* are damaged .*rank-00001")
    if rank == 0:
        manifest.write_text(json.dumps({"version": 4}))
    refused("version 4", VersionError)
    with pytest.raises(VersionError):
        run.sync.save(folder)
    assert torch.equal(run.train(3, 6).result(), Run().train(6).result())


@pytest.mark.medium
@pytest.mark.parametrize("how", ["load_state_dict", "dcp", "load"])
@pytest.mark.parametrize(
    ("name", "options"),
    [*RELEASE["SETTINGS"].items(), ("default", {"exchange": largest_changes})],
)
def test_states_of_the_release_load_whole(rank, name, options, how):
    pair = dist.new_group([0, 1])
    if rank > 1:
        return
    run, saved = (
        RELEASE["build"](1, group=pair, **options),
        torch.load(FIXTURES / f"{name}-{rank}.pt"),
    )
    if how == "dcp":
        dcp.load({"sync": run.sync}, checkpoint_id=FIXTURES / name, process_group=pair)
    elif how == "load":
        run.sync.load(FIXTURES / name)
    else:
        run.sync.load_state_dict(saved["state"])
    own = saved["state"][f"rank{rank}"]
    moments = {key: run.optimizers[0].state[param] for key, param in run.model.named_parameters()}
    torch.testing.assert_close(
        [run.model.state_dict(), moments], [own["model"], own["optimizer"]["state"]], atol=0, rtol=0
    )
    if options:
        assert torch.equal(RELEASE["exchanged"](run, 6), saved["after 6 steps"])
    else:
        assert_near(drained(run), saved["in the end"])


def test_a_state_of_the_release_loads_on_any_ranks(rank, size):
    for group in None, [dist.new_group([one]) for one in range(size)][rank]:
        run = RELEASE["build"](1, group=group)
        run.sync.load(FIXTURES / "default")
        assert_near(drained(run), torch.load(FIXTURES / "default-0.pt")["in the end"])
