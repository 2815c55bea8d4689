"""`Checkpointer.read_ranks` in a single process."""

import gc
import os
import resource
import shutil
import subprocess
import sys
from collections import namedtuple
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from lone_checkpoints import restored, save_as_ranks

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.checkpointing import mapped_files, rank_files
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import CollectiveTimeout, DataError

EXAMPLE = Path(__file__).parents[3] / "examples/heat_equation.py"
Pair = namedtuple("Pair", "left right")


@pytest.fixture
def job(tmp_path):
    with closing(Checkpointer(tmp_path, Averager(SerialCommunicator()), minutes=0)) as made:
        yield made


def test_it_is_a_sequence_of_plain_states(job, tmp_path):
    job.step({"pair": Pair(np.ones(2), [3])})
    saved = Checkpointer.read_ranks(tmp_path)
    assert (len(saved), saved.steps) == (1, 1)
    assert repr([*saved, saved[-1], *saved[:5]]) == repr([{"pair": (np.ones(2), [3])}] * 3)
    with pytest.raises(IndexError, match="ranks 0 to 0, got 1"):
        saved[1]


def test_an_index_is_a_saved_rank_also_once_the_files_are_removed(tmp_path):
    save_as_ranks(tmp_path, [10 * rank for rank in range(7)])
    saved = Checkpointer.read_ranks(tmp_path)
    shutil.rmtree(tmp_path / "step-00000001")
    assert (saved[2], saved[-3], saved[-7], saved[1:6:2]) == (20, 40, 0, [10, 30, 50])
    assert repr(saved) == "<the states of 7 rank(s) at step 1>"
    for index in -8, 7:
        with pytest.raises(IndexError, match=f"ranks 0 to 6, got {index}"):
            saved[index]


@pytest.mark.parametrize("rank", range(3))
def test_one_rank_finds_damage_in_the_file_of_any_saved_rank(tmp_path, rank):
    save_as_ranks(tmp_path, [1, 2, 3])
    (tmp_path / "step-00000001").rename(tmp_path / "step-00000000")
    save_as_ranks(tmp_path, [4, 5, 6])
    (tmp_path / f"step-00000001/rank-0000{rank}.npz").write_bytes(b"half")
    with pytest.warns(UserWarning, match=f"1 is damaged: .* of rank-0000{rank}"):
        assert list(Checkpointer.read_ranks(tmp_path)) == [1, 2, 3]
    with pytest.warns(UserWarning, match="1 is damaged"):
        assert restored(tmp_path, 0, sum) == 6


def test_an_item_is_read_when_it_is_used_even_if_the_job_has_removed_it(job, tmp_path, monkeypatch):
    reads, read = [], rank_files.RankFiles._read
    monkeypatch.setattr(
        rank_files.RankFiles, "_read", lambda *given: reads.append(1) or read(*given)
    )
    job.step(np.arange(50_000))
    saved = Checkpointer.read_ranks(tmp_path)
    for _ in range(2):
        job.step(np.zeros(3))
    assert not reads
    assert not (tmp_path / "step-00000001").exists()
    assert np.array_equal(saved[0], np.arange(50_000))
    assert (saved.steps, len(reads)) == (1, 1)


def test_it_writes_nothing_and_closes_its_files(job, tmp_path):
    job.step(1)
    shutil.copytree(tmp_path / "step-00000001", tmp_path / "copy/step-00000001")
    gc.collect()
    before = sorted(tmp_path.rglob("*")), len(list(Path("/proc/self/fd").iterdir()))
    assert list(Checkpointer.read_ranks(tmp_path / "copy")) == [1]
    with pytest.raises(DataError, match=r"there is no checkpoint in .*mistyped"):
        Checkpointer.read_ranks(tmp_path / "mistyped")
    gc.collect()
    assert (sorted(tmp_path.rglob("*")), len(list(Path("/proc/self/fd").iterdir()))) == before


def test_it_skips_a_damaged_checkpoint(job, tmp_path):
    job.step(1)
    job.step(2)
    (tmp_path / "step-00000002/rank-00000.npz").write_bytes(b"half")
    with pytest.warns(UserWarning, match="2 is damaged"):
        assert list(Checkpointer.read_ranks(tmp_path)) == [1]
    (tmp_path / "step-00000001/manifest.json").unlink()
    with pytest.warns(UserWarning, match="damaged"), pytest.raises(DataError, match="all check"):
        Checkpointer.read_ranks(tmp_path)


def test_a_reader_whom_the_other_ranks_leave_alone_is_told_of_it(job, monkeypatch):
    def alone():
        raise CollectiveTimeout("rank 1 is missing")

    monkeypatch.setattr(job._comm, "raise_on_all_ranks", alone)
    with pytest.raises(CollectiveTimeout, match=r"rank 1 is missing; .*read_ranks"):
        job.restore(None)


@pytest.mark.parametrize(
    ("files", "hard", "held", "soft"),
    [
        (4, 4096, 4, 1024),
        (256, 4096, 256, 1024),
        (257, 4096, 257, 1281),
        (2048, 4096, 2048, 3072),
        (2048, 1024, 512, 1024),
        (2048, 1500, 988, 1500),
        (5000, resource.RLIM_INFINITY, 5000, 6024),
    ],
)
def test_many_ranks_leave_the_program_room_for_its_own_files(monkeypatch, files, hard, held, soft):
    limits = [(1024, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.append(new))
    assert (mapped_files._room_for(files), limits[-1]) == (held, (soft, hard))


@pytest.mark.medium
def test_the_heat_equation_stops_on_four_ranks_and_resumes_on_three_and_on_six(tmp_path):
    def run(ranks, steps, name):
        mpiexec = os.environ.get("PAROPT_MPIEXEC", "mpiexec")
        command = [mpiexec, "-n", str(ranks), sys.executable, "-m", "mpi4py", EXAMPLE]
        command += [f"--steps={steps}", f"--checkpoint={tmp_path / name}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
        assert done.returncode == 0, done.stderr
        assert "do not return" not in done.stderr
        return done.stdout

    field = np.exp(-(np.linspace(-4, 4, 50) ** 2))
    for _ in range(60):
        field += 0.25 * np.diff(np.pad(field, 1, "wrap"), 2)
    run(4, 40, "stopped")
    for ranks in 3, 6:
        folder = shutil.copytree(tmp_path / "stopped", tmp_path / str(ranks))
        said = run(ranks, 60, folder.name)
        assert said == f"step 60 on {ranks} ranks: the peak is {field.max():.6f}\n"
        found = np.concatenate([u[1:-1] for u in Checkpointer.read_ranks(folder)])
        assert found.tobytes() == field.tobytes()
        assert len(Checkpointer.read_ranks(folder / "kept-step-00000040")) == 4
