"""Rank 0 says once which of the passed options have no effect, in `Averager` and `Replica`."""

import numpy as np
import pytest
from mpi4py import MPI
from whole_step import step_of

from paropt_hpc import Averager, Replica
from paropt_hpc.averaging.checks import unused_options
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.compress import TopK
from paropt_hpc.exchange import FewBits, Sparse
from paropt_hpc.train import SGD, AllReduce, ChocoGossip, Gossip, LocalSGD, ParameterServer

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

WORLD, LONG, SHORT = MPI.COMM_WORLD, 8000, 123
ALONE, WHOLE = "hierarchical=False", "at least 4,096"
RING, NODE = topology.ring(WORLD.size), topology.ring(1)


@pytest.fixture
def said(caplog, monkeypatch):
    """Return a function that compares the lines so far with pairs of an option and its remedy."""
    monkeypatch.setattr(unused_options, "_said", set())

    def check(expected):
        lines = [one for one in caplog.messages if "has no effect" in one]
        assert len(lines) == (0 if WORLD.rank else len(expected))
        for line, (option, remedy) in zip(lines, expected, strict=False):
            assert line.startswith(f"paropt: {option} has no effect, because")
            assert remedy in line

    return check


@pytest.mark.parametrize(
    ("options", "n", "expected"),
    [
        ({"method": "gossip", "topology": "ring"}, LONG, [("topology", ALONE)]),
        ({"topology": "ring", "hierarchical": True}, SHORT, [("topology", ALONE)]),
        ({"method": "gossip", "bits": 8}, LONG, [("bits", ALONE)]),
        ({"topology": "ring", "bits": 4}, SHORT, [("bits", WHOLE)]),
        ({"method": "quantized", "bits": 2}, LONG, [("bits", ALONE)]),
        ({"method": "topk", "density": 0.1}, LONG, [("density", ALONE)]),
        ({"density": 0.1, "hierarchical": True}, LONG, [("density", ALONE)]),
        ({"density": 0.1, "bits": 2}, SHORT, [("density", WHOLE), ("bits", WHOLE)]),
        ({"bits": 1}, SHORT, [("bits", WHOLE)]),
        ({"method": "gossip"}, SHORT, []),
        ({"method": "topk"}, SHORT, []),
        ({"rtol": 1e-3}, SHORT, []),
        ({"topology": "ring"}, SHORT, []),
        ({"bits": 4}, LONG, []),
        ({"method": "gossip", "topology": "ring", "bits": 8, "hierarchical": False}, LONG, []),
        ({"method": "topk", "density": 0.1, "hierarchical": False}, LONG, []),
    ],
    ids=str,
)
def test_an_averager_on_one_machine(said, options, n, expected):
    for more in range(2):
        step_of(Averager(WORLD, **options), np.ones(n + more))
    said(expected)


def test_each_reason_gets_its_line(said):
    with Communicator(WORLD, node_size=1) as nodes:
        for comm, n in (WORLD, LONG), (WORLD, SHORT), (nodes, SHORT), (nodes, LONG):
            Averager(comm, method="quantized", bits=4)(np.ones(n))
        Averager(nodes, method="quantized", bits=8)([np.ones(17, "f4")] * 300)
    said([("bits", ALONE), ("bits", WHOLE), ("bits", "join short arrays")])


@pytest.mark.parametrize("options", [{"bits": 4}, {"method": "topk", "density": 0.1}], ids=str)
def test_arrays_that_are_still_none_may_give_an_option_its_effect(said, options):
    with Communicator(WORLD, node_size=1) as nodes:
        average = Averager(nodes, **options)
        for late in None, np.ones(LONG):
            average([np.ones(SHORT), late])
    said([])


def test_no_later_array_helps_on_one_node(said):
    Averager(WORLD, method="quantized", bits=4)([np.ones(SHORT), None])
    said([("bits", ALONE)])


def test_one_rank_says_nothing(said):
    step_of(Averager(MPI.COMM_SELF, method="gossip", topology="ring", bits=8), np.ones(SHORT))
    Replica(AllReduce(MPI.COMM_SELF, None, TopK(0.1)), [np.ones(SHORT)])
    said([])


STRATEGIES = {
    "choco": ("the compressor", lambda comm: ChocoGossip(comm, None, RING, TopK(0.1))),
    "gossip": ("bits", lambda comm: Gossip(comm, None, RING, bits=4)),
    "top-k": ("the compressor", lambda comm: AllReduce(comm, None, TopK(0.1))),
    "few bits": ("bits", lambda comm: AllReduce(comm, exchange=FewBits(comm))),
    "local": ("the compressor", lambda comm: LocalSGD(comm, None, Sparse(comm, TopK(0.1)))),
    "server": ("the compressor", lambda comm: ParameterServer(comm, SGD(1), compressor=TopK(0.1))),
}


@pytest.mark.parametrize("name", STRATEGIES)
def test_a_replica_of_few_entries(comm, said, name):
    option, make = STRATEGIES[name]
    Replica(make(comm), [np.ones(LONG)]).finish()
    said([])
    Replica(make(comm), [np.ones(SHORT)]).finish()
    said([(option, WHOLE)])


def test_a_replica_by_nodes_on_one_machine(comm, said):
    Replica(Gossip(comm, None, NODE, hierarchical=True), [np.ones(LONG)])
    said([("topology", ALONE)])
    Replica(Gossip(comm, None, NODE, hierarchical=True, bits=4), [np.ones(LONG)])
    Replica(AllReduce(comm, None, Sparse(comm, TopK(0.1), hierarchical=True)), [np.ones(LONG)])
    said([("topology", ALONE), ("bits", ALONE), ("the compressor", ALONE)])
