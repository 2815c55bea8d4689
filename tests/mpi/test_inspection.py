"""The checks before a run, on real ranks."""

import tempfile
from pathlib import Path

import pytest

from paropt_hpc.cluster.inspection import inspect, local_device, preflight
from paropt_hpc.errors import ConfigError, is_on_every_rank


@pytest.fixture
def shared_folder(world):
    made = tempfile.TemporaryDirectory() if world.rank == 0 else None
    yield Path(world.bcast(made.name if made else None))
    world.Barrier()
    if made:
        made.cleanup()


def test_the_expected_number_of_ranks_passes(comm, monkeypatch, shared_folder):
    monkeypatch.setenv("PAROPT_RANKS", str(comm.size))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    preflight(comm, shared_folder / "runs" / "new")
    assert all(fact.ok for fact in inspect(comm))


def test_another_number_of_ranks_is_refused(comm, monkeypatch):
    monkeypatch.setenv("PAROPT_RANKS", str(comm.size + 1))
    with pytest.raises(ConfigError, match=r"PAROPT_RANKS is .* --mpi=") as raised:
        preflight(comm)
    assert is_on_every_rank(raised.value)


def test_versions_that_differ_name_the_rank(comm, monkeypatch):
    if comm.size == 1:
        pytest.skip("expected: needs two ranks to differ")
    if comm.rank == comm.size - 1:
        monkeypatch.setattr("paropt_hpc.cluster.inspection.__version__", "0.0.1")
    with pytest.raises(ConfigError, match=rf"rank {comm.size - 1} on .* paropt-hpc 0\.0\.1"):
        preflight(comm)


@pytest.mark.medium
def test_a_folder_that_is_not_shared_is_refused(comm, monkeypatch, tmp_path, shared_folder):
    if comm.size == 1:
        pytest.skip("expected: needs two ranks to differ")
    monkeypatch.setattr("paropt_hpc.cluster.inspection._ATTRIBUTE_CACHE", 0.3)
    folder = shared_folder if comm.rank < comm.size - 1 else tmp_path
    with pytest.raises(ConfigError, match=rf"not the same on rank {comm.size - 1}"):
        preflight(comm, folder)


def test_more_threads_than_cores_are_refused(comm, monkeypatch):
    if comm.size == 1:
        pytest.skip("expected: one rank may use any number of threads")
    monkeypatch.setenv("OMP_NUM_THREADS", "1000")
    with pytest.raises(ConfigError, match=r"threads on .* cores; lower OMP_NUM_THREADS"):
        preflight(comm)


def test_every_rank_takes_another_device(comm):
    taken = comm.gather_scalars(local_device(comm, comm.node_size))
    assert sorted(taken) == list(range(comm.size))


def test_gpus_shared_by_ranks_are_reported(comm, monkeypatch):
    def gpu_fact():
        return next(fact for fact in inspect(comm) if fact.name == "GPUs")

    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(comm.node_size))))
    assert gpu_fact().value == "one for each rank"
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", str(comm.rank))  # each rank sees only its own
    assert gpu_fact().value == "one for each rank"
    if comm.size > 1:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
        assert gpu_fact().value == f"up to {comm.size} ranks share one"
        if comm.rank == 1:
            monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
        with pytest.raises(ConfigError, match=r"rank 1 on .* sees none"):
            preflight(comm)
