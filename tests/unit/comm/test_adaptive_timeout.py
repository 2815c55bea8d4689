"""How long ranks wait for work of unknown length."""

import math
from contextlib import contextmanager

import pytest

from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.comm.communicator import DEFAULT_TIMEOUT

pytestmark = pytest.mark.launching


class Waiting:
    """A communicator that records its timeout."""

    def __init__(self, timeout):
        self.timeout = timeout

    @contextmanager
    def patience(self, seconds):
        before, self.timeout = self.timeout, seconds
        yield
        self.timeout = before


def test_there_is_no_limit_until_some_work_has_ended():
    comm = Waiting(DEFAULT_TIMEOUT)
    patience = AdaptiveTimeout(comm)
    with patience.waiting():
        assert comm.timeout == math.inf
    patience.learn(0.1)
    with patience.waiting():
        assert comm.timeout == DEFAULT_TIMEOUT
    patience.learn(3600)
    patience.learn(60)
    with patience.waiting():
        assert comm.timeout == 20 * 3600


@pytest.mark.parametrize(("chosen", "limit"), [(8, 8), (0, math.inf)])
def test_the_users_timeout_is_kept(chosen, limit):
    comm = Waiting(chosen)
    patience = AdaptiveTimeout(comm)
    for seconds in (0, 3600):
        patience.learn(seconds)
        assert patience.seconds == limit
        with patience.waiting():
            assert comm.timeout in (chosen, limit)
