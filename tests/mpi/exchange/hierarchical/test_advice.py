"""The hint at the option `hierarchical`."""

import pytest

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.hierarchical.layout import log_hint, needs_hint

pytestmark = pytest.mark.ranks(2, 3, gate=(1, 4))


def test_only_rank_0_hints_and_only_if_the_option_is_unset(world):
    with Communicator(world, node_size=2) as comm:
        found = [needs_hint(comm, option) for option in (None, False, True)]
        assert found == [comm.rank == 0 and comm.size > 2, False, False]


def test_each_method_hints_once(comm, caplog):
    for method in "gossip", "Top-k", "gossip":
        log_hint(comm, method, "strategy", 4e6, 1e6)
    assert [text.split()[1] for text in caplog.messages] == ["gossip", "Top-k"]
    assert "about 4 MB per step; with hierarchical=True it would carry 1 MB" in caplog.text
