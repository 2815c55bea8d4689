"""The dense mean and the methods in a user's whole run, on equal and unequal nodes.

The digests show any change of a bit, and the stored bytes one of the traffic. After a deliberate
change, `make digests` renews both. The other checks assert what must hold in any case.
"""

import inspect
import json
import time
import zlib
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from whole_run import WORLD, Case, calls_of, communicator_for, gossips, template

from paropt_hpc import Averager

pytestmark = [pytest.mark.mpi(min_size=6), pytest.mark.ranks(6)]

DIGESTS = Path(__file__).with_name("whole_run_digests.json")
BYTES = Path(__file__).with_name("whole_run_bytes.json")

# The node of each rank, and the ranks of the smaller job. Up to four nodes gather each other's
# messages, and more send them to owners.
LAYOUTS = {
    "3+3": ((0, 0, 0, 1, 1, 1), 3),
    "1+1+1": ((0, 1, 2), 2),
    "2+2+2": ((0, 1, 2, 0, 1, 2), 4),
    "1+2+3": ((0, 1, 1, 2, 2, 2), 5),
    "2+1+1+1+1": ((0, 0, 1, 2, 3, 4), 4),
    "1+1+1+1+1+1": ((0, 1, 2, 3, 4, 5), 5),
}
METHODS = {"dense": {}} | {name: {"method": name} for name in ("quantized", "topk", "gossip")}
FIXED = {
    "4 bits": {"bits": 4},
    "2 bits": {"bits": 2},
    "quantized with bits": {"method": "quantized", "bits": 4},
    "density with bits": {"density": 0.1, "bits": 2, "warmup_steps": 3, "hierarchical": True},
    "topk with a density": {"method": "topk", "density": 0.1, "warmup_steps": 3},
}
UNEQUAL = "1+2+3", "2+1+1+1+1"
# The other options. In a ring of five nodes, each has two neighbors and two nodes that are none.
FIVE_NODES = "2+1+1+1+1"
RING = {"topology": "ring", "hierarchical": True}
FURTHER = {
    "tolerance": {"rtol": 3e-4},
    "density": {"density": 0.6},
    "quantized with a template": {"method": "quantized", "like": template()},
    "ring of ranks with momentum": {"topology": "ring", "bits": 8, "mixing_momentum": 0.35},
    "ring with overlap": RING | {"bits": 4, "overlap": True},
    "exact ring": RING | {"exact": True},
    "ring with pairwise weights": RING | {"pairwise_weights": True},
}
# How the names of the cases end that `make test` leaves to the gate.
IN_THE_GATE = (
    "on 2+2+2",
    "on 1+1+1+1+1+1",
    "gossip on 1+1+1",
    "dense on 2+1+1+1+1",
    "2 bits on 1+2+3",
    "2 bits on 2+1+1+1+1",
    "4 bits on 2+1+1+1+1",
    "quantized with bits on 1+2+3",
    "quantized with bits on 2+1+1+1+1",
    "density with bits on 1+2+3",
)
# The first steps of a case. Noise ends the copies after 64, and begins Top-k after 32.
FIRST_STEPS = {
    "quantized on 1+1+1": 100,
    "quantized on 2+1+1+1+1": 60,
    "gossip on 2+1+1+1+1": 40,
    "topk on 1+1+1": 100,
    "topk on 2+1+1+1+1": 40,
    "topk on 1+2+3": 28,
    "topk on 2+2+2": 40,
}


def cases():
    for layout, ranks in LAYOUTS.items():
        for name, options in METHODS.items():
            title = f"{name} on {layout}"
            dtype = "float64" if layout == "2+2+2" else "float32"
            yield title, Case(options, *ranks, FIRST_STEPS.get(title, 5), dtype)
        for name, options in FIXED.items() if layout in UNEQUAL else ():
            yield f"{name} on {layout}", Case(options, *ranks)
    for name, options in FURTHER.items():
        yield f"{name} on {FIVE_NODES}", Case(options, *LAYOUTS[FIVE_NODES])
    # Top-k lags, and raises its density until its bytes to three nodes reach those of quantization.
    yield "topk on 1+1+1+1", Case(METHODS["topk"], (0, 1, 2, 3), 3, 56, drift=1 / 32)


CASES = dict(cases())


def marks_of(name):
    return pytest.mark.medium if name.endswith(IN_THE_GATE) else ()


@pytest.fixture(scope="module")
def communicators():
    """Share one communicator among the runs on a layout, as a program with several models does."""
    made = []

    @cache
    def communicator(nodes):
        made.append(communicator_for(nodes))
        return made[-1]

    with pytest.MonkeyPatch.context() as patch:
        # A table that was measured on this machine would choose other orders of summation.
        patch.setenv("PAROPT_TUNING", str(DIGESTS.with_name("no table")))
        patch.delenv("PAROPT_LINK", raising=False)
        yield communicator
    for comm in filter(None, made):
        comm.free()


def await_all():
    """Sleep while other ranks work: one that waits inside MPI takes their core."""
    request = WORLD.Ibarrier()
    while not request.Test():
        time.sleep(0.002)


def stages_of(ranks):
    """Return the steps of each stage. A step has the calls of the ranks that took part."""
    stages = {}
    for stage in dict.fromkeys(call.stage for call in ranks[0]):
        by_rank = [[call for call in calls if call.stage == stage] for calls in ranks]
        stages[stage] = list(zip(*filter(None, by_rank), strict=True))
    return stages


def checksums_of(steps):
    return [[call.checksum for call in calls] for calls in steps]


def mean_of(calls, side, name):
    """Return the weighted mean of an array, which counts as zeros where it is None."""
    arrays = [np.float64(getattr(call, side).get(name, 0)) for call in calls]
    total = sum(call.samples * one for call, one in zip(calls, arrays, strict=True))
    return total / sum(call.samples for call in calls)


def check_mean(found, calls, name):
    """Allow the rounding errors of float32."""
    largest = max(np.abs(call.given[name]).max() for call in calls if name in call.given)
    error = np.abs(found - mean_of(calls, "given", name)).max()
    assert error <= 1e-5 * largest, f"{name}, {calls[0].kind}, in the stage {calls[0].stage!r}"


def check_means(steps, options):
    """All ranks get the same bits. Compression spares the loss and the bias, and `finish` all."""
    spared = "loss", "bias"
    for calls in steps:
        first = calls[0]
        assert {call.checksum for call in calls} == {first.checksum}, first.stage
        if first.kind == "bad step":
            assert not first.checksum, "the mean of a bad step must not be finite"
            continue
        for name in first.result if not options or first.kind == "finish" else spared:
            check_mean(first.result[name], calls, name)


def check_delivery(steps):
    """Compression adds noise and delay, but its means have the size of the exact ones."""
    exact = sum(mean_of(calls, "given", "matrix") for calls in steps)
    delivered = sum(calls[0].result["matrix"] for calls in steps)
    assert delivered @ exact / (exact @ exact) == pytest.approx(1, abs=0.1)


def check_gossip(steps, options):
    """Every step conserves the mean. `finish` returns it, and equal parameters stay as they are."""
    # Exact diffusion goes on to subtract what it expects each rank's own gradient to add.
    agreeing = ("finish",) if options.get("exact") else ("finish", "at rest")
    for calls in steps:
        for name in calls[0].given:
            check_mean(mean_of(calls, "result", name), calls, name)
            for call in calls if calls[0].kind in agreeing else ():
                check_mean(call.result[name], calls, name)


def stored_in(file, name, found, renews):
    """Return a case's value for each stage."""
    stored = json.loads(file.read_text())
    if renews:
        stored[name] = found
        kept = {case: stored[case] for case in CASES if case in stored}
        file.write_text(json.dumps(kept, indent=1) + "\n")
    return stored.get(name, {})


def check_bytes(name, stages, renews):
    """Leave room for the pickles by which ranks agree, whose lengths depend on the libraries."""
    found = {
        stage: sum(call.bytes_sent for calls in steps for call in calls)
        for stage, steps in stages.items()
    }
    expected = pytest.approx(stored_in(BYTES, name, found, renews), rel=0, abs=4000)
    assert found == expected, "other bytes; if that is intended, run `make digests`"


def check_digests(name, stages, renews):
    found = {
        stage: f"{zlib.crc32(repr(checksums_of(steps)).encode()):08x}"
        for stage, steps in stages.items()
    }
    stored = stored_in(DIGESTS, name, found, renews)
    changed = [stage for stage in found if found[stage] != stored.get(stage)]
    assert not changed, f"other bits in {changed}; if that is intended, run `make digests`"


@pytest.mark.parametrize("name", [pytest.param(name, marks=marks_of(name)) for name in CASES])
def test_a_whole_run(name, communicators, folder, pytestconfig):
    case = CASES[name]
    calls = calls_of(case, communicators, folder)
    await_all()
    ranks = WORLD.gather(calls)
    if WORLD.rank > 0:
        return
    stages = stages_of(ranks)
    steps = [step for stage in stages.values() for step in stage]
    if gossips(case.options):
        check_gossip(steps, case.options)
    else:
        check_means(steps, case.options)
        check_delivery(stages["start"] + stages["samples"])
    renews = pytestconfig.getoption("renew_digests")
    check_bytes(name, stages, renews)
    assert checksums_of(stages.pop("same ranks")) == checksums_of(stages["uninterrupted"])
    check_digests(name, stages, renews)


def test_every_option_is_in_a_run_on_five_nodes():
    used = {name for case in CASES.values() if len({*case.nodes}) >= 5 for name in case.options}
    assert used == inspect.signature(Averager).parameters.keys() - {"comm"}
