"""``Averager(rtol=)`` is the exact `Averager` on the all-reduce with a tolerance."""

import numpy as np
import pytest
from mpi4py import MPI
from tolerance_cases import broken_rules, rows_of

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3), pytest.mark.sanitized]

WORLD = MPI.COMM_WORLD
RTOL = 1e-3


@pytest.fixture(scope="module")
def nodes():
    with Communicator(WORLD, node_size=(WORLD.size + 1) // 2) as comm:
        yield comm


def rows(n, dtype="f8", kind="noise"):
    return rows_of(kind, WORLD.size, n, dtype, seed=n)


def is_within(found, given, rtol):
    return broken_rules(found, given, rtol, WORLD.size) == []


def test_no_block_spans_two_arrays_and_short_ones_stay_exact(nodes):
    given = {
        "large": 1e9 * rows(5100),
        "loss": 1e20 * rows(1),
        "small": rows(3000, "f4") / 2**30,
        "counts": rows(16, "c16"),
        "halves": rows(9000).astype("f2"),
        "waves": rows(999, "c8"),
        "positive": rows(100, kind="positive"),
        "cancelling": rows(20_000, kind="some cancel"),
    }
    own = {name: one[WORLD.rank].copy() for name, one in given.items()} | {"empty": np.ones(0)}
    exact = Averager(nodes)(own)
    average = Averager(nodes, rtol=RTOL)
    found = average(own)
    finished = average.finish(own)
    with Communicator(WORLD, node_size=nodes.shape.node_size, check=True) as checking:
        Averager(checking, rtol=RTOL)(own, out=own)
    np.testing.assert_equal(own, found)
    np.testing.assert_equal(finished, exact)
    np.testing.assert_equal(found["halves"], exact["halves"])
    assert [name for name in given if not is_within(found[name], given[name], RTOL)] == []
    not_rounded = [name for name in given if is_within(found[name], given[name], 0)]
    assert not_rounded == ["loss", "counts", "halves"]


def test_one_array_has_the_bits_of_the_all_reduce_in_its_own_order(nodes):
    own = np.asfortranarray(rows(20_000, kind="not finite")[WORLD.rank].reshape(100, 200))
    expected = nodes.allreduce(own.T.copy(), "mean", rtol=RTOL).T
    np.testing.assert_array_equal(Averager(nodes, rtol=RTOL)(own, out=own), expected)


def test_rejected_blocks_are_weighted_once(nodes):
    given = rows(30_000, kind="not finite")
    weights = 1.0 + np.arange(WORLD.size)
    own = np.repeat(given[WORLD.rank], 2)[::2]
    Averager(nodes, rtol=RTOL)(own, out=own, samples=weights[WORLD.rank])
    weighted = given * (weights / weights.mean())[:, None]
    assert is_within(own, weighted, RTOL)
    assert not is_within(own, weighted, 1e-9)


def test_float32_beside_float64_neither_overflows_nor_warns(nodes, caplog):
    own = np.ones(300_000, "f4")
    own[1280:1408] = np.finfo("f4").min
    np.testing.assert_array_equal(Averager(nodes, rtol=RTOL)([np.ones(3), own])[1], own)
    assert not caplog.records


def test_an_array_may_appear_later_on_one_rank(nodes):
    average, first, later = Averager(nodes, rtol=RTOL), rows(20_000), rows(5000)
    later[1:] = 0
    assert average([None, first[WORLD.rank]])[0] is None
    found = average([None if WORLD.rank else later[0], first[WORLD.rank]])
    assert is_within(found[0], later, RTOL)
    assert is_within(found[1], first, RTOL)
    assert not is_within(found[0], later, 0)


def test_its_state_is_that_of_the_exact_averager(nodes):
    own = rows(20_000)[WORLD.rank]
    both = Averager(nodes), Averager(nodes, rtol=RTOL)
    results = [average(own) for average in both]
    np.testing.assert_equal(both[0].state_dict(), both[1].state_dict())
    for rtol, saved, expected in zip((0, RTOL), both[::-1], results, strict=True):
        resumed = Averager(nodes, rtol=rtol)
        resumed.load_state_dict(saved.state_dict())
        np.testing.assert_array_equal(resumed(own), expected)


def test_the_report_says_whether_it_rounds(nodes, comm):
    ones = np.ones(20_000)
    cases = [
        (nodes, ones, RTOL, "rounded within the tolerance"),
        (comm, ones, RTOL, "uncompressed, because a single node"),
        (nodes, ones[:2000], RTOL, "uncompressed, because there are fewer than"),
        (nodes, ones.astype("f2"), RTOL, "uncompressed, because floats of 16 bits"),
        (nodes, np.resize([1, 1e-14], 20_000), RTOL, "uncompressed, because the terms cancel, or"),
        (nodes, ones, 1e-13, "uncompressed, because rtol=1e-13 is too tight"),
    ]
    for ranks, own, rtol, words in cases:
        average = Averager(ranks, rtol=rtol)
        for _ in range(3):
            average(own)
        report = average.report()
        assert words in str(report)
        assert report.options == {"rtol": rtol}
        assert report.link_bytes < 3 * own.size or report.form == "dense"


def test_refusals(nodes):
    for other in {"method": "quantized"}, {"bits": 8}, {"density": 0.1}, {"topology": "ring"}:
        with pytest.raises(ConfigError, match=f"rtol=0.001 and {next(iter(other))} exclude"):
            Averager(nodes, rtol=RTOL, **other)
    for rtol in -1, 1, np.nan, "tight":
        with pytest.raises(ConfigError, match="rtol must be a number"):
            Averager(nodes, rtol=rtol if WORLD.rank else RTOL)
    for rtol in None, 1.0000001 * RTOL:
        with pytest.raises(ConfigError, match=r"same options.*rtol=0\.001"):
            Averager(nodes, rtol=rtol if WORLD.rank else RTOL)
