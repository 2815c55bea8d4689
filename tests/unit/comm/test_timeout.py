"""A missing rank is named, and every process ends, even if others are gone."""

import re

import pytest

pytestmark = pytest.mark.launching

HEAD = """
import sys, time
import numpy as np
from mpi4py import MPI
from paropt_hpc import comm, errors, exchange
from paropt_hpc.kernels.message import encode
OPTIONS = {options}
ranks = comm.Communicator(MPI.COMM_WORLD, **OPTIONS)
def say(text):
    print(f"[{{MPI.COMM_WORLD.rank}}] {{text}}", flush=True)
"""

LATE = """
ranks.broadcast(np.zeros(3))
ranks.barrier()
if ranks.rank == 1:
    time.sleep(2.5)
    say("slept")
    sys.exit(0)
"""
ATTEMPTS = """
try:
    {call}
except errors.CollectiveTimeout as error:
    say(f"{{type(error).__name__}}: {{error}}")
try:
    ranks.barrier()
except RuntimeError as error:
    say(f"then {{error}}")
try:
    ranks.allreduce(np.zeros(4), 'sum')
except RuntimeError as error:
    say(f"nor {{error}}")
ranks.free()
"""
LATE += ATTEMPTS


def outcome(run_ranks, n, source, options="{}", **variables):
    """Return the status and the output; `run_ranks` raises if the processes do not end."""
    done = run_ranks(n, HEAD.format(options=options) + source, **variables)
    return done.returncode, done.stdout + done.stderr


CALLS = [
    "ranks.allreduce(np.zeros(4), 'sum')",
    "ranks.allreduce(np.zeros(400_000), 'sum', 'shared')",
    "ranks.allreduce(np.zeros(400_000), 'sum', 'ring')",
    "ranks.allreduce(np.zeros(4), 'sum', 'recursive_doubling')",
    "ranks.allreduce(np.zeros(4), 'sum', 'mpi')",
    "ranks.barrier()",
    "ranks.gather_scalars(1.0)",
    "ranks.allgather_bytes(np.zeros(4, np.uint8))",
    "exchange.sparse_allreduce(ranks, encode(None, np.ones(4), 4), np.zeros(4))",
    "ranks.iallreduce(np.zeros(4), 'sum').wait()",
    # MPI creates and frees communicators without a deadline, so the ranks synchronise before.
    "ranks.empty(100)",
    "ranks.split(0)",
    "ranks.free()",
]
# All calls in one job, each on a communicator of its own.
LATE_FOR_ALL = f"""
from pathlib import Path
ended = Path(__file__).with_name("ended")
each = {{call: comm.Communicator(MPI.COMM_WORLD) for call in {CALLS}}}
for ranks in each.values():
    ranks.broadcast(np.zeros(3))
    ranks.barrier()
if ranks.rank == 1:
    while not ended.exists():
        time.sleep(0.1)
    sys.exit(0)
for call, ranks in each.items():
    print("CALL", flush=True)
    exec({ATTEMPTS!r}.format(call=call))
ended.touch()
"""
finished = {}


@pytest.mark.medium
@pytest.mark.parametrize("call", CALLS)
def test_the_missing_rank_is_named_with_its_last_call(run_ranks, call):
    if LATE_FOR_ALL not in finished:
        finished[LATE_FOR_ALL] = outcome(run_ranks, 2, LATE_FOR_ALL, PAROPT_TIMEOUT="1")
    status, whole = finished[LATE_FOR_ALL]
    assert status == 0, whole
    output = whole.split("CALL")[1 + CALLS.index(call)]
    assert re.search(r"\[0\] CollectiveTimeout: .* within 1(\.0)? s", output), output
    assert "missing: rank 1 (last seen after barrier, call 2)" in output
    assert "raise PAROPT_TIMEOUT" in output
    assert "[0] then a collective of this communicator has failed; make a new one" in output
    assert "[0] nor " in output


@pytest.mark.medium
@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_without_the_native_module_there_is_a_deadline_too(run_ranks, dtype):
    call = f"ranks.allreduce(np.zeros(400_000, '{dtype}'), 'sum')"
    status, output = outcome(
        run_ranks, 2, LATE.format(call=call), "{'backend': 'reference'}", PAROPT_TIMEOUT="1"
    )
    assert status == 0, output
    assert re.search(r"\[0\] CollectiveTimeout: .* within 1(\.0)? s", output), output
    assert "the missing rank is unknown" in output


@pytest.mark.medium
def test_only_the_missing_of_three_is_named(run_ranks):
    call = "ranks.allreduce(np.zeros(4), 'sum')"
    _, output = outcome(run_ranks, 3, LATE.format(call=call), PAROPT_TIMEOUT="1")
    for rank in (0, 2):
        assert f"[{rank}] CollectiveTimeout" in output
    assert output.count("missing: rank 1 (last seen after barrier, call 2); raise") == 2


@pytest.mark.medium
def test_a_rank_that_has_arrived_is_not_missing(run_ranks):
    """Rank 3 does not wait for rank 1, and is in the barrier when its neighbours time out."""
    call = "ranks.neighbor_exchange(np.zeros(4), comm.topology.ring(4)); ranks.barrier()"
    _, output = outcome(run_ranks, 4, LATE.format(call=call), PAROPT_TIMEOUT="1")
    for rank in (0, 2):
        said = [line for line in output.splitlines() if f"[{rank}] CollectiveTimeout" in line]
        assert len(said) == 1
        assert "missing: rank 1 (last seen after barrier, call 2); raise" in said[0]


@pytest.mark.medium
def test_of_other_nodes_only_the_ranks_are_known(run_ranks):
    call = "ranks.allreduce(np.zeros(4), 'sum', 'ring')"
    _, output = outcome(
        run_ranks, 2, LATE.format(call=call), "{'node_size': 1}", PAROPT_TIMEOUT="1"
    )
    assert "within 1.0 s; missing: rank 1; raise" in output


@pytest.mark.medium
@pytest.mark.parametrize(("before", "after"), [("1", "1.0"), ("60", "1")])
def test_wait_raises_the_timeout_of_a_background_reduction(run_ranks, before, after):
    source = (
        f"""
ranks.iallreduce(np.zeros(4), 'sum').wait()
ranks.timeout = {after}
"""
        + """
if ranks.rank == 1:
    time.sleep(2.5)
    sys.exit(0)
try:
    ranks.iallreduce(np.zeros(400_000), 'sum', 'ring').wait()
except errors.CollectiveTimeout as error:
    say(f"{type(error).__name__}: {error}")
try:
    ranks.barrier()
except RuntimeError as error:
    say(f"then {error}")
ranks.free()  # does not wait for the one that is gone
say("freed")
"""
    )
    status, output = outcome(run_ranks, 2, source, PAROPT_TIMEOUT=before)
    assert status == 0, output
    assert "[0] CollectiveTimeout: the all-reduce did not end within 1" in output
    assert "[0] then a collective of this communicator has failed; make a new one" in output
    assert "[0] freed" in output


@pytest.mark.medium
@pytest.mark.parametrize(
    "call",
    [
        "ranks.allreduce(sent, 'sum', 'ring')",
        "ranks.iallreduce(sent, 'sum', 'ring').wait()",
        "ranks.neighbor_exchange(sent, comm.topology.ring(2))",
    ],
)
def test_a_buffer_that_mpi_may_still_read_is_kept(run_ranks, call):
    """The late rank may fetch a message after its sender has given up and dropped the array."""
    source = f"""
import gc, weakref
ranks.iallreduce(np.zeros(4), 'sum').wait()
if ranks.rank == 1:
    time.sleep(2.5)
    sys.exit(0)
sent = np.zeros(400_000)
try:
    {call}
except errors.CollectiveTimeout:
    say("gave up")
ranks.free()
kept = weakref.ref(sent)
del sent, ranks
gc.collect()
say(f"kept: {{kept() is not None}}")
"""
    # Within a node, gossip copies the array into shared memory, and MPI never sees it.
    options = "{'node_size': 1}" if "neighbor" in call else "{}"
    status, output = outcome(run_ranks, 2, source, options, PAROPT_TIMEOUT="1")
    assert status == 0, output
    assert "[0] gave up" in output
    assert "[0] kept: True" in output


@pytest.mark.medium
def test_a_failed_communicator_ends_pending_reductions(run_ranks):
    source = """
ranks.iallreduce(np.zeros(4), 'sum').wait()
if ranks.rank == 1:
    time.sleep(4)
    sys.exit(0)
left = ranks.iallreduce(np.zeros(400_000), 'sum', 'shared')
try:
    ranks.barrier()
except errors.CollectiveTimeout:
    say("timeout")
ranks.free()
assert left.done()
try:
    left.wait()
except errors.CollectiveTimeout as error:
    say(f"left: {error}")
"""
    status, output = outcome(run_ranks, 2, source, "{'timeout': 2}")
    assert status == 0, output
    assert "[0] timeout" in output
    assert "[0] left: the all-reduce did not end" in output


@pytest.mark.medium
def test_timeout_must_be_seconds(run_python):
    for text in ("soon", "-1", "inf", "nan"):
        said = run_python(HEAD.format(options="{}"), PAROPT_TIMEOUT=text)
        assert f"PAROPT_TIMEOUT must be seconds, 0 for no limit, got '{text}'" in said.stderr


USED = """
shared = ranks.empty(100_000)
ranks.allreduce(shared, 'sum')
ranks.allreduce(np.zeros(100_000), 'sum', 'shared')
ranks.iallreduce(np.zeros(100_000), 'sum', 'ring').wait()
"""

ENDINGS = {
    "nothing is freed": ("say('end')", 0),
    "all is freed": ("ranks.free(); ranks.free(); say('end'); shared += 1", 0),
    "all raise": ("say('end'); raise ValueError('lost')", 1),
    "all exit": ("say('end'); sys.exit(3)", 3),
    "a request is left": ("ranks.iallreduce(shared, 'sum'); say('end')", 0),
    "exception in a with block": (
        "say('end')\nwith ranks:\n    raise ValueError('lost')",
        1,
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("ending", ENDINGS)
def test_processes_end_whatever_was_shared(run_ranks, ending):
    source, want = ENDINGS[ending]
    status, output = outcome(run_ranks, 2, USED + source)
    assert ("[0] end" in output, "[1] end" in output) == (True, True), output
    assert (status == 0) == (want == 0), output
    assert "Segmentation" not in output


@pytest.mark.medium
@pytest.mark.parametrize("call", ["allreduce(shared, 'sum')", "iallreduce(shared, 'sum').wait()"])
def test_one_rank_raises_while_the_other_waits(run_ranks, call):
    source = USED + f"if ranks.rank == 1: raise ValueError('lost')\nranks.{call}"
    status, output = outcome(run_ranks, 2, source)
    assert status != 0
    assert "ValueError: lost" in output


@pytest.mark.medium
def test_a_process_ends_though_its_reduction_is_pending(run_ranks):
    # The reduction of rank 0 cannot end, since rank 1 starts none; both processes still end.
    source = USED + "if ranks.rank == 0: ranks.iallreduce(shared, 'sum')\nsay('end')"
    status, output = outcome(run_ranks, 2, source)
    assert status == 0, output
    assert output.count("end") == 2


@pytest.mark.medium
def test_a_process_ends_after_freeing_one_of_two_communicators(run_ranks):
    source = (
        USED
        + """
other = comm.Communicator(MPI.COMM_WORLD)
other.iallreduce(np.zeros(1), 'sum').wait()
other.free()
if ranks.rank == 0:
    ranks.iallreduce(shared, 'sum')
say('end')
"""
    )
    status, output = outcome(run_ranks, 2, source)
    assert status == 0, output
    assert output.count("end") == 2
