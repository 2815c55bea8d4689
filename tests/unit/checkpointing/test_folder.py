"""What a Checkpointer of one rank keeps in its folder, also after faults."""

import errno
import os
import pickle
import signal
import subprocess
import sys
from collections import Counter, namedtuple
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from fake_clock import FakeClock
from lone_checkpoints import alone

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.checkpointing import checkpointer as module
from paropt_hpc.checkpointing import folder as folders
from paropt_hpc.checkpointing import triggers
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError, DivergenceError
from paropt_hpc.runs import Checkpoints, startup_markers
from paropt_hpc.runs.folder_lock import InUse

Pair = namedtuple("Pair", "left right")
STOPPED = """
import signal, sys, time
import numpy as np
from mpi4py import MPI
from paropt_hpc import Averager, Checkpointer

comm, w = MPI.COMM_WORLD, np.ones(5000)
checkpointer = Checkpointer(sys.argv[1], gossip := Averager(comm, topology="ring"))
try:
    for step in range(int(sys.argv[2])):
        if (step, comm.rank) == (3, 1):
            signal.raise_signal(signal.SIGUSR1)
        checkpointer.step(w := gossip(w))
finally:
    time.sleep(comm.rank)
    print("cleaned")
"""


@pytest.fixture
def checkpointer(tmp_path):
    with closing(Checkpointer(tmp_path, Averager(SerialCommunicator()), minutes=0)) as made:
        yield made


def steps_in(folder):
    return sorted(int(one.name[5:]) for one in folder.glob("step-0*"))


def launch(*arguments):
    mpiexec = os.environ.get("PAROPT_MPIEXEC", Path(sys.executable).with_name("mpiexec"))
    command = [mpiexec, "-n", "2", sys.executable, "-m", "mpi4py", "-c", STOPPED, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)


def test_values_return_in_their_kinds_without_pickle(checkpointer, monkeypatch):
    def state(n):
        matrix = n * np.arange(6.0).reshape(2, 3)
        arrays = [matrix.T, matrix[:, ::2], matrix[:0], np.array(n), matrix > 2]
        arrays += [matrix.astype(one) for one in (ml_dtypes.bfloat16, ">f4", "i2", "c8")]
        numbers = n, n / 3, n * 1j, n > 0, n << 70, np.float32(n), np.float64(n), str(n), None
        return {"a/b": Pair(arrays, numbers), 3: Counter(seen=n + 1), "": {}}

    assert checkpointer.restore(start := state(0)) is start
    checkpointer.step(state(2))
    for name in "load", "loads":
        monkeypatch.delattr(pickle, name)
    assert repr(found := checkpointer.restore(start)) == repr(state(2))
    assert np.isfortran(found["a/b"].left[0])


def test_generators_continue(checkpointer):
    def draw(rngs):
        return [one.standard_normal() for one in (*rngs, *rngs[0].spawn(1))]

    def new():
        kinds = np.random.PCG64, np.random.MT19937, np.random.Philox, np.random.SFC64
        return [*(np.random.Generator(kind(1)) for kind in kinds), np.random.RandomState(1)]

    draw(rngs := new())
    checkpointer.step(rngs)
    assert draw(checkpointer.restore(new())) == draw(rngs)


def test_a_start_may_have_placeholders(checkpointer, caplog):
    checkpointer.restore(start := [None, 0, np.zeros(1, "f4"), np.full(2, np.nan)])
    checkpointer.step(later := [np.ones(2), np.ones(2), np.ones(1), np.array([1, np.nan])])
    with pytest.raises(DivergenceError, match=r"state\[0\] has turned NaN.*only a metric"):
        checkpointer.step([np.full(2, np.nan), *later[1:]])
    assert repr(checkpointer.restore(start)) == repr(later)
    checkpointer.step([*later, 1])
    assert repr(checkpointer.restore(start)) == repr([*later, 1])
    assert "paropt:" not in caplog.text


def test_only_more_nans_than_at_the_start_or_in_the_checkpoint_are_refused(checkpointer):
    def state(nans):
        return [np.ones(2), np.where(np.arange(70_000) % 30_000 < nans, np.nan, 0), np.ones(3)]

    checkpointer.restore(state(2))
    with pytest.raises(DivergenceError, match=r"state\[1\] has turned NaN by step 1,.*start again"):
        checkpointer.step(state(3))
    checkpointer.step(state(2))
    checkpointer.restore(state(0))
    checkpointer.step([*state(2), np.float64("nan")])
    with pytest.raises(DivergenceError, match=r"by step 4,.*resume from the last checkpoint"):
        checkpointer.step(state(3))


@pytest.mark.parametrize(
    ("options", "seconds", "steps"), [({"minutes": 2}, 1, [120, 240]), ({}, 3, [200, 300])]
)
def test_it_saves_whenever_its_minutes_have_passed(tmp_path, monkeypatch, options, seconds, steps):
    clock = FakeClock(monkeypatch, triggers, now=1000.0)
    with closing(Checkpointer(tmp_path, Averager(SerialCommunicator()), **options)) as checkpointer:
        for _ in range(300):
            clock.sleep(seconds)
            checkpointer.step(0)
    assert steps_in(tmp_path) == steps


def test_a_signal_amid_a_save_stops_in_that_step(checkpointer, tmp_path, monkeypatch, capsys):
    def signalled(store, step, *others, **options):
        if step == 3:
            signal.raise_signal(signal.SIGUSR1)
        save(store, step, *others, **options)

    save = Checkpoints.save
    monkeypatch.setattr(Checkpoints, "save", signalled)
    monkeypatch.setattr(module, "exit_stopped", lambda _: sys.exit("stopped"))
    checkpointer.step(10)
    checkpointer.step(20)
    with pytest.raises(SystemExit, match="stopped"):
        checkpointer.step(30)
    assert checkpointer.restore(0) == 30
    assert capsys.readouterr().err.splitlines() == [
        f"stopped at step 3; saved in {tmp_path}",
        f"resumed from {tmp_path} at step 3",
    ]


@pytest.mark.parametrize(
    "end", [lambda one: one.step(0), Checkpointer.close], ids=["step", "close"]
)
def test_the_supervisor_learns_whether_the_loop_has_begun(tmp_path, monkeypatch, end):
    monkeypatch.setenv(startup_markers.VARIABLE, str(tmp_path))
    with closing(Checkpointer(tmp_path / "saved", Averager(SerialCommunicator()))) as checkpointer:
        assert {one.name for one in tmp_path.iterdir()} == {"saved", "starting"}
        end(checkpointer)
        assert {one.name for one in tmp_path.iterdir()} == {"saved", "starting", "started"}


@pytest.mark.parametrize("value", [object(), np.array([None]), {1}])
def test_what_cannot_be_saved_is_refused_at_the_start(checkpointer, value):
    with pytest.raises(ConfigError, match=r"state\['x'\] must be an array"):
        checkpointer.restore({"x": value})


@pytest.mark.parametrize("is_cyclic", [False, True])
def test_a_state_without_a_bottom_is_refused(checkpointer, is_cyclic):
    def nested(depth):
        state = innermost = [1]
        for _ in range(depth - 1):
            state = {"a": state}
        return state, innermost

    state, innermost = nested(3 if is_cyclic else 5000)
    innermost += [state] * is_cyclic
    text = r"state\['a'\]\['a'\]\[1\] is a container around" if is_cyclic else "more than 100 cont"
    for call in checkpointer.restore, checkpointer.save:
        with pytest.raises(ConfigError, match=text):
            call(state)
    deep, shared = nested(99)[0], [2]
    checkpointer.save([deep, shared, shared])
    assert checkpointer.restore([deep, shared, shared]) == checkpointer.restore(None)


@pytest.mark.parametrize("steps", [0, 2])
def test_a_result_of_other_arguments_is_restored_but_not_saved_as_new(tmp_path, monkeypatch, steps):
    def start(command, steps, change=0):
        monkeypatch.setattr(sys, "argv", command.split())
        with closing(Checkpointer(tmp_path, Averager(SerialCommunicator()))) as own:
            x = own.restore(0)
            for _ in range(own.steps, steps):
                own.step(x := x + 1)
            own.save(x + change)
        return x

    assert start("fit.py 1", steps) == start("fit.py 1", steps) == steps
    with pytest.raises(ConfigError, match="with other arguments, and this run has taken no step"):
        start("fit.py 9", steps, change=bool(steps))
    assert not (tmp_path / "other-run").exists()
    start("fit.py 9", 2 * steps, change=5)
    with pytest.raises(ConfigError, match=r"result of `fit\.py`.*restore\(None\), without save"):
        start("copy.py 9", 0)


@pytest.mark.parametrize(
    ("first", "second", "is_refused"),
    [
        ("--lr 1", "--lr 1 --eval-only", False),
        ("--lr 1", "--eval-only", False),
        ("--lr 1", "--lr 2 --eval-only", True),
        ("--lr 1", "--lr 1 --nesterov", True),
        ("--lr 1 --log a.txt", "--lr 1 --log b.txt", False),
        ("--lr 1", "--log=b.txt --lr 1", False),
        ("--lr 1 --log a.txt", "--lr 2 --log b.txt", True),
        ("--log 0.5", "--log true", True),
        ("--log-dir a", "--log-dir b", False),
        ("1 open-a", "1 open-b", False),
        ("--to written-a", "--to b", False),
        ("1", "1 --to open-b", False),
        ("1 open-a", "2 open-b", True),
        ("--data old-a", "--data old-b", True),
        ("--log-file old-a", "--log-file old-b", True),
        ("--config old-edited", "--config old-b", True),
        ("--optimizer adam", "--optimizer sgd", True),
    ],
)
def test_a_run_without_a_step_saves_nothing_if_it_only_evaluates_or_logs_elsewhere(
    tmp_path, monkeypatch, caplog, first, second, is_refused
):
    def start(command):
        monkeypatch.setattr(sys, "argv", ["fit.py", *(words := command.split())])
        with ExitStack() as stack:
            for word in words:
                if word.startswith(("open", "old")):
                    stack.enter_context(Path(word).open("w" if "open" in word else "r"))
            own = stack.enter_context(alone(tmp_path / "saved"))
            own.restore(0)
            for _ in range(own.steps, 2):
                own.step(own.steps)
                for word in (one for one in words if one.startswith("written") or "edited" in one):
                    Path(word).write_text("a line")
            own.save()

    monkeypatch.chdir(tmp_path)
    for name in "old-a", "old-b", "old-edited":
        Path(name).write_text("data")
    start(first)
    saved = (manifest := tmp_path / "saved/step-00000002/manifest.json").read_bytes()
    with pytest.raises(ConfigError, match="taken no step") if is_refused else nullcontext():
        start(second)
    said = "result of `fit.py` with other arguments, and this run has taken no step since, so"
    assert (said in caplog.text) != is_refused
    assert manifest.read_bytes() == saved
    assert not (tmp_path / "saved/other-run").exists()


@pytest.mark.parametrize("flags", [[], ["--eval-only"]])
def test_an_element_of_an_array_does_not_save_the_result_of_another(
    checkpointer, tmp_path, monkeypatch, flags
):
    monkeypatch.setattr(sys, "argv", ["fit.py"])
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "0")
    checkpointer.step(1)
    monkeypatch.setattr(sys, "argv", ["fit.py", *flags])
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "1")
    with alone(tmp_path) as second:
        second.restore(0)
        with pytest.raises(
            ConfigError, match="element 0 of a job array, and this run has taken no"
        ):
            second.save()


def test_damage_never_costs_a_whole_checkpoint(checkpointer, tmp_path):
    (tmp_path / "step-notes").mkdir()
    for checkpointer.steps in 1, 9:
        checkpointer.save(checkpointer.steps)
    (tmp_path / "step-00000009/rank-00000.npz").write_bytes(b"half")
    with pytest.warns(UserWarning, match="9 is damaged"):
        assert checkpointer.restore(0) == 1
    checkpointer.step(2)
    for manifest in tmp_path.glob("*/manifest.json"):
        manifest.unlink()
    with pytest.warns(UserWarning, match="damaged"), pytest.raises(DataError, match="all check"):
        checkpointer.restore(0)
    assert steps_in(tmp_path) == [1, 2]
    assert (tmp_path / "step-notes").exists()


@pytest.mark.parametrize("renames", range(3))
@pytest.mark.parametrize("fault", [KeyboardInterrupt(), OSError(errno.ENOSPC, "no space")])
def test_saving_a_step_again_keeps_the_old_copy(checkpointer, tmp_path, fault, renames):
    rename, calls = Path.replace, iter(range(9))

    def failing(*paths):
        if next(calls) == renames:
            raise fault
        return rename(*paths)

    checkpointer.step("old")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "replace", failing)
        with pytest.raises(DataError if isinstance(fault, OSError) else KeyboardInterrupt):
            checkpointer.save("new")
    assert checkpointer.restore("") == "old"
    checkpointer.save("new")
    assert (checkpointer.restore(""), steps_in(tmp_path)) == ("new", [1])


def test_a_script_without_restore_leaves_a_longer_run_alone(checkpointer, tmp_path):
    for checkpointer.steps in 4, 11:
        checkpointer.save(1)
    other = Checkpointer(tmp_path, Averager(SerialCommunicator()))
    other.steps = 7
    text = "already has step 11, and this is step 7; call restore first"
    with closing(other), pytest.raises(ConfigError, match=text):
        other.save(0)


def test_a_damaged_checkpoint_of_step_0_is_no_empty_folder(checkpointer, tmp_path):
    checkpointer.save(5)
    (tmp_path / "step-00000000/manifest.json").unlink()
    with pytest.warns(UserWarning, match="damaged"), pytest.raises(DataError, match="all check"):
        checkpointer.restore(0)


@pytest.mark.parametrize(
    ("launched", "kind", "remedy"),
    [(1, InUse, "wait"), (3, ConfigError, "wait"), (3, InUse, "use another")],
)
def test_only_a_part_of_a_job_is_advised_about_groups(
    tmp_path, monkeypatch, launched, kind, remedy
):
    def refuse(_):
        raise kind("in use; by job 7; wait")

    monkeypatch.setattr(folders, "FolderLock", refuse)
    monkeypatch.setattr(folders, "least_size", lambda _: (launched, "PMI_SIZE"))
    with pytest.raises(ConfigError, match=f"^in use; by job 7; {remedy}"):
        folders.Folder(str(tmp_path), SerialCommunicator()).lock()


@pytest.mark.medium
def test_a_second_job_is_refused(checkpointer, tmp_path):
    assert "is in use by" in launch(tmp_path, "1").stderr


@pytest.mark.medium
@pytest.mark.parametrize(("steps", "status"), [("100", 75), ("4", 0)])
def test_no_rank_aborts_the_others(tmp_path, steps, status):
    done = launch(tmp_path, steps)
    assert (done.returncode, done.stdout.count("cleaned")) == (status, 2), done.stderr
