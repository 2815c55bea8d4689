"""Repeats the sums of an accelerated communicator on two nodes, and notes what each call does.

An emulated link and checking mode both turn the native shortcuts off, which later calls take.
"""

from typing import NamedTuple
from unittest import mock

import numpy as np
from mpi4py import MPI

from paropt_hpc.accel.communicators import attached
from paropt_hpc.comm import Communicator

COUNT = 1 << 16
SPELLINGS = 3 * ["apart", "in place", "lowercase"]


class Call(NamedTuple):
    error: float  # relative to the largest entry of the sum
    sent: float  # the bytes of both ranks, as a share of those of a dense sum
    is_shortcut: bool  # whether it has reached the native code without `Communicator.allreduce`


def term(rank, step, count, density):
    """Return whole numbers, whose sums are exact in any order."""
    rng = np.random.default_rng([rank, step])
    return rng.integers(1 << 40, size=count) * (rng.random(count) < density) * 1.0


def summed(comm, spelling, x):
    if spelling == "lowercase":
        return comm.allreduce(x)
    out = x if spelling == "in place" else np.zeros_like(x)
    comm.Allreduce(MPI.IN_PLACE if out is x else x, out)
    return out


def bytes_sent(comm):
    ours = attached(comm)
    return ours.traffic.bytes_sent if isinstance(ours, Communicator) else 0


def repeat(comm, count=COUNT, density=1):
    """Return a `Call` for each of SPELLINGS, each with other numbers."""
    calls, general = [], Communicator.allreduce
    for step, spelling in enumerate(SPELLINGS):
        terms = [term(rank, step, count, density) for rank in range(comm.size)]
        exact, before = sum(terms), bytes_sent(comm)
        with mock.patch.object(Communicator, "allreduce", autospec=True) as spy:
            spy.side_effect = general
            result = summed(comm, spelling, terms[comm.rank])
        sent = MPI.Intracomm(comm).allreduce(bytes_sent(comm) - before)
        error = np.abs(result - exact).max() / exact.max()
        calls.append(Call(float(error), sent / (2 * exact.nbytes), bool(sent and not spy.called)))
    if isinstance(ours := attached(comm), Communicator):
        assert (ours.shape.nodes, ours.transport.options.link) == (2, None)
        assert ours.transport.shortcuts is ours.transport.fast
    return calls


def assert_exact(calls):
    """With --only, the ranks also send a few bytes about their stacks."""
    assert all(call.error == 0 and 1 <= call.sent < 1.001 for call in calls), calls


def assert_rounded(calls, rtol, most_sent):
    assert all(rtol / 100 < call.error <= rtol for call in calls), calls
    assert all(0 < call.sent < most_sent for call in calls), calls


def assert_left_to_the_library(calls):
    assert {(call.error, call.sent) for call in calls} == {(0, 0)}, calls


def assert_later_ones_take_the_shortcut(calls):
    assert [call.is_shortcut for call in calls] == [False] + [True] * (len(calls) - 1), calls
