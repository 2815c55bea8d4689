"""The ranks of a training compare their data files."""

import numpy as np
import pytest

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.train import Config, data_checksums, train

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]


def settings(path):
    return Config.model_validate({"data": {"train": str(path)}, "run": {"dir": "run"}})


def test_ranks_whose_files_differ_in_one_late_feature_do_not_start(world, tmp_path, monkeypatch):
    (own := tmp_path / str(world.rank)).mkdir()
    monkeypatch.chdir(own)
    x = np.random.default_rng(0).normal(size=(900, 3))
    x[700, 0] += 1e-6 * (world.rank == 1)
    np.savez("data.npz", x=x, y=x[:, 1] > 0)
    with Communicator(world) as comm, pytest.raises(ConfigError, match=r"disagree on data\.train"):
        train(settings("data.npz"), comm)
    assert not (own / "run").exists()


def test_a_host_reads_a_file_once(world, folder, monkeypatch):
    if world.rank == 0:
        np.savez(folder / "data.npz", x=np.ones((4, 1)), y=np.arange(4))
    world.Barrier()
    read = []
    monkeypatch.setattr(data_checksums, "checksum", lambda path: read.append(path) or "1-a")
    with Communicator(world) as comm:
        found = data_checksums.agreed_checksums(comm, settings(folder / "data.npz").data)
    assert found == {"data.train": "1-a"}
    assert world.allreduce(len(read)) == 1
