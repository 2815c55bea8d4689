"""First starts in a new folder. All ranks but rank 0 stand for other nodes."""

from pathlib import Path

import numpy as np
import pytest

from paropt_hpc import Averager, Checkpointer, minimize
from paropt_hpc.cluster import inspection
from paropt_hpc.cluster.inspection import preflight
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError, DivergenceError
from paropt_hpc.metaheuristics.islands import recording
from paropt_hpc.runs import Checkpoints, rank_part
from paropt_hpc.train import Config, Trainer

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

NEW = Path("runs/new")
NOT_SHARED = "is not the same folder on host .*; put it on a file system that all nodes share"


@pytest.fixture(autouse=True)
def own_machines(world, monkeypatch):
    monkeypatch.setattr(recording, "_machine", lambda: f"node {world.rank}")


@pytest.fixture
def on_nfs(world, folder, nfs_client, monkeypatch):
    """The user's script has looked for the folder before anybody has made it."""
    monkeypatch.chdir(folder)
    if world.rank:
        nfs_client(folder)
    assert not NEW.exists()
    world.Barrier()


@pytest.fixture
def on_each_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def loop(comm, steps):
    """Return the step that it has resumed from, and the state."""
    checkpointer = Checkpointer(NEW, Averager(comm))
    try:
        w = checkpointer.restore(np.full(5000, float(comm.rank)))
        first = checkpointer.steps
        for _ in range(steps):
            checkpointer.step(w := w + 1)
            checkpointer.save()
    finally:
        checkpointer.close()
    return first, w[0] - comm.rank


def train(comm, epochs):
    settings = {
        "model": {"hidden": [4]},
        "train": {"epochs": epochs, "batch": 512},
        "run": {"dir": str(NEW), "resume": True},
    }
    return Trainer(Config.model_validate(settings), comm).run()


def search(evaluations, **options):
    options |= {"method": "cmaes", "polish": False, "folder": NEW}
    return minimize(lambda x: x @ x, [(-2, 2)] * 2, evaluations=evaluations, **options)


def rows(world):
    return world.bcast(world.rank or (NEW / "evaluations.csv").read_text().count("\n") - 1)


@pytest.mark.usefixtures("on_nfs")
def test_the_preflight_sees_the_folder_at_once(comm, monkeypatch):
    monkeypatch.setattr(inspection, "_ATTRIBUTE_CACHE", 0)
    preflight(comm, NEW)
    assert NEW.is_dir()


@pytest.mark.usefixtures("on_nfs")
def test_a_loop_saves_and_resumes(comm):
    assert loop(comm, 3) == (0, 3)
    assert loop(comm, 1) == (3, 4)


@pytest.mark.usefixtures("on_nfs")
def test_a_step_that_is_saved_again_is_not_damaged(comm):
    store = Checkpoints(NEW, comm)
    for size in 1, 100:
        store.save(1, {}, {rank_part(comm.rank): {"w": np.ones(size)}})
        assert store.load().state(rank_part(0))["w"].size == size


@pytest.mark.usefixtures("on_nfs")
@pytest.mark.filterwarnings("ignore:the communication time")
def test_a_training_begins_with_resume_and_continues(comm):
    first, second = train(comm, 1), train(comm, 2)
    assert second.steps == 2 * first.steps > 0


@pytest.mark.usefixtures("on_nfs")
def test_a_search_begins_with_resume_and_continues(world, caplog):
    first, second = search(30, resume=True), search(60, resume=True)
    assert rows(world) == second.nfev > first.nfev
    assert "not the same folder" not in caplog.text


@pytest.mark.usefixtures("on_each_node")
def test_a_checkpoint_on_each_nodes_own_disk_is_refused_with_the_reason(comm):
    NEW.mkdir(parents=True)
    with pytest.raises(DataError, match=f"cannot write the checkpoint: .*runs/new {NOT_SHARED}"):
        loop(comm, 1)
    assert not [*NEW.glob("*step-*")]


@pytest.mark.usefixtures("on_each_node")
def test_a_checkpoint_that_only_the_first_node_has_is_not_called_damaged(comm, world):
    if world.rank == 0:
        loop(SerialCommunicator(), 1)
    with pytest.raises(DataError, match=f"cannot read the checkpoint: .*runs/new {NOT_SHARED}"):
        loop(comm, 1)


@pytest.mark.usefixtures("on_each_node")
def test_a_search_on_each_nodes_own_disk_keeps_all_evaluations(world):
    assert search(60).nfev == rows(world)
    with pytest.raises(FileNotFoundError, match="the nodes do not share its folder"):
        search(90, resume=True)


@pytest.mark.usefixtures("on_each_node")
def test_a_training_on_each_nodes_own_disk_is_refused_at_its_first_save(comm):
    with pytest.raises(DataError, match=NOT_SHARED):
        train(comm, 1)


@pytest.mark.usefixtures("on_nfs")
@pytest.mark.parametrize(("steps", "remedy"), [(0, "start again"), (1, "the last checkpoint")])
def test_a_divergence_names_a_checkpoint_only_if_there_is_one(comm, steps, remedy):
    loop(comm, steps)
    checkpointer = Checkpointer(NEW, Averager(comm))
    w = checkpointer.restore(np.ones(5000))
    with pytest.raises(DivergenceError, match=f"{remedy} with a lower learning rate"):
        checkpointer.save(w * np.nan)
    checkpointer.close()
