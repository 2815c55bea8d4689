"""The rounds of the sum between node leaders."""

from collections import defaultdict, deque

import pytest

from paropt_hpc.gossip.tracked.monitor import rounds_of


@pytest.mark.parametrize("count", [2, 3, 4, 5, 7, 8, 13])
def test_all_add_everything_once_and_in_the_same_order(count):
    messages, results = defaultdict(deque), {}

    def member(index):
        terms, tree = [index], index
        for targets, sources, adds in rounds_of(index, count):
            for target in targets:
                messages[index, target].append((terms, tree))
            for source in sources:
                while not messages[source, index]:
                    yield
                more, branch = messages[source, index].popleft()
                terms, tree = (terms + more, frozenset([tree, branch])) if adds else (more, branch)
        results[index] = tuple(sorted(terms)), tree

    for one in [*map(member, range(count))] * 2 * count:
        next(one, None)
    assert len(results) == count
    assert {*results.values()} == {(tuple(range(count)), results[0][1])}
    assert not any(messages.values())
