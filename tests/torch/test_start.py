"""How scripts start, and how they end when something is wrong."""

import os
import re
import socket
import subprocess
import sys
from importlib.util import find_spec

import pytest
from suite_grids import mostly_slow

# Begins like most training scripts, which train alone if RANK is missing.
SCRIPT = """
import os, torch, sys
assert "mpi4py.MPI" not in sys.modules
if "RANK" in os.environ:
    torch.distributed.init_process_group("paropt")
    rank, size = torch.distributed.get_rank(), torch.distributed.get_world_size()
    assert (rank, size) == (int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
    total = torch.tensor([int(os.environ["LOCAL_RANK"])])
    torch.distributed.all_reduce(total)
    print(f"rank {rank} of {size}, local ranks add up to {total.item()}")
else:
    print("alone")
"""
# One job of three ranks serves the tests of a script that ends well.
HEALTHY = f"""
import os, time
os.environ.pop("OMP_NUM_THREADS", None)
{SCRIPT}
print("shares", torch.get_num_threads() * size <= max(size, len(os.sched_getaffinity(0))))
if rank == 0:
    time.sleep(4)
    print("saved")
"""
finished = {}


@pytest.fixture
def healthy_output(start):
    if HEALTHY not in finished:
        finished[HEALTHY] = start(HEALTHY, ranks=3)
    done = finished[HEALTHY]
    assert done.returncode == 0, done.stderr
    lines = sorted(done.stdout.splitlines())
    assert len(lines) == 7
    return lines


@pytest.mark.medium
@pytest.mark.shutdown
def test_a_rank_may_end_last(healthy_output):
    """For example, to save the model."""
    assert healthy_output.count("saved") == 1


@pytest.mark.medium
@pytest.mark.shutdown
def test_ranks_share_the_cores(healthy_output):
    assert healthy_output.count("shares True") == 3


@pytest.mark.medium
@pytest.mark.shutdown
def test_a_script_under_mpiexec(healthy_output):
    assert healthy_output[:3] == [f"rank {rank} of 3, local ranks add up to 3" for rank in range(3)]


@pytest.mark.medium
@pytest.mark.parametrize("environment", [{}, {"SLURM_NTASKS": "4", "SLURM_PROCID": "0"}])
def test_a_script_without_a_launcher_trains_alone_and_loads_little(start, environment):
    """Also in a batch script of Slurm, which sets some variables.

    Slow modules, and MPI, are loaded with the process group.
    """
    script = SCRIPT + "print(*sorted(m for m in sys.modules if m.startswith('paropt_hpc')))"
    done = start(script, environment=environment)
    light = ["_util", "_util.launcher_env", "_util.mpi_import", "_util.pickle_hooks", "torch"]
    light += [f"torch.{name}" for name in ("version_check", "private_api", "autoload", "backend")]
    light += ["torch.backend.abort", "torch.backend.launcher"]
    loaded = " ".join(sorted(["paropt_hpc", *(f"paropt_hpc.{name}" for name in light)]))
    assert (done.returncode, done.stdout) == (0, f"alone\n{loaded}\n"), done.stderr


@pytest.mark.medium
def test_one_process_is_a_group_of_one(start):
    done = start(SCRIPT.replace('if "RANK" in os.environ:', "if os.environ.update("
                 "RANK='0', WORLD_SIZE='1', LOCAL_RANK='0') is None:"))  # fmt: skip
    assert done.stdout == "rank 0 of 1, local ranks add up to 0\n", done.stderr


@pytest.mark.medium
@pytest.mark.shutdown
def test_init_without_a_launcher(start):
    done = start("""
import torch
torch.distributed.init_process_group("paropt")
raise ValueError(torch.distributed.get_world_size())
""")
    assert done.returncode == 1
    assert done.stderr.endswith("ValueError: 1\n")
    assert "has failed" not in done.stderr


@pytest.mark.medium
def test_another_backend_needs_no_address_either(start):
    """Also with `device_id`, which the group that paropt adds inherits."""
    done = start("""
from datetime import timedelta
from unittest import mock
import torch, torch.distributed as dist
from paropt_hpc.torch.backend.process_group import paropt_group
gpu, total = torch.device("cuda", 0), torch.ones(1)
for backend in ("gloo", "paropt", "cpu:paropt,cuda:gloo"):
    with mock.patch.multiple(
        torch.accelerator, current_accelerator=lambda: gpu, device_count=lambda: 1
    ):
        dist.init_process_group(backend, device_id=gpu, timeout=timedelta(seconds=77))
    dist.all_reduce(total)
    dist.all_reduce(total, group=paropt_group())
    assert paropt_group().comm.timeout == 77
    dist.destroy_process_group()
print(total.item())
""", ranks=2)  # fmt: skip
    assert done.stdout.count("64.0\n") == 2, done.stderr


@pytest.mark.medium
@pytest.mark.shutdown
def test_a_failed_task_does_not_end_an_independent_one(start):
    done = start("""
import atexit, os, pathlib, time
ended = pathlib.Path(__file__).with_name("ended")
atexit.register(os._exit, 0)  # after another status, Open MPI itself ends all tasks
atexit.register(ended.touch)
import torch
if os.environ["RANK"] == "1":
    raise ValueError("bad input of this task")
while not ended.exists():
    time.sleep(0.1)
print("finished", flush=True)
""", ranks=2, environment={"PAROPT_TORCH_ENV": "1"})  # fmt: skip
    assert "finished" in done.stdout, done.stderr
    assert "all ranks end" not in done.stderr


@pytest.mark.medium
@pytest.mark.skipif(
    not find_spec("mpi4py._mpiabi"), reason="expected: this mpi4py is linked to its library"
)
def test_a_missing_mpi_library_is_the_import_error_that_lightning_expects(start, tmp_path):
    done = start("""
import torch
try:
    from mpi4py import MPI
except ImportError as error:
    print(isinstance(error, RuntimeError), error)
""", environment={"MPI4PY_LIBMPI": str(tmp_path / "libmpi.so")})  # fmt: skip
    assert done.stdout.startswith("True cannot load MPI library"), done.stderr


@pytest.mark.medium
def test_torchrun_fails_with_the_command_that_works(start):
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--nproc-per-node",
        "2",
        "--no-python",
    ]
    done = start(SCRIPT, launcher=torchrun)
    assert done.returncode != 0
    summary = done.stderr.partition("Root Cause")[2]
    assert re.search(r"mpiexec -n 2 python \S*train.py", summary), done.stderr


@pytest.mark.medium
@pytest.mark.parametrize("begun", [False, True])
@pytest.mark.shutdown
def test_an_exception_on_one_rank_ends_all(start, begun):
    """Also where the others still wait for it in `init_process_group`."""
    init = 'torch.distributed.init_process_group("paropt")'
    done = start(f"""
import os, torch
{init if begun else ""}
if os.environ["RANK"] == "1":
    raise ValueError("no such file")
{"" if begun else init}
torch.distributed.barrier()
""", ranks=3, timeout=60)  # fmt: skip
    assert done.returncode != 0
    assert "rank 1 has failed" in done.stderr
    assert "Traceback" in done.stderr
    assert "ValueError: no such file" in done.stderr


@pytest.mark.medium
@pytest.mark.shutdown
def test_a_rank_that_exits_is_not_waited_for(start):
    done = start("""
import sys, torch
torch.distributed.init_process_group("paropt")
if torch.distributed.get_rank() == 1:
    sys.exit()
torch.distributed.barrier()
""", ranks=2, timeout=60)  # fmt: skip
    assert done.returncode != 0
    assert "its script has ended before the others" in done.stderr


@pytest.mark.medium
@pytest.mark.parametrize("what", ["torch.distributed.all_reduce(x)", "model(x).sum().backward()"])
@pytest.mark.shutdown
def test_a_late_rank_is_named(start, what):
    done = start(f"""
import time, torch
from datetime import timedelta
torch.distributed.init_process_group("paropt", timeout=timedelta(seconds=6))
x = torch.ones(4)
if {"model" in what}:  # DDP imports much
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
if torch.distributed.get_rank() == 1:
    time.sleep(30)
{what}
""", ranks=3, timeout=60)  # fmt: skip
    assert done.returncode != 0
    assert re.search(r"rank\(?s?\)? 1\b", done.stderr), done.stderr


@pytest.mark.medium
def test_a_damaged_package_does_not_keep_torch_from_starting(start, tmp_path):
    package = tmp_path / "paropt_hpc"
    package.mkdir()
    (package / "__init__.py").write_text("raise OSError('disk is full')")
    script = """
import torch
print(torch.ones(1).item(), flush=True)
torch.distributed.init_process_group("paropt", rank=0, world_size=1)
"""
    environment = {"PYTHONPATH": str(tmp_path), "MASTER_ADDR": "localhost", "MASTER_PORT": "0"}
    done = start(script, environment=environment)
    assert done.stdout == "1.0\n"
    assert "disk is full" in done.stderr


@pytest.mark.medium
@pytest.mark.shutdown
def test_a_rank_that_never_starts_ends_the_others(start):
    done = start("""
import os, time, torch
from paropt_hpc.torch.backend import timeouts
timeouts.NOTICE_SECONDS = 0.1
if os.environ["RANK"] == "1":
    time.sleep(300)
torch.distributed.init_process_group("paropt")
""", ranks=2, timeout=100, environment={"PAROPT_TIMEOUT": "3"})  # fmt: skip
    assert done.returncode != 0
    assert "still waiting after 0.1 s: rank 0 is starting MPI" in done.stderr
    assert "Timeout (0:00:03)!" in done.stderr
    assert "in wait_for_all_ranks" in done.stderr


@pytest.mark.medium
@pytest.mark.parametrize("plugin", mostly_slow([False, True], but=[1]))
def test_gloo_under_srun_never_starts_mpi(tmp_path, plugin):
    """The ranks need no MASTER_ADDR either."""
    script = """
import sys, torch, torch.distributed as dist
from paropt_hpc.torch import PeriodicSync, compress_gradients
dist.init_process_group("gloo")
model = torch.nn.Linear(100, 100)
PeriodicSync(model, torch.optim.SGD(model.parameters())).synchronize()
compress_gradients(torch.nn.parallel.DistributedDataParallel(model))
assert "mpi4py.MPI" not in sys.modules
"""
    with socket.create_server(("127.0.0.1", 0)) as free:
        shared = {"MASTER_PORT": free.getsockname()[1], "SLURM_STEP_NUM_TASKS": 2}
    shared |= {"SLURM_STEP_NODELIST": "127.0.0.[1-2]", "GLOO_SOCKET_IFNAME": "lo"}
    ranks = []
    for rank in 0, 1:
        own = shared | {"SLURM_PROCID": rank, "SLURM_LOCALID": rank}
        own |= {"PMI_RANK": rank, "PMI_SIZE": 2} if plugin else {}
        variables = os.environ | {name: str(value) for name, value in own.items()}
        ranks.append(subprocess.Popen([sys.executable, "-c", script], env=variables, cwd=tmp_path))
    try:
        assert [one.wait(100) for one in ranks] == [0, 0]
    finally:
        for one in ranks:
            one.kill()


@pytest.mark.medium
def test_no_hook_starts_mpi_on_the_thread_of_autograd(start, tmp_path):
    """As on a GPU, the backward pass runs on another thread than the script."""
    script = """
import os, sys, threading, torch, torch.distributed as dist
from paropt_hpc.torch.hooks import TopKState, topk_hook
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=int(os.environ["RANK"]), world_size=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(100, 100))
TopKState()
assert "mpi4py.MPI" not in sys.modules
real, torch.cuda.is_initialized = torch.cuda.is_initialized, lambda: True
model.register_comm_hook(TopKState(), topk_hook)
torch.cuda.is_initialized = real
autograd = threading.Thread(target=model(torch.ones(100)).sum().backward)
autograd.start()
autograd.join()
assert "mpi4py.MPI" in sys.modules and sys.modules["mpi4py.MPI"].Is_thread_main()
assert model.module.weight.grad.any()
"""
    done = start(script, ranks=2, arguments=[tmp_path / "store"])
    assert done.returncode == 0, done.stderr
