"""Saves and restores outlast a pause of the file system, and make few requests to it."""

import errno
import warnings
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from failing_files import FailingFiles
from file_requests import impatient, names, requests

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import CollectiveTimeout, ParoptError
from paropt_hpc.runs import Checkpoints, rank_part
from paropt_hpc.runs.file_waits import waiting_for_files
from paropt_hpc.runs.shared_folder_check import blind_ranks, keeper_of, why_unseen
from paropt_hpc.train import Config, train

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]


def test_a_loop_waits_at_every_request(comm, folder):
    before = comm.timeout
    for _ in range(2):
        with closing(Checkpointer(folder, Averager(comm), minutes=0)) as checkpointer:
            with requests(folder, comm) as found:
                state = checkpointer.restore(np.full(3, comm.rank))
                for _ in range(3):
                    checkpointer.step(state)
            assert names(found, "open", ".npz")
            assert not impatient(found)
    assert comm.timeout is before


@pytest.mark.filterwarnings("ignore:the communication time")
def test_a_training_waits_at_every_request_for_checkpoints_and_metrics(comm, folder):
    for epochs in 1, 2:
        settings = {"model": {"hidden": [4]}, "train": {"epochs": epochs, "batch": 512}}
        settings["run"] = {"dir": str(folder), "resume": True}
        with requests(folder, comm) as found:
            train(Config.model_validate(settings), comm)
        assert names(found, "open", "rank-00000.npz") or (epochs == 1 and comm.rank)
        late = [one.name for one in impatient(found)]
        assert not [one for one in late if one.startswith(("rank-", "step-", "manifest", "metr"))]


@pytest.mark.parametrize("has_arrived", [False, True])
def test_a_timeout_names_the_folder_once_all_ranks_have_arrived(world, has_arrived):
    """Before that the usual timeout holds; otherwise this would take half an hour."""

    def wait():
        comm.timeout = 60 if has_arrived else 0.2
        with waiting_for_files(comm, "some/folder"), waiting_for_files(comm, "some/folder"):
            comm.timeout = 0.2
            if comm.rank:
                comm.barrier()
            else:
                raise KeyError("rank 0 stays away")

    comm, error = Communicator(world), None
    if comm.rank or has_arrived:
        # The first timeout ends the other ranks.
        with pytest.raises((ParoptError, KeyError)) as caught:
            wait()
        error = caught.value
    texts = world.allgather(str(error) if isinstance(error, CollectiveTimeout) else "")
    comm.abandon()
    assert {text.count("some/folder") for text in texts if text} == {int(has_arrived)}


@pytest.mark.parametrize("arrays", [2, 40])
def test_a_rank_opens_only_its_own_file_and_the_shared_one(comm, folder, arrays):
    state = [np.full(3, k + comm.rank * (k % 2)) for k in range(arrays)]
    with closing(Checkpointer(folder, Averager(comm))) as checkpointer:
        checkpointer.save(state)
        with requests(folder, comm) as found:
            np.testing.assert_equal(checkpointer.restore(state), state)
    own = f"rank-{comm.rank:05d}.npz"
    assert sorted(names(found, "open", ".npz")) == sorted([own, *{own, "rank-00000.npz"}])


@pytest.mark.parametrize("sharing", ["all", "none", "all but rank 0"])
def test_one_rank_for_each_file_system_removes_an_old_file(comm, world, folder, sharing):
    place = {"all": 0, "none": comm.rank, "all but rank 0": min(comm.rank, 1)}[sharing]
    own = Path(folder, str(place), "saved")
    store = Checkpoints(own, comm, keep=1, shared=False)
    store.keeper = keeper_of(comm, own)
    assert store.keeper == place
    for _ in range(2):
        with requests(folder, comm) as found:
            store.save(5, {}, {rank_part(comm.rank): Path.touch})
    removed = [name for one in world.allgather(names(found, "unlink", ".pt")) for name in one]
    assert sorted(removed) == [f"{rank_part(rank)}.pt" for rank in range(comm.size)]
    assert not impatient(found)
    assert [one.name for one in own.iterdir()] == [store.load().folder.name] == ["step-00000005.1"]
    assert comm.rank == place or len(found) <= 12


def test_a_loop_resumes_in_which_only_rank_0_has_a_state(comm, folder):
    for start in 0, 2:
        with closing(Checkpointer(folder, Averager(comm))) as checkpointer:
            state = checkpointer.restore(None if comm.rank else np.ones(3))
            assert checkpointer.steps == start
            checkpointer.step(state)
            checkpointer.step(state)
            checkpointer.save()


@pytest.mark.parametrize("damaged", range(7))
def test_the_ranks_find_damage_in_any_of_more_files_than_ranks(comm, folder, damaged):
    store = Checkpoints(folder, comm, keep=3)
    own = range(comm.rank, 7, comm.size)
    for step in 3, 20, 100:
        store.save(step, {}, {f"part-{number}": {"value": step + number} for number in own})
    if comm.rank == 0:
        path = folder / f"step-00000100/part-{damaged}.npz"
        path.write_bytes(path.read_bytes()[::-1])
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "checkpoint")
        found = store.load()
    assert (found.step, found.parts, found.state("part-4")) == (20, 7, {"value": 24})
    text = f"100 is damaged: size or checksum of part-{damaged}.npz"
    assert [text in str(one.message) for one in caught] == [True] * (comm.rank == 0)


def test_the_rank_that_sees_another_folder_is_named(comm, folder):
    own = folder / ("local" if comm.rank == 1 else "shared")
    assert blind_ranks(comm, own) == [1]
    assert why_unseen(comm, own, own.exists).startswith(f"{folder}/local is not the same folder")
    assert why_unseen(comm, own, lambda: comm.rank == 1) == ""


def test_an_error_does_not_make_a_folder_seem_unshared(comm, folder, monkeypatch):
    files = FailingFiles(monkeypatch, folder)
    for after in range(6):
        files.fail(after=after, times=2)
        assert blind_ranks(comm, folder) == []
    files.fail(errno.EACCES, times=99 * (comm.rank == 1))
    with pytest.raises(ParoptError, match="Permission denied"):
        blind_ranks(comm, folder)
    files.heal()
