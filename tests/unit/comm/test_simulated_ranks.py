"""The C++ collectives on up to 2,048 simulated ranks, and under ThreadSanitizer.

The programs are in ``simulated/``. They need neither MPI nor the installed package.
"""

import fcntl
import functools
import hashlib
import json
import math
import os
import runpy
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from suite_grids import mostly_slow

CXX = os.environ.get("CXX", "c++")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which(CXX), reason=f"no {CXX}"),
    pytest.mark.timeout(900),  # the first test compiles
]

ROOT = Path(__file__).parents[3]
PROGRAMS = Path(__file__).parent / "simulated"
COLLECTIVES = ROOT / "csrc" / "collectives"
CACHE = ROOT / "build" / "simulated"
FLAGS = ("-std=c++17", "-O1", "-ffp-contract=off", "-pthread", f"-I{PROGRAMS}", f"-I{ROOT}/csrc")
SANITIZED = ("-fsanitize=thread", "-g1")
WRAPPED = ("process_vm_readv", "process_vm_writev", "sched_getaffinity", "__tsan_atomic64_store")
WAITING = COLLECTIVES / "transport" / "waiting.cpp"
LANES = [
    *sorted(COLLECTIVES.glob("algorithms/*.cpp")),
    *sorted(COLLECTIVES.glob("lane/*.cpp")),
    *(COLLECTIVES / "shared" / f"shared_{stem}.cpp" for stem in ("group", "allreduce", "moves")),
    *(COLLECTIVES / "sparse" / f"{stem}.cpp" for stem in ("ragged", "sparse_transport")),
    ROOT / "csrc" / "base" / "common.cpp",
    PROGRAMS / "cluster.cpp",
    PROGRAMS / "lanes.cpp",
    WAITING,
]

MOVES = ["broadcast", "allgather", "gather", "scatter", "alltoall"]
SUMS = ["allreduce", "zero_copy", "narrow", "reduce_scatter", "rounding", "gossip"]
MESSAGES = ["allgather_bytes", "alltoall_bytes", "neighbor_bytes", "share"]
CALLS = [*MOVES, *SUMS, *MESSAGES, "barrier", "mismatch"]
LAYOUTS = [[2], [3], [8], [9], [21], [1] * 5, [4, 4, 4], [5, 3, 1], [18, 11, 2, 9]]
SYSTEMS = [
    {"seed": 0},
    {"seed": 1, "round_robin": 1, "eager_bytes": 65536, "single_copy": 0},
    {"seed": 2, "round_robin": 1, "shared_cores": 1, "failing_copies": 10},
]


def compiled(*arguments, text=""):
    """Return the compiler's output file, which is kept for later runs; concurrent calls wait."""
    path = CACHE / hashlib.sha256(repr((CXX, arguments, text)).encode()).hexdigest()[:20]
    CACHE.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            unfinished = path.with_suffix(".new")
            subprocess.run([CXX, *arguments, "-o", unfinished], input=text, text=True, check=True)
            unfinished.replace(path)
    return path


@functools.cache
def object_of(source, flags, relaxed=None):
    """Compile a source, in which one memory order may be replaced by the relaxed one."""
    text = subprocess.check_output([CXX, *FLAGS, *flags, "-E", source], text=True)
    if relaxed:
        text = text.replace(f"std::memory_order_{relaxed}", "std::memory_order_relaxed")
    return compiled(*FLAGS, *flags, "-c", "-xc++-cpp-output", "-", text=text)


def lanes(flags=(), **relaxed):
    def build(source):
        renamed = ("-Dwait_for=real_wait_for",) if source == WAITING else ()
        return object_of(source, flags + renamed, relaxed.get(source.stem))

    memory = runpy.run_path(COLLECTIVES.parent / "free_memory.py")
    with ThreadPoolExecutor(memory["compilers"](memory["free_bytes"]())) as pool:
        objects = list(pool.map(build, LANES))
    return compiled(*FLAGS, *flags, *objects, *(f"-Wl,--wrap={name}" for name in WRAPPED))


def queue():
    sources = [COLLECTIVES / "requests" / name for name in ("queue.cpp", "fiber.cpp")]
    sources += [WAITING, PROGRAMS / "queue.cpp"]
    return compiled(*FLAGS, *SANITIZED, *(object_of(source, SANITIZED) for source in sources))


def run(program, *words, **settings):
    for name, value in settings.items():
        words += (f"{name}={','.join(map(str, value)) if isinstance(value, list) else value}",)
    # ThreadSanitizer fails with the address space randomization of some Linux kernels.
    command = ["setarch", "-R", program, *words]
    env = os.environ | {"TSAN_OPTIONS": "halt_on_error=1", "LD_PRELOAD": ""}
    return subprocess.run(
        command, env=env, capture_output=True, text=True, timeout=600, check=False
    )


def simulate(flags=(), **settings):
    """Return the counts of a run in which all results are right."""
    done = run(lanes(flags), **settings)
    assert done.returncode == 0, f"{' '.join(map(str, done.args))}\n{done.stderr}"
    return json.loads(done.stdout)


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("nodes", mostly_slow(LAYOUTS, but=[0, 3, 7]), ids=str)
def test_random_calls_are_right(nodes, system):
    simulate(nodes=nodes, calls=CALLS, repeats=2 + 80 // sum(nodes), bytes=3 << 20, **system)


def test_random_calls_are_right_without_shared_memory():
    simulate(nodes=[6, 5], calls=CALLS, repeats=8, bytes=1 << 20, shared_memory=0)


@pytest.mark.slow
@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("nodes", [[128], [128, 67, 1, 30]], ids=str)
def test_random_calls_are_right_on_large_nodes(nodes, system):
    simulate(nodes=nodes, calls=CALLS, repeats=3, bytes=1 << 20, **system)


@pytest.mark.slow
@pytest.mark.parametrize("system", SYSTEMS[:2])
def test_random_calls_are_right_on_16_nodes_of_128(system):
    calls = [name for name in CALLS if name != "alltoall_bytes"]  # four million messages
    simulate(nodes=[128] * 16, calls=calls, bytes=1 << 16, **system)


@pytest.mark.parametrize("shared_cores", [0, 1])
@pytest.mark.parametrize(
    ("call", "nbytes", "rounds"),  # on one node and on two
    [
        ("barrier", 0, (1, 2)),
        ("allreduce", 8, (1, 2)),
        ("allreduce", 1024, (2, 3)),
        ("allreduce", 32768, (2, 3)),
        ("reduce_scatter", 1024, (1, 3)),
        ("broadcast", 8192, (1, 1)),
        ("allgather", 1024, (1, 2)),
        ("alltoall", 1024, (1, 2)),
        ("allgather_bytes", 1024, (2, 4)),  # these two make two calls
        ("share", 1024, (4, 0)),
    ],
)
@pytest.mark.slow
def test_the_flags_of_a_short_call_grow_with_the_logarithm(call, nbytes, rounds, shared_cores):
    settings = {"calls": call, "bytes": nbytes, "random": 0, "shared_cores": shared_cores}
    for nodes in [16], [50], [128], [128, 128]:
        flags = simulate(nodes=nodes, repeats=2, **settings)["most_flags"] / 2
        per_round = 3 * math.ceil(math.log2(nodes[0]) / 2) + 1  # siblings, and the record of a root
        assert flags <= rounds[len(nodes) - 1] * per_round, nodes


@pytest.mark.parametrize(("ranks", "flags"), [(2, 1), (8, 7), (16, 6), (128, 10), (512, 13)])
def test_the_flags_of_a_barrier(ranks, flags):
    assert simulate(nodes=ranks, calls="barrier")["most_flags"] == flags


@pytest.mark.parametrize("shared_cores", [0, 1])
@pytest.mark.parametrize("nbytes", [64, 1024, 16384])
def test_a_large_node_sums_a_short_vector_once(nbytes, shared_cores):
    found = simulate(
        nodes=128, calls="allreduce", bytes=nbytes, random=0, shared_cores=shared_cores
    )
    assert found["touched"] <= 6 * 128 * nbytes


@pytest.mark.parametrize("percent", [10, 100])
@pytest.mark.parametrize(
    ("nodes", "call"),
    [
        *(([ranks], call) for ranks in (2, 5) for call in MOVES),
        *(([10], call) for call in ("gather", "scatter", "alltoall")),
        *(([3, 2], call) for call in ("broadcast", "allgather", "allreduce")),
    ],
    ids=str,
)
def test_a_call_survives_single_copies_that_fail(nodes, call, percent):
    settings = {"repeats": 6, "bytes": 3 << 19, "random": 0, "failing_copies": percent}
    trials = 2 * sum(nodes)
    assert simulate(nodes=nodes, calls=call, **settings)["copies"] > trials


def test_the_switch_prevents_all_single_copies(monkeypatch):
    monkeypatch.setenv("PAROPT_SINGLE_COPY", "0")
    assert simulate(nodes=3, calls=MOVES, bytes=1 << 20, random=0)["copies"] == 0


@pytest.mark.parametrize(("nbytes", "left"), [(1024, 0), (1 << 20, 1)])
def test_an_alltoall_that_others_may_still_read_is_left_pending(nbytes, left):
    found = simulate(nodes=3, calls="abandoned_alltoall", bytes=nbytes, random=0)
    assert found["transfers_left"] == left


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [[5], [21], [10, 9]], ids=str)
@pytest.mark.parametrize("call", ["barrier", "allreduce", "broadcast"])
def test_all_waits_lead_to_a_frozen_rank(nodes, call):
    program = lanes(SANITIZED)  # only here can a rank freeze between two flags that it raises
    nbytes = 100_000 if call == "broadcast" else 1024
    for seed in range(30):
        settings = {"bytes": nbytes, "random": 0, "seed": seed, "freeze_at": seed * sum(nodes) // 6}
        done = run(program, nodes=nodes, calls=call, **settings)
        assert done.stderr == "all waits lead to the frozen rank\n", done.args


@pytest.mark.slow
@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("nodes", [[3], [9], [21], [10, 3, 1]], ids=str)
def test_the_lanes_have_no_race(nodes, system):
    simulate(SANITIZED, nodes=nodes, calls=CALLS, repeats=60 // sum(nodes), bytes=3 << 19, **system)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "order"),
    [("waiting", "acquire"), ("shared_group", "release"), ("shared_group", "acq_rel")],
)
def test_a_relaxed_memory_order_is_found_as_a_race(source, order):
    done = run(lanes(SANITIZED, **{source: order}), nodes=9, calls="allreduce", repeats=5)
    assert "ThreadSanitizer: data race" in done.stderr


@pytest.mark.parametrize(
    "scenario", ["unattended", "handover", "polls", "several_callers", "timeout", "stop", "cancel"]
)
def test_the_queue_has_no_race(scenario):
    done = run(queue(), scenario)
    assert done.returncode == 0, done.stderr


def test_a_result_that_is_read_too_early_is_found_as_a_race():
    assert "ThreadSanitizer: data race" in run(queue(), "race").stderr
