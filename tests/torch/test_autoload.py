"""Scripts that do not use this package behave as without it."""

import os
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from paropt_hpc._util.launcher_env import LAUNCHERS
from paropt_hpc.errors import MPINotFoundError
from paropt_hpc.metaheuristics.objectives.environment import without_launcher
from paropt_hpc.torch import autoload
from paropt_hpc.torch.backend import abort, launcher, rendezvous
from paropt_hpc.torch.integrations.sync_driver import check_processes

LAUNCHED = {"PMI_RANK": "0", "PMI_SIZE": "2", "RANK": "0", "WORLD_SIZE": "2"}
KIN = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"
TASK = {"PMI_RANK": "1", "PMI_SIZE": "2", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "2"}


@pytest.fixture
def import_torch(monkeypatch):
    """Return a function that runs a program in a task, whose `load()` stands for the import."""

    def run(source, arguments=(), **variables):
        monkeypatch.setattr(os, "environ", TASK | variables)
        monkeypatch.setattr(sys, "argv", ["train.py", *arguments])
        monkeypatch.setattr(autoload, "_has_joined", False)
        monkeypatch.setattr(autoload, "_added", set())
        monkeypatch.setattr(autoload.atexit, "register", lambda _: None)
        monkeypatch.setattr(
            autoload.private_api, "rendezvous_handlers", lambda: defaultdict(lambda: id)
        )
        monkeypatch.setattr(autoload.private_api, "is_registered", lambda: bool(registered))
        monkeypatch.setattr(autoload.private_api, "register", (registered := []).append)
        names = {"load": autoload.register_at_import, "autoload": autoload}
        with ThreadPoolExecutor() as pool:  # without this file on the stack
            pool.submit(exec, source, names).result()
        return {name: os.environ[name] for name in KIN if name in os.environ}

    return run


@pytest.mark.parametrize(
    ("variables", "arguments", "missing"),
    [
        ({}, {}, "RANK"),
        ({}, {"rank": 0, "world_size": 1}, "MASTER_ADDR"),
        ({}, {"rank": 1, "world_size": 2}, "MASTER_ADDR"),
        ({"RANK": "0", "WORLD_SIZE": "2"}, {}, "MASTER_ADDR"),
        (LAUNCHED, {"rank": 2, "world_size": 3}, "MASTER_ADDR"),
        (LAUNCHED, {}, "MASTER_ADDR"),
    ],
)
def test_torch_names_a_missing_variable(monkeypatch, variables, arguments, missing):
    def without_mpi(timeout):
        raise MPINotFoundError("no library")

    monkeypatch.setattr(os, "environ", dict(variables))
    monkeypatch.setattr(rendezvous, "wait_for_all_ranks", without_mpi)
    with pytest.raises(ValueError, match=f"environment variable {missing} expected"):
        dist.init_process_group("gloo", **arguments)


def test_a_group_of_gloo_keeps_its_default_backend(monkeypatch):
    for name in set(dist.Backend._plugins) - {"PAROPT", "GLOO"}:
        monkeypatch.delitem(dist.Backend._plugins, name)
    dist.init_process_group("cpu:gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert dist.group.WORLD.name() == "gloo"
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize(
    ("source", "arguments", "switch", "is_joined"),
    [
        ("load()\ndef main(): init_process_group('gloo')", [], "", False),
        ("load()", ["--backend", "nccl"], "", False),
        ("load()", [], "1", True),
        ("load()", ["--backend=paropt"], "", True),
        ("load()\ndef main(): init_process_group('paropt')", [], "", True),
        ("load()\ndef main(): init_process_group('paropt')", [], "0", False),
        ("load(); autoload.join_launcher()", [], "", True),
        ("load(); autoload.join_launcher()", [], "0", False),
        ("autoload.register()", [], "", True),
    ],
)
def test_which_programs_get_the_variables(import_torch, source, arguments, switch, is_joined):
    found = import_torch(source, arguments, PAROPT_TORCH_ENV=switch)
    assert found == (dict(zip(KIN, "1212", strict=True)) if is_joined else {})


def test_a_variable_that_is_set_stays(import_torch):
    assert import_torch("load()", PAROPT_TORCH_ENV="1", RANK="17")["RANK"] == "17"


@pytest.mark.parametrize("url", ["env://", "env://?rank=1&world_size=2", "tcp://first:1"])
def test_other_programs_keep_the_rendezvous_of_torch(import_torch, url):
    import_torch("load()", RANK="1", WORLD_SIZE="2")
    before = dict(os.environ)
    assert autoload._rendezvous(lambda url: url, url) == url
    assert os.environ == before


@pytest.mark.parametrize(
    ("source", "named"),
    [
        ("def main(): dist.init_process_group('paropt')", True),
        ("subprocess.run(['paropt', 'train', file])", False),
        ("def main(backend='cuda:nccl,cpu:paropt'): pass", True),
        ("run('--backend=paropt')", True),
        ("start('runs/paropt', 'paropt, unused', backend='gloo'); import paropt_hpc", False),
    ],
)
def test_which_scripts_name_the_backend(source, named):
    assert abort.names_backend(compile(source, "train.py", "exec")) == named


@pytest.mark.parametrize("names", LAUNCHERS, ids=lambda names: names.rank)
def test_an_evaluation_is_no_rank(names):
    own = {"RANKING": "best", "SLURM_JOB_ID": "7"}
    variables = {names.rank: "1"} | ({names.size: "2"} if names.size else {})
    variables |= launcher.ranks(variables) | {"LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2"}
    assert without_launcher(variables | own) == own


@pytest.mark.medium
@pytest.mark.parametrize("part", ["PeriodicSync", "normalisation"])
def test_only_the_distributed_parts_set_the_variables(start, part):
    script = f"""
import os
import torch
from paropt_hpc import Averager, minimize
from paropt_hpc.torch import Muon
assert not {{*{KIN}}} & os.environ.keys()
from paropt_hpc.torch import {part}
print(os.environ["RANK"])
"""
    done = start(script, environment=TASK)
    assert (done.stdout, done.stderr) == ("1\n", "")


@pytest.mark.medium
@pytest.mark.parametrize(("ranks", "totals"), [(1, ["1"]), (2, ["3", "3"])])
def test_the_backend_works_without_the_variables(start, ranks, totals):
    done = start("""
import os, torch
assert not {"RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"} & {*os.environ}
torch.distributed.init_process_group("paropt")
torch.distributed.all_reduce(total := torch.tensor(1 + int(os.environ["RANK"])))
print(total.item())
""", ranks=ranks, environment={"PAROPT_TORCH_ENV": "0"})  # fmt: skip
    assert (done.stdout.split(), done.stderr) == (totals, "")


@pytest.mark.parametrize("size", ["1", "2"])
def test_an_integration_warns_if_tasks_train_alone_without_the_variables(monkeypatch, caplog, size):
    monkeypatch.setattr(os, "environ", {"PMI_RANK": "0", "PMI_SIZE": size})
    check_processes(1, "")
    assert ("PAROPT_TORCH_ENV=1" in caplog.text) == (size == "2")


@pytest.mark.parametrize(
    ("nodes", "variables", "sets_rank", "server"),
    [
        ("1122", {}, True, 0),
        ("2311", {}, True, 2),
        ("2121", {}, False, 1),
        ("2311", {"MASTER_ADDR": "127.0.0.3"}, True, 1),
        ("2311", {"MASTER_ADDR": "127.0.0.3"}, False, 0),
        ("2311", {"MASTER_ADDR": "no node"}, True, 0),
    ],
)
def test_under_srun_the_named_node_has_the_store(monkeypatch, nodes, variables, sets_rank, server):
    def of_torch(url):
        yield os.environ["RANK"] == "0", None, None

    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    monkeypatch.setattr(dist, "TCPStore", lambda *_, is_master, **__: is_master)
    for rank, node in enumerate(nodes):
        task = {"SLURM_STEP_NODELIST": "127.0.0.[1-3]", "SLURMD_NODENAME": f"127.0.0.{node}"}
        task |= {"SLURM_PROCID": str(rank), "SLURM_LOCALID": str(nodes[:rank].count(node))}
        task |= {"SLURM_STEP_NUM_TASKS": "4", "MASTER_PORT": "1"}
        monkeypatch.setattr(os, "environ", task | launcher.ranks(task) | variables)
        monkeypatch.setattr(autoload, "_chosen_hosts", set())
        monkeypatch.setattr(autoload, "_added", {"RANK"} if sets_rank else set())
        for _ in "first group", "second group":
            assert next(autoload._rendezvous(of_torch, "env://"))[0] == (rank == server)
