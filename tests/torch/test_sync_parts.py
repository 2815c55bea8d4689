"""What PeriodicSync decides without communication: fragments, bytes, and the place of its state."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc.torch.periodic_sync.fragments import Extent, cut
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.settings import Arguments
from paropt_hpc.torch.periodic_sync.start import device_with_memory

DEFAULT = Arguments(4, 1 / 16, "two_bit", None, 0, None, None)


def rule_of(params, peers):
    extents = [Extent(one.numel(), 0, one.numel()) for one in params]
    return OuterOptimizer(params, extents, DEFAULT.completed(10**6, peers), torch.device("cpu"))


@settings(derandomize=True, database=None, deadline=None)
@given(
    st.lists(st.integers(0, 50) | st.integers(0, 10**7), min_size=1),
    st.integers(1, 9),
    st.integers(1, 17),
)
def test_parts_are_even_and_have_every_entry_once(sizes, count, owners):
    parts, at = cut([Extent(size, 0, size) for size in sizes], count, owners), 0
    for part in parts:
        assert abs(sum(segment.size for segment in part) - sum(sizes) / count) <= 4097
        for segment in part:
            assert segment.offset == at == sum(sizes[: segment.tensor]) + segment.start
            assert segment.start + segment.size <= sizes[segment.tensor]
            at += segment.size
    assert at == sum(sizes)


@pytest.mark.parametrize("peers", [6, 7, 16, 64])
def test_many_ranks_send_less_than_twice_the_bytes_of_four(peers):
    def most_bytes(peers):
        rule = rule_of([torch.zeros(n) for n in (300_000, 512, 100_001)], peers)
        sent, sums = (rule.range_bytes(0, code) for code in rule.settings.codes())
        return (peers - 1) * (16 + max(sums)) + (sum(sent) - min(sent))

    assert most_bytes(peers) < 2 * most_bytes(4)


@pytest.mark.parametrize(("peers", "rate"), [(2, 1), (3, 1), (4, 1.4), (5, 1.5), (64, 1.5)])
def test_the_default_outer_rate_follows_the_ranks(peers, rate):
    assert DEFAULT.completed(4096, peers).outer_lr == rate
    assert DEFAULT.completed(4095, peers).outer_lr == 1


def test_the_state_takes_nine_bytes_for_each_entry():
    rule = rule_of([torch.zeros(16, 4096)], 2)
    assert sum(vector.nbytes for vector in rule.vectors.values()) == 9 * 16 * 4096


def test_the_state_leaves_a_device_that_lacks_room(monkeypatch, caplog):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (8e9, 16e9))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 6e9)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda _: 5e9)
    assert device_with_memory(torch.device("cuda:1"), 27 * 10**7).type == "cuda"  # with the cache
    assert device_with_memory(torch.device("cuda:1"), 33 * 10**7, 2 * 10**9).type == "cuda"
    assert device_with_memory(torch.device("cuda:1"), 10**8) == torch.device("cuda:1")
    assert device_with_memory(torch.device("cuda:1"), 10**9) == torch.device("cpu")
    assert "state on the host" in caplog.text


def test_only_the_vectors_that_a_caller_keeps_are_copied():
    rule = rule_of([torch.ones(5000)], 2)
    residual, kept = rule.vectors["residual"], rule.export()["common"][:9].detach()
    rule.end_export()
    rule.vectors["common"].zero_()
    assert kept.all()
    assert rule.vectors["residual"] is residual
