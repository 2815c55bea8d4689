"""An `Averager` notices the wrong launcher, and a member that has ended before the constructor."""

import re

import pytest

pytestmark = pytest.mark.launching

HEAD = """
import os, sys, time
from mpi4py import MPI
from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.errors import RankFailed
world = MPI.COMM_WORLD
"""
# Once MPI has started, these variables only decide where the notices are.
AS_SRUN = """
for name in [name for name in os.environ if name.startswith(("OMPI_COMM", "MPI_LOCAL"))]:
    del os.environ[name]
os.environ.update(SLURM_PROCID=str(world.rank), SLURM_STEP_NUM_TASKS=str(world.size))
"""
LAUNCHERS = pytest.mark.parametrize("launcher", ["", AS_SRUN], ids=["mpiexec", "srun"])


@pytest.fixture
def run(run_ranks, tmp_path):
    variables = {"PAROPT_TIMEOUT": "0", "XDG_CACHE_HOME": str(tmp_path), "PYTHONUNBUFFERED": "1"}
    return lambda n, source: run_ranks(n, HEAD + source, aborts=False, **variables)


@pytest.mark.medium
@pytest.mark.parametrize("comm", ["world", "world.Dup()", "Communicator(world)"])
def test_tasks_that_are_alone_are_refused_unless_they_ask_for_it(run_python, comm):
    source = f"""
for comm in MPI.COMM_SELF, Communicator(MPI.COMM_SELF), SerialCommunicator():
    print(Averager(comm)(2.0))
Averager({comm})
"""
    done = run_python(HEAD + source, SLURM_PROCID="0", SLURM_STEP_NUM_TASKS="4")
    assert done.returncode != 0
    assert done.stdout == 3 * "2.0\n"
    assert re.search(r"MPIMismatchError: .*srun --mpi=.*pass MPI\.COMM_SELF", done.stderr)


@pytest.mark.medium
@LAUNCHERS
@pytest.mark.parametrize("comm", ["world", "Communicator(world)"])
def test_waiting_ranks_raise_with_the_cause(run, tmp_path, launcher, comm):
    source = f"""
comm = {comm}
if world.rank == 1:
    raise OSError("no shard; size=0 " + 2000 * "ä")
try:
    Averager(comm)
except RankFailed as error:
    print(error)
"""
    done = run(3, launcher + source)
    assert done.returncode != 0
    text = "rank 1 of the job has ended before this call: OSError: no shard; size=0"
    assert done.stdout.count(text) == 2, done.stderr
    assert (tmp_path / "paropt-hpc").exists() == bool(launcher)


@pytest.mark.medium
@LAUNCHERS
def test_only_members_raise_and_wildcard_receives_see_nothing(run, launcher):
    source = """
group = world.Split([0, 1, 1, 2, 2][world.rank])
time.sleep([0, 0.5, 0, 0, 3][world.rank])
if world.rank < 2:
    raise OSError
request = world.irecv()
try:
    found = Averager(group)(float(world.rank))
except RankFailed as error:
    found = error
assert not request.Test() and not world.Iprobe() and not group.Iprobe()
request.Cancel()
request.Wait()
print(f"{world.rank} has {found}")
"""
    done = run(5, launcher + source)
    for line in "2 has rank 1 of the job", "3 has 3.5", "4 has 3.5":
        assert line in done.stdout, done.stderr


@pytest.mark.medium
def test_the_notice_of_an_earlier_program_does_not_count(run):
    assert run(2, AS_SRUN + "raise OSError").returncode != 0
    done = run(2, AS_SRUN + "time.sleep(2 * world.rank)\nAverager(world)")
    assert done.returncode == 0, done.stderr


@pytest.mark.medium
@pytest.mark.parametrize("handler", ["ERRORS_RETURN", "ERRORS_ARE_FATAL"])
def test_a_slow_rank_is_awaited_with_any_error_handler(run, handler):
    source = f"""
for comm in world, MPI.COMM_SELF:
    comm.Set_errhandler(MPI.{handler})
time.sleep(2.5 * world.rank)
Averager(world)
"""
    done = run(2, source)
    assert done.returncode == 0, done.stderr
