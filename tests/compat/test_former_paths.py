"""The former paths of classes serve pickles, and nothing else loads the code for stored data."""

import pickle
import subprocess
import sys
from contextlib import closing
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

from paropt_hpc import Averager, Checkpointer
from paropt_hpc._stored import pickles
from paropt_hpc._stored.checkpointers import ReshardReport
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.runs import Checkpoint
from paropt_hpc.train import load_config
from paropt_hpc.train.build import build_model

TODAYS_PROGRAM = """
import copy, sys
from pathlib import Path
import numpy as np
from paropt_hpc import Averager, Checkpointer, minimize, train
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.experiments.optimise import load_tuning
from paropt_hpc.experiments.optimise import optimise

comm = SerialCommunicator()
for method in "quantized", "topk", "gossip":
    copy.deepcopy(Averager(comm, method=method))
Path("a.toml").write_text("train.epochs = 1\\nrun.dir = 'run'\\nrun.resume = true")
Path("t.toml").write_text(
    "tune = {train = 'a.toml', sampler = 'random', trials = 1, dir = 'tuned', resume = true}\\n"
    "space.'train.lr' = {low = 0.1, high = 0.2}"
)
for _ in range(2):
    train.train(train.load_config(Path("a.toml")), comm)
    optimise(load_tuning(Path("t.toml")), comm)
    minimize(sum, [(0, 1)], evaluations=40, folder="search", resume=True, comm=comm)
    checkpointer = Checkpointer("loop", Averager(comm))
    checkpointer.step(checkpointer.restore(np.zeros(3)))
    checkpointer.save()
    checkpointer.close()
train.load_model("run")
print([name for name in sys.modules if name.startswith("paropt_hpc._stored")])
"""


def unpickled(path):
    module, _, name = path.partition(":")
    return pickle.loads(f"cparopt_hpc.{module}\n{name}\n.".encode())


def test_every_former_class_is_found():
    assert all(callable(unpickled(path)) for path in pickles.CLASSES)


@pytest.mark.torch
def test_every_renamed_class_exists():
    for old, new in pickles.RENAMED.items():
        assert hasattr(import_module(f"paropt_hpc.{old.partition(':')[0]}"), new), old


def test_a_pickled_reader_keeps_the_checkpoint_that_it_has_read(tmp_path):
    folder = tmp_path / "kept-step-00000001"
    with closing(Checkpointer(folder, Averager(SerialCommunicator()))) as reader:
        reader.step(reader.restore(np.ones(3)))
        reader.save()
        reader.restore(None)
    old = vars(vars(reader)["_Checkpointer__folder"])  # as 0.16.0 has it
    old["_found"] = Checkpoint(old.pop("found").source, 1, {}, 1, {})
    vars(reader)["_Checkpointer__untold"] = ReshardReport()
    former = b"checkpointing.fates\nFates"
    stored = pickle.dumps(reader, 0).replace(b"_stored.checkpointers\nReshardReport", former)
    assert b"Fates" in stored
    with closing(pickle.loads(stored)) as loaded:
        loaded.step(np.zeros(3))
        loaded.save()
    assert Checkpointer.read_ranks(folder / folder.name)[0].tolist() == [1, 1, 1]


@pytest.mark.torch
def test_every_former_module_leads_to_one_of_today_and_hides_no_name():
    for old, new in pickles.MODULES.items():
        assert find_spec(f"paropt_hpc.{new}").origin
        folder, _, name = old.rpartition(".")
        if (Path(pickles.__file__).parents[1] / folder.replace(".", "/") / "__init__.py").exists():
            assert name not in getattr(import_module(f"paropt_hpc.{folder}"), "__all__", ())


@pytest.mark.medium
def test_a_former_folder_cannot_be_imported_by_itself():
    code = "import paropt_hpc._compat"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert "No module named 'paropt_hpc._compat'" in done.stderr


@pytest.mark.medium
def test_a_network_of_the_first_release_loads_from_a_later_pickle(unpack_release):
    unpack_release("2dad7c3", "training")
    config = load_config(Path("stopped/cnn/config.toml"))
    model = build_model(config, 64, 10)
    stored = pickle.dumps((config, model), 0).replace(b"._stored.", b"._compat.")
    assert b"paropt_hpc._compat.networks" in stored
    found_config, found = pickle.loads(stored)
    assert found_config == config
    np.testing.assert_array_equal(found.init(0), model.init(0))


@pytest.mark.medium
def test_todays_data_load_no_migration(tmp_path):
    command = [sys.executable, "-c", TODAYS_PROGRAM]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()[-1] == "[]"
